"""`training.profile`: where time and memory of some steps went, as a table in the log and a trace for a browser.

Used by the loop. Rank 0 alone is recorded. The agent uploads the trace beside the checkpoints; by hand it stays in the folder
where the rank was started.
"""

from pathlib import Path
from typing import Any, NamedTuple

from torch.profiler import profile

from ciuic_api.training.spec import Profile
from ciuic_trainer.ipc.messages import ProfileWritten, Sender
from ciuic_trainer.ipc.progress import Phase, ProgressWriter
from ciuic_trainer.ipc.rank_env import RankEnv
from ciuic_trainer.train.base.device import Device

from .log import Log

ROWS = 12


class Row(NamedTuple):
    name: str
    calls: int
    milliseconds: float
    """In the operation itself, not in those that it calls; of the accelerator where there is one."""
    mebibytes: float
    """Allocated and not freed by the operation itself."""


class Profiler:
    def __init__(
        self,
        steps: Profile | None,
        env: RankEnv,
        device: Device,
        sender: Sender,
        progress: ProgressWriter,
        log: Log,
    ) -> None:
        self._steps = steps if env.rank == 0 else None
        self._env = env
        self._device = device
        self._sender = sender
        self._progress = progress
        self._log = log
        self._running: Any = None

    def before(self, step: int) -> None:
        if self._steps is not None and step == self._steps.from_step:
            self._running = profile(profile_memory=True)
            self._running.start()

    def after(self, step: int, *, final: bool) -> None:
        """`final`: no step follows, whatever was planned."""
        if self._running is None or self._steps is None:
            return
        if not final and step < self._steps.from_step + self._steps.steps - 1:
            return
        recorded, self._running = self._running, None
        with self._progress.within(Phase.PROFILE):
            self._write(recorded, self._steps.from_step, step)

    def _write(self, recorded: Any, first: int, last: int) -> None:
        """Takes minutes where the model is large, and all other ranks wait."""
        recorded.stop()
        by_hand = not self._env.job
        folder = Path.cwd() if by_hand else self._env.progress_file.parent
        file = folder / f"profile-steps-{first}-{last}.a{self._env.attempt}.json.gz"
        recorded.export_chrome_trace(str(file))
        where = str(file) if by_hand else "the agent uploads it beside the checkpoints, and says where"
        self._log.say(f"profile of steps {first} to {last}, for chrome://tracing: {where}")
        rows = summary(recorded.key_averages(), accelerated=not self._device.is_cpu)
        self._log.say(table(rows))
        self._log.record("profile", step=last, file=str(file), rows=[row._asdict() for row in rows])
        self._sender.send(ProfileWritten(self._env.rank, file.name))


def summary(averages: Any, *, accelerated: bool) -> list[Row]:
    """The operations that took most time."""
    rows = []
    for event in averages:
        microseconds = event.self_device_time_total if accelerated else event.self_cpu_time_total
        size = event.self_device_memory_usage if accelerated else event.self_cpu_memory_usage
        rows.append(Row(event.key, event.count, round(microseconds / 1000, 3), round(size / 2**20, 3)))
    return sorted(rows, key=lambda row: row.milliseconds, reverse=True)[:ROWS]


def table(rows: list[Row]) -> str:
    lines = [f"{'ms':>12} {'calls':>8} {'MiB kept':>10}  operation"]
    lines += [f"{row.milliseconds:12,.1f} {row.calls:8,} {row.mebibytes:10,.1f}  {row.name[:80]}" for row in rows]
    return "\n".join(lines)
