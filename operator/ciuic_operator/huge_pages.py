"""The program of the optional DaemonSet that sets a node's transparent huge page (THP) policy while it runs."""

import argparse
import fcntl
import json
import signal
import sys
from collections.abc import Mapping
from pathlib import Path

from ciuic.ipc.atomic_files import write_atomically

SETTINGS = ("enabled", "defrag")
STOP_SIGNALS = {signal.SIGTERM, signal.SIGINT}


def read_setting(file: Path) -> str:
    """Return the selected value in a sysfs file such as `always [madvise] never`."""
    return file.read_text().partition("[")[2].partition("]")[0]


def apply_settings(sysfs: Path, backup: Path, settings: Mapping[str, str]) -> None:
    """Save the current values of the settings in `backup`, and then change them."""
    restore_settings(sysfs, backup)  # A killed predecessor leaves its own values behind, which are not the originals.
    write_atomically(backup, json.dumps({name: read_setting(sysfs / name) for name in settings}).encode())
    _write_settings(sysfs, settings, "Applied")


def restore_settings(sysfs: Path, backup: Path) -> None:
    """Restore the values in `backup` and delete it, if it exists."""
    if backup.exists():
        _write_settings(sysfs, json.loads(backup.read_text()), "Restored")
        backup.unlink()


def _write_settings(sysfs: Path, settings: Mapping[str, str], verb: str) -> None:
    for name, value in settings.items():
        try:
            (sysfs / name).write_text(value)
        except OSError as error:
            sys.exit(
                f"Cannot set {name} to {value}: {error}. Exclude this node with transparentHugePages.nodeSelector."
            )
    print(verb, json.dumps(settings), flush=True)


def main() -> None:
    """Apply the settings from the command line, wait for SIGTERM, and restore the original values."""
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sysfs", type=Path, required=True, help="the node's /sys/kernel/mm/transparent_hugepage")
    parser.add_argument("--state", type=Path, required=True, help="a directory on the node that a reboot clears")
    for name in SETTINGS:
        parser.add_argument(f"--{name}")
    arguments = parser.parse_args()
    settings = {name: value for name in SETTINGS if (value := getattr(arguments, name))}
    backup = arguments.state / "original.json"
    with (arguments.state / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("Another pod manages huge pages on this node. Set transparentHugePages in only one release.")
        try:
            apply_settings(arguments.sysfs, backup, settings)
            signal.sigwait(STOP_SIGNALS)
        finally:
            restore_settings(arguments.sysfs, backup)


if __name__ == "__main__":
    main()
