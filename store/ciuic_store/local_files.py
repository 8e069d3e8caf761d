"""Writes files from a store to a local directory.

Everything that can write to the store chooses the names, so they are not trusted:

- Files are written only below the destination, and never through a symbolic link.
- Names with control characters, including those that change the direction of text, are left out.
- Conflicts are found before the first byte is written. An existing file is replaced only with `--force`.
- A file gets its name only when it is complete, so an interrupted download leaves no truncated file.
"""

import os
import posixpath
import re
import sys
import threading
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path, PurePath

from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.locations import StoredFile
from ciuic_store.parts import FileTree, FileVersion
from ciuic_store.selection import ExportError

CONCURRENT_FILES = 4
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ufffd]")
"""An S3 listing may show U+FFFD in place of a control character. No object has the listed name then."""


def write_files(
    files: Sequence[StoredFile],
    destination: Path,
    *,
    force: bool = False,
    are_changing: bool = False,
    report_bytes: Callable[[int], object] = lambda _: None,
) -> list[StoredFile]:
    """Write files below `destination` and return those that were written. Raises ExportError, OSError or StoreError.

    With `are_changing`, a file that has become shorter or was deleted is left out with a warning.
    """
    safe = _select_safe_files(files)
    for file in safe:
        _check_path(destination, file.name, force=force)
    is_canceled = threading.Event()
    changed = set[str]()

    def write(file: StoredFile) -> None:
        path = destination / file.name
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_name(f".{uuid.uuid4().hex}.partial")
        try:
            with temporary.open("xb") as output:
                try:
                    for chunk in file.read():
                        if is_canceled.is_set():
                            return
                        report_bytes(output.write(chunk))
                        if output.tell() > file.size_bytes:
                            break
                except ObjectNotFoundError:
                    if not are_changing:
                        raise
                written_bytes = output.tell()
            if written_bytes != file.size_bytes:
                if not are_changing:
                    raise ExportError(f"{file.name!r} changed in the store during the download; run the command again")
                _warn(f"{file.name!r} is left out, because the job has just replaced or deleted it")
                changed.add(file.name)
                return
            _check_path(destination, file.name, force=force)  # Two names may differ only in case.
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)

    with ThreadPoolExecutor(CONCURRENT_FILES) as pool:
        try:
            list(pool.map(write, [file for file in safe if not file.link]))
        finally:
            is_canceled.set()
    for link in (file for file in safe if file.link):
        _check_path(destination, link.name, force=force)
        path = destination / link.name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.symlink_to(link.link)
    return [file for file in safe if file.name not in changed]


def _select_safe_files(files: Sequence[StoredFile]) -> list[StoredFile]:
    """Leave out, with a warning, misleading names, and the names and links that do not stay below the destination."""
    root = f"/{uuid.uuid4().hex}"  # No link can name this directory, so one that leaves it never returns.
    named = [file for file in files if is_safe_name(file.name)]
    tree = FileTree({f"{root}/{file.name}": FileVersion(file.size_bytes, 0, file.link) for file in named})
    safe = []
    for file in files:
        path = f"{root}/{file.name}"
        if _CONTROLS.search(file.name):
            _warn(f"{file.name!r} is left out, because its name has a control character; rename it in the job")
        elif not is_plain_path(file.name) or tree.is_directory(path):
            _warn(f"{file.name!r} is left out, because it is not a valid name for a file in the destination")
        elif file.link and not tree.is_inner_link(path, [root]):
            _warn(f"the link {file.name!r} is left out, because {file.link!r} is not a downloaded file")
        else:
            safe.append(file)
    return safe


def is_selected(name: str, patterns: Sequence[str]) -> bool:
    """Return whether a file, or a directory above it, matches a pattern.

    `*` also matches slashes. No pattern selects all.
    """
    paths = [posixpath.normpath(pattern) for pattern in patterns]
    return not paths or any(fnmatchcase(name, path) or fnmatchcase(name, f"{path}/*") for path in paths)


def is_safe_name(name: str) -> bool:
    return is_plain_path(name) and not _CONTROLS.search(name)


def is_plain_path(name: str) -> bool:
    """Return whether this system splits a name only at its slashes, into components that each lead one level down."""
    parts = name.split("/")
    return "\0" not in name and not {"", ".", ".."} & set(parts) and all(PurePath(part).name == part for part in parts)


def _check_path(destination: Path, name: str, *, force: bool) -> None:
    path = destination / name
    for parent in (destination / parent for parent in PurePath(name).parents[:-1]):
        if parent.is_symlink() or (parent.exists() and not parent.is_dir()):
            raise ExportError(
                f"{str(parent)!r} is a link or a file, but must be a directory; choose another destination"
            )
    if path.is_dir() and not path.is_symlink():
        raise ExportError(f"{str(path)!r} is a directory, but must be a file; choose another destination")
    if os.path.lexists(path) and not force:
        raise ExportError(f"{str(path)!r} already exists; choose another destination, or add --force to replace files")


def _warn(message: str) -> None:
    print(f"warning: {message}", file=sys.stderr)
