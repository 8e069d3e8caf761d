"""Find and unmount pod volumes, container file systems and network namespaces under a directory."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from tools.localcluster.output import Failure


def parse_mount_points(mountinfo: str) -> list[str]:
    """Return the mount points in the contents of /proc/self/mountinfo, oldest first."""
    return [_unescape(line.split(" ")[4]) for line in mountinfo.splitlines()]


def list_mounts(directory: Path) -> list[str]:
    """Return the mount points at or under a directory, newest first."""
    points = parse_mount_points(Path("/proc/self/mountinfo").read_text())
    return [point for point in reversed(points) if point == str(directory) or point.startswith(f"{directory}/")]


def unmount_below(directory: Path) -> int:
    """Unmount everything at or under a directory and return the number of mounts removed."""
    count = 0
    while points := list_mounts(directory):
        for point in points:
            result = subprocess.run(["umount", point], capture_output=True, text=True)
            if result.returncode != 0:
                detached = subprocess.run(["umount", "--lazy", point], capture_output=True, text=True)
                if detached.returncode != 0:
                    raise Failure(
                        f"Cannot unmount {point}: {result.stderr.strip()}. Find its users with `fuser -vm {point}`."
                    )
            count += 1
    return count


def _unescape(text: str) -> str:
    """Decode the octal escapes that mountinfo uses for whitespace and backslashes."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), text)
