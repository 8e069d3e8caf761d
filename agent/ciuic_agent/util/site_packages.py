"""Keeps the startup hook active when a shell script overwrites PYTHONPATH, through a `.pth` file in each installation."""

import os
from collections.abc import Set
from contextlib import suppress
from pathlib import Path

from ciuic.ipc import workers

PTH_FILE = "deepseekjob-hook.pth"
_PATTERNS = ("lib/python3*/*-packages", "envs/*/lib/python3*/site-packages")
# `site` runs this line before it imports `sitecustomize`.
_PTH_LINE = (
    f"import os, sys; {workers.ATTEMPT_DIR!r} in os.environ and not sys.flags.ignore_environment"
    f" and sys.path.insert(0, {str(workers.SITE_DIR)!r})\n"
)


def install_pth_files(search_path: str, mount_points: Set[str]) -> None:
    """Add the file to the writable Python installations on `search_path`, and to their conda environments.

    Only the container's own file system is changed, because a volume outlives the pod and may be shared.
    """
    volumes = mount_points - {"/"}
    for prefix in {Path(entry).parent for entry in search_path.split(os.pathsep) if entry.startswith("/")}:
        with suppress(OSError):
            for directory in {path.resolve() for pattern in _PATTERNS for path in prefix.glob(pattern)}:
                if not any(map(directory.is_relative_to, volumes)):
                    with suppress(OSError):
                        (directory / PTH_FILE).write_text(_PTH_LINE)
