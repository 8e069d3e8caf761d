"""Tells the files of installed packages from those of the user's project."""

from __future__ import annotations

import functools
import os
from pathlib import Path

from ciuic.ipc.files import read_file

_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep  # noqa: PTH120
_HOOK_PACKAGE = f"{Path(__file__).parents[1]}{os.sep}"


def is_installed(filename: str) -> bool:
    """Return whether a file belongs to Python, to the hook or to a package that was not built from a local project."""
    directory, separator, relative = filename.rpartition("-packages/")
    if separator:
        return relative.partition("/")[0] not in _list_local_packages(directory + separator)
    is_generated = "/_remote_module_" in filename  # PyTorch writes this module to a temporary directory.
    return is_generated or filename.startswith((_STANDARD_LIBRARY, _HOOK_PACKAGE, "<"))


@functools.cache
def _list_local_packages(directory: str) -> set[str]:
    """Return the top-level files and directories that `pip install .` has put into a directory of packages."""
    names: set[str] = set()
    for origin in Path(directory).glob("*.dist-info/direct_url.json"):
        if b"dir_info" in read_file(origin) and b"conda" not in read_file(origin.with_name("INSTALLER")):
            paths = os.fsdecode(read_file(origin.with_name("RECORD"))).splitlines()
            names.update(path.partition(",")[0].partition("/")[0] for path in paths)
    return names
