"""Finds the scripts that a command names, so that a completed run does not pass for the result of an edited one.

Only text is read: the words of the command, and those of the shell scripts that it names. Imported modules and
configuration files are not found.
"""

import re
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from ciuic_api.moved_paths import move_path

MAX_SCRIPTS = 64
MAX_SCRIPT_BYTES = 4 * 1024**2
_SHELL_SUFFIXES = (".sh", ".bash")
_WORD = re.compile(r"""[^\s;&|()<>'"=`]+""")
_COMMENT = re.compile(r"(?m)(^|\s)#.*")


def describe_scripts(command: Sequence[str], project: str) -> dict[str, int]:
    """Return a checksum of each script of a command by its path, which stays the same if the project is moved."""
    checksums: dict[str, int] = {}
    pending = [*_list_candidates(command), *_list_candidates(_WORD.findall(" ".join(command)))]
    while pending and len(checksums) < MAX_SCRIPTS:
        path = Path(project, pending.pop(0))
        name = move_path(str(path), {project: "."})
        if name in checksums or (text := _read_script(path, project)) is None:
            continue
        checksums[name] = zlib.crc32(text)
        if path.suffix in _SHELL_SUFFIXES or re.match(rb"#!.*sh\b", text):
            pending += _list_candidates(_WORD.findall(_COMMENT.sub("", text.decode(errors="replace"))))
    return checksums


def _list_candidates(words: Sequence[str]) -> Iterator[str]:
    """Yield the words, and the files of a module that follows `-m`."""
    for previous, word in zip(("", *words), words, strict=False):
        yield word
        if previous in ("-m", "--module"):
            module = word.replace(".", "/")
            yield from (f"{module}.py", f"{module}/__main__.py")


def _read_script(path: Path, project: str) -> bytes | None:
    """Return the text of a Python or shell file, or of a file in the project that begins with `#!`."""
    has_suffix = path.suffix in (".py", *_SHELL_SUFFIXES)
    with suppress(OSError, ValueError):  # Most words are no paths.
        if (has_suffix or path.is_relative_to(project)) and path.is_file():
            with path.open("rb") as file:
                start = file.read(2)
                if has_suffix or start == b"#!":
                    return start + file.read(MAX_SCRIPT_BYTES)
    return None
