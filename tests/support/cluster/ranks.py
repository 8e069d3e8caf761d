"""The ranks in a pod, looked at and signalled from outside: every node is this machine. Used by the e2e tests.

A job of these tests is over in seconds, and so long may any answer of the API server take: nothing here asks it.
"""

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from signal import Signals

from ciuic_trainer.ipc.progress import Progress, ProgressReader
from localcluster import cgroups
from tests.support.waiting import GUARD_SECONDS, until

TICK_SECONDS = 0.005
WORK = "/tmp/ciuic"
"""Where an agent and its ranks leave word for each other."""


@dataclass(frozen=True)
class Ranks:
    pod: str
    """Its UID. It needs not have started yet."""
    describe: Callable[[], str] = str
    """How the job is, for a test that waits in vain."""

    def pids(self) -> list[int]:
        return [pid for pid in self._all() if _is_rank(Path(f"/proc/{pid}"))]

    def agent(self) -> int:
        """Its PID: the first process of the container in which the ranks are."""
        return next(pid for pid in self._all() if _inside(pid) == 1 and Path(f"/proc/{pid}/root{WORK}").exists())

    def _all(self) -> list[int]:
        top = cgroups.parse_hierarchies(Path("/proc/self/mountinfo").read_text())[0]
        groups = [folder for folder, _, _ in os.walk(top / cgroups.GROUP) if folder.endswith(f"/pod{self.pod}")]
        return [pid for group in groups for pid in cgroups.list_processes(Path(group))]

    def send(self, signal: str) -> None:
        send([self], signal)

    def reach(self, step: int, signal: str | None = None, attempt: int = 1) -> int:
        """Until a rank has completed `step` in that attempt or a later one; sends it a signal at once. That is in the middle
        of the training, whatever the machine's speed. Returns the step it is at."""
        deadline = time.monotonic() + GUARD_SECONDS
        while time.monotonic() < deadline:
            for pid, progress in self._progress():
                if progress.attempt >= attempt and progress.step >= step:
                    if signal is not None:
                        os.kill(pid, Signals[signal])
                    return progress.step
            time.sleep(TICK_SECONDS)
        raise AssertionError(
            f"step {step} of attempt {attempt} was not reached: {[*self._progress()]}\n{self.describe()}"
        )

    def stand_still(self, step: int) -> int:
        """Until a rank that stops itself after `step` has done so. Returns the step."""
        at = self.reach(step)
        until(lambda: any(_is_stopped(Path(f"/proc/{pid}")) for pid in self.pids()))
        return at

    def _progress(self) -> Iterator[tuple[int, Progress]]:
        for pid in self.pids():
            with suppress(OSError):  # it has ended
                inside = _inside(pid)
                for path in Path(f"/proc/{pid}/root{WORK}").glob("attempt-*/progress-*"):
                    found = ProgressReader(path).read()
                    if found is not None and found.pid == inside:
                        yield pid, found


def send(pods: list[Ranks], signal: str) -> None:
    """To all ranks of these pods in one moment."""
    pids = [pid for pod in pods for pid in pod.pids()]
    assert len(pids) >= len(pods)
    for pid in pids:
        with suppress(ProcessLookupError):  # its agent ends the others once the first has gone
            os.kill(pid, Signals[signal])


def _inside(pid: int) -> int:
    """Its PID in its container."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(r"^NSpid:.*\s(\d+)$", status, re.MULTILINE)[0])


def _is_stopped(process: Path) -> bool:
    try:
        return (process / "stat").read_text().rpartition(")")[2].split()[0] == "T"
    except OSError:  # it has ended
        return False


def _is_rank(process: Path) -> bool:
    """A forked one has its parent's environment in /proc, but a name; what exec started, the reverse."""
    try:
        name, environment = (process / "comm").read_text(), (process / "environ").read_bytes()
    except OSError:  # it has ended
        return False
    return name.startswith("rank-") or b"\0CIUIC_ATTEMPT=" in environment
