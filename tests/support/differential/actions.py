"""What a generated program can do to its directory `out`. This file is copied next to the program.

Its first argument is a directory for records, through which the ranks also talk to each other and to the test. The
second is the directory of the store, which the plain run lacks. That run leaves out all pauses.
"""

import json
import mmap
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from ciuic import progress

HERE = Path(__file__).parent
"""Each side has a copy of this file. An argument with this path would make the job store all that is below it."""
OUT = Path("out")
POLL_SECONDS = 0.02
STEP_SECONDS = 0.2
STEPS_PER_ATTEMPT = 10_000
MAPPED_BYTES = 8192
LINK_PREFIX = "a link to "
NEIGHBOR_REQUEST = "request-for-the-neighbor"
SLOW_START = "<one half of a slow save>"
PRIVATE_PREFIX = "experiment"
WRITER = 'exec 3>"$0"; printf %s "$1" >&3; echo; read -r line || exec sleep 3600; printf %s "$2" >&3'
"""A background process that writes the second half of its file on request. It outlives a rank that never asks."""


def publish(path: Path, text: str) -> None:
    staged = path.with_name(f"{path.name}.new")
    staged.write_text(text)
    staged.replace(path)


def describe_private(name: str) -> dict[str, str]:
    return {name: "mode 755", f"{name}/weights": "mode 700", f"{name}/key": "mode 600"}


class Rank:
    """One start of the program. It begins with a copy of what it has found."""

    def __init__(self, *, pods: int, has_steps: bool) -> None:
        self.number = int(os.environ["RANK"])
        self.attempt = 1
        while Path(HERE, f"attempt-{self.attempt}", f"found-{self.number}").exists():
            self.attempt += 1
        self._records = Path(HERE, f"attempt-{self.attempt}")
        self._store = HERE / "store" if "CIUIC_ATTEMPT" in os.environ else None
        self._pods = pods
        self._has_steps = has_steps
        self._step = (self.attempt - 1) * STEPS_PER_ATTEMPT
        self._barriers = 0
        self._finishers: dict[str, Callable[[], object]] = {}
        self._logs: dict[str, int] = {}
        self._databases: dict[str, sqlite3.Connection] = {}
        self._maps: dict[str, mmap.mmap] = {}
        OUT.mkdir(exist_ok=True)
        self._copy_directory("found")
        (self._records / f"started-{self.number}").touch()

    # --- Time ---

    def pause(self, seconds: float) -> None:
        if self._store is not None:
            time.sleep(seconds)

    def barrier(self, vote: bool = True) -> bool:
        """Wait for all ranks, and return whether all have voted yes."""
        self._barriers += 1
        paths = [self._records / f"barrier-{self._barriers}-{number}" for number in range(self._pods)]
        publish(paths[self.number], "yes" if vote else "")
        while not all(path.exists() for path in paths):
            time.sleep(POLL_SECONDS)
        return all(path.read_text() for path in paths)

    def step(self) -> None:
        self.pause(STEP_SECONDS)
        self.barrier()
        self._step += 1
        if self._has_steps:
            progress.step(self._step)

    def wait_for_scan(self, entry: str) -> None:
        """Return once this pod's agent has begun and finished a scan. On a busy host, scans are seconds apart.

        The agent records each match of the pattern, such as `entry`. Without a step, that becomes no checkpoint.
        """
        if self._store is None:
            return
        (OUT / entry).write_text("probe")
        while not self._is_recorded(entry):  # This scan may have begun before the call.
            time.sleep(POLL_SECONDS)
        (OUT / entry).unlink()
        while self._is_recorded(entry):
            time.sleep(POLL_SECONDS)

    def _is_recorded(self, entry: str) -> bool:
        journals = Path().glob(f".ciuic-{OUT}/*/{self.number}/journal.json")
        return any(str(OUT.resolve() / entry) in json.loads(path.read_text())["untaken"] for path in journals)

    def mark_oldest_version(self) -> None:
        """Record the directory. No file may go back further once `train_until_stored` has returned."""
        self._copy_directory("oldest")
        (self._records / f"history-{self.number}").unlink(missing_ok=True)

    def train_until_stored(self, text: str) -> None:
        while not self.barrier(self._is_stored(text)):
            self.step()

    def _is_stored(self, text: str) -> bool:
        """Return whether a manifest has followed the upload of a text."""
        if self._store is None:
            return True
        try:
            chunks = [path for path in self._store.glob("**/chunks/**/*") if path.is_file()]
            uploads = [path.stat().st_mtime_ns for path in chunks if text.encode() in path.read_bytes()]
            commits = [path.stat().st_mtime_ns for path in self._store.glob("**/manifests/*.json")]
        except FileNotFoundError:
            return False
        return bool(uploads and commits) and max(commits) >= min(uploads)

    # --- Files ---

    def write(self, name: str, text: str) -> None:
        self.begin_write(name, text)
        self.finish_write(name)

    def begin_write(self, name: str, text: str, *, is_background: bool = False) -> None:
        """Write the first half of a file in place, and leave it open."""
        path = OUT / name
        path.parent.mkdir(exist_ok=True)
        middle = len(text) // 2
        self._remember(name, text)
        if is_background:
            command = ["sh", "-c", WRITER, str(path), text[:middle], text[middle:]]
            writer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            assert writer.stdout is not None and writer.stdout.readline()
            self._finishers[name] = lambda: writer.communicate(b"\n")
        else:
            file = path.open("wb", buffering=0)
            file.write(text[:middle].encode())

            def finish() -> None:
                with file:
                    file.write(text[middle:].encode())

            self._finishers[name] = finish

    def begin_slow_write(self, name: str) -> None:
        """Begin a file in the background, and never finish it."""
        self.begin_write(name, 2 * SLOW_START, is_background=True)

    def finish_write(self, name: str) -> None:
        self._finishers.pop(name)()

    def rename(self, source: str, name: str) -> None:
        self._remember(source, None)
        self._remember(name, (OUT / source).read_text())
        (OUT / source).replace(OUT / name)

    def link(self, name: str, target: str) -> None:
        self._remember(name, None)
        self._remember(name, LINK_PREFIX + target)
        (OUT / name).unlink(missing_ok=True)
        (OUT / name).symlink_to(target)

    def delete(self, name: str) -> None:
        path = OUT / name
        for file in (path, *path.glob("*")):
            self._remember(str(file.relative_to(OUT)), None)
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)  # Another rank may be deleting it too.
        else:
            path.unlink(missing_ok=True)

    def make_private(self, name: str) -> None:
        """Create a directory with an empty one and a file that only the user can read."""
        for part, content in describe_private(name).items():
            self._remember(part, content)
        (OUT / name).mkdir(exist_ok=True)
        (OUT / name).chmod(0o755)
        (OUT / name / "weights").mkdir(0o700, exist_ok=True)
        os.close(os.open(OUT / name / "key", os.O_WRONLY | os.O_CREAT, 0o600))

    def wait_for_neighbor(self, name: str, text: str) -> None:
        """Let a program outside the job write a file. The plain run does that itself."""
        if self._store is None:
            self.write(name, text)
            return
        request = self._records / NEIGHBOR_REQUEST
        publish(request, json.dumps([name, text]))
        while request.exists():
            time.sleep(POLL_SECONDS)

    def append(self, name: str, line: str) -> None:
        with (OUT / name).open("a") as file:
            print(line, file=file)

    def log(self, name: str, line: str) -> None:
        """Add to a new file that stays open and is not in append mode, as TensorBoard does."""
        if name not in self._logs:
            self._logs[name] = os.open(OUT / name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
        os.write(self._logs[name], f"{line}\n".encode())

    def insert(self, name: str, line: str, journal_mode: str) -> None:
        """Commit a row to a database that stays open, and begin a transaction that is never committed."""
        if name not in self._databases:
            self._databases[name] = sqlite3.connect(OUT / name)
            self._databases[name].execute(f"PRAGMA journal_mode={journal_mode}")
            self._databases[name].execute("PRAGMA synchronous=OFF")
            self._databases[name].execute("CREATE TABLE IF NOT EXISTS trials (line)")
        database = self._databases[name]
        database.rollback()
        database.execute("INSERT INTO trials VALUES (?)", (line,))
        database.commit()
        database.execute("INSERT INTO trials VALUES ('not committed')")

    def fill(self, name: str, line: str) -> None:
        """Add to a mapped file of a fixed size. Only the first such write changes the file's time."""
        if name not in self._maps:
            with (OUT / name).open("a+b") as file:
                file.truncate(MAPPED_BYTES)
                self._maps[name] = mmap.mmap(file.fileno(), MAPPED_BYTES)
        mapped = self._maps[name]
        mapped.seek(mapped.find(b"\0", 0))
        mapped.write(f"{line}\n".encode())

    # --- The end ---

    def exit(self, code: int) -> NoReturn:
        """End with an exit code, or by the signal `-code`."""
        if code == -signal.SIGTERM:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if code < 0:
            os.kill(os.getpid(), -code)
        sys.exit(code)

    def wait_for_stop(self, handler: Callable[[], None] | None = None) -> NoReturn:
        if handler is not None:
            signal.signal(signal.SIGTERM, lambda *_: handler())
        publish(self._records / f"waiting-{self.number}", str(os.getpid()))
        while True:
            time.sleep(1)

    # --- Records ---

    def _copy_directory(self, label: str) -> None:
        self._records.mkdir(parents=True, exist_ok=True)
        target = self._records / f"{label}-{self.number}"
        self.barrier()
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(OUT, target, symlinks=True)
        self.barrier()

    def _remember(self, name: str, content: str | None) -> None:
        with (self._records / f"history-{self.number}").open("a") as file:
            print(json.dumps([name, content]), file=file)
