"""Reports the progress of a download from a hub, and removes its partial files if it is interrupted.

The progress is read from the disk, so it is the same for each hub's client and includes the other ranks of the pod.

The client of the Hugging Face Hub gives each partial file a unique name, and never continues one. Other programs share
its cache, so a process marks the partial files that it has open, and locks the marks. It deletes those files when it is
stopped. If it is killed, the next download finds the marks unlocked and deletes them.
"""

import fcntl
import os
import re
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from ciuic.protocol.units import format_bytes
from ciuic_trainer import stop_request

POLL_SECONDS = 0.5
REPORT_SECONDS = 15.0
MARK_SUFFIX = ".deepseekjob"
_UNIQUE_PARTIAL = re.compile(r"/blobs/\w+\.[0-9a-f]{8}\.incomplete$")


def remove_orphans(directory: Path) -> None:
    """Delete the partial files that killed downloads have left. `directory` is a snapshot in a hub's cache."""
    for mark in _get_repository(directory).glob(f"blobs/*{MARK_SUFFIX}"):
        with suppress(OSError), mark.open("ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _remove_partial_file(mark)


@contextmanager
def monitor_download(source: str, directory: Path, names: Sequence[str], total_bytes: int | None) -> Iterator[None]:
    """Watch the download of some files into the snapshot `directory`. `total_bytes` is None if it is unknown."""
    monitor = _Monitor(source, directory, names, total_bytes)
    has_ended = threading.Event()
    thread = threading.Thread(target=monitor.run, args=(has_ended,), name="download", daemon=True)
    with stop_request.exit_at_once(monitor.remove_partial_files):
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
            monitor.remove_partial_files()


class _Monitor:
    def __init__(self, source: str, directory: Path, names: Sequence[str], total_bytes: int | None) -> None:
        self._source = source
        self._directory = directory
        self._names = names
        self._total_bytes = total_bytes
        self._marks: dict[Path, IO[bytes]] = {}
        self._initial_bytes = self._measure_bytes()

    def run(self, has_ended: threading.Event) -> None:
        is_reporter = os.environ.get("LOCAL_RANK", "0") == "0"
        started_at = reported_at = time.monotonic()
        if is_reporter and self._total_bytes:
            _print(f"downloading {format_bytes(self._total_bytes)} of {self._source} to {self._directory.parents[2]}")
        while not has_ended.wait(POLL_SECONDS):
            self._mark_partial_files()
            if is_reporter and time.monotonic() > reported_at + REPORT_SECONDS:
                reported_at = time.monotonic()
                received_bytes = max(0, self._measure_bytes() - self._initial_bytes)
                _print(describe_progress(self._source, received_bytes, self._total_bytes, reported_at - started_at))

    def remove_partial_files(self) -> None:
        self._mark_partial_files()
        for mark, file in tuple(self._marks.items()):
            with suppress(OSError), file:
                _remove_partial_file(mark)

    def _mark_partial_files(self) -> None:
        for descriptor in Path("/proc/self/fd").glob("*"):
            with suppress(OSError):
                path = str(descriptor.readlink())
                mark = Path(path + MARK_SUFFIX)
                if _UNIQUE_PARTIAL.search(path) and mark not in self._marks:
                    self._marks[mark] = mark.open("ab")
                    fcntl.flock(self._marks[mark], fcntl.LOCK_EX | fcntl.LOCK_NB)

    def _measure_bytes(self) -> int:
        partial_files = _get_repository(self._directory).rglob("*.incomplete")
        total_bytes = 0
        for path in (*(self._directory / name for name in self._names), *partial_files):
            with suppress(OSError):
                total_bytes += path.stat().st_size
        return total_bytes


def describe_progress(source: str, received_bytes: int, total_bytes: int | None, seconds: float) -> str:
    speed = f"{format_bytes(int(received_bytes / seconds))}/s"
    if not total_bytes or not received_bytes:
        return f"downloaded {format_bytes(received_bytes)} of {source} ({speed})"
    minutes = max(1, round((total_bytes - received_bytes) * seconds / received_bytes / 60))
    percent = min(100, 100 * received_bytes // total_bytes)
    return f"downloaded {format_bytes(received_bytes)} of {source} ({percent}%, {speed}, about {minutes} min left)"


def _get_repository(directory: Path) -> Path:
    return directory.parent.parent


def _remove_partial_file(mark: Path) -> None:
    mark.with_suffix("").unlink(missing_ok=True)
    mark.unlink(missing_ok=True)


def _print(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
