"""Identifies the script that a command starts, so that the operator can tell when code that is not pinned has
changed."""

import hashlib
import re
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from ciuic_api.wire.messages import EntryScript
from ciuic_store.redaction import redact

MAX_HASHED_BYTES = 16 * 1024**2


def hash_entry_script(command: Sequence[str], directory: Path) -> EntryScript | None:
    """Hash the first Python file that a command names, or else its first shell script. Returns None if there is none.

    Relative paths and `-m` modules are looked up in `directory`. This function blocks if a volume does not respond.
    """
    words = [word for argument in command for word in re.findall(r"""[^\s;&|'"]+""", argument)]
    python_files = []
    for previous, word in pairwise(["", *words]):
        if word.endswith(".py"):
            python_files.append(word)
        elif previous == "-m":
            python_files.append(f"{word.replace('.', '/')}.py")
    for name in (*python_files, *(word for word in words if word.endswith(".sh"))):
        try:
            if (directory / name).is_file():
                with (directory / name).open("rb") as file:
                    digest = hashlib.sha256(file.read(MAX_HASHED_BYTES)).hexdigest()
                return EntryScript(path=redact(name), digest=digest[:16])
        except OSError:
            continue
    return None
