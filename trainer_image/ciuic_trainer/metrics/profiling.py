"""Profiles the steps selected by `training.profile`, producing a table in the log and a Chrome trace.

Only rank 0 is profiled. The agent uploads the trace next to the checkpoints. A standalone run writes it to the working
directory.
"""

from pathlib import Path
from typing import Any, NamedTuple

from torch.profiler import profile

from ciuic import progress
from ciuic.ipc.messages import ProfileWritten, Sender
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.phases import Phase
from ciuic_api.training.spec import Profile
from ciuic_trainer.engine.device import Device

from .log import Log

ROWS = 12


class Row(NamedTuple):
    name: str
    calls: int
    milliseconds: float
    """The operation's self time, excluding nested operations. It is device time if there is an accelerator."""
    mebibytes: float
    """The net memory that the operation allocated, excluding nested operations."""


class Profiler:
    def __init__(
        self,
        steps: Profile | None,
        env: RankEnv,
        device: Device,
        sender: Sender,
        log: Log,
    ) -> None:
        self._steps = steps if env.rank == 0 else None
        self._env = env
        self._device = device
        self._sender = sender
        self._log = log
        self._running: Any = None

    def before_step(self, step: int) -> None:
        if self._steps is not None and step == self._steps.from_step:
            self._running = profile(profile_memory=True)
            self._running.start()

    def after_step(self, step: int, *, final: bool) -> None:
        """Write the profile after the last profiled step, or earlier if `final` indicates that training is ending."""
        if self._running is None or self._steps is None:
            return
        if not final and step < self._steps.from_step + self._steps.steps - 1:
            return
        recorded = self._running
        self._running = None
        with progress.phase(Phase.PROFILE):
            self._write(recorded, self._steps.from_step, step)

    def _write(self, recorded: Any, first: int, last: int) -> None:
        """Export the profiler trace and log a summary. For a large model, this blocks all ranks for minutes."""
        recorded.stop()
        name = f"profile-steps-{first}-{last}.a{self._env.attempt}.json.gz"
        if self._env.job:
            file = self._env.progress_file.parent / name
            location = "the agent uploads the trace next to the checkpoints and logs its URI"
        else:  # This is a standalone run.
            file = Path.cwd() / name
            location = str(file)
        recorded.export_chrome_trace(str(file))
        self._log.info(f"profile of steps {first} to {last}, for chrome://tracing: {location}")
        rows = summarize_operations(recorded.key_averages(), accelerated=not self._device.is_cpu)
        self._log.info(format_table(rows))
        self._log.record("profile", step=last, file=str(file), rows=[row._asdict() for row in rows])
        self._sender.send(ProfileWritten(self._env.rank, file.name))


def summarize_operations(averages: Any, *, accelerated: bool) -> list[Row]:
    """Return the profiled operations with the highest self time, slowest first."""
    rows = []
    for event in averages:
        if accelerated:
            microseconds = event.self_device_time_total
            size = event.self_device_memory_usage
        else:
            microseconds = event.self_cpu_time_total
            size = event.self_cpu_memory_usage
        rows.append(Row(event.key, event.count, round(microseconds / 1000, 3), round(size / 2**20, 3)))
    return sorted(rows, key=lambda row: row.milliseconds, reverse=True)[:ROWS]


def format_table(rows: list[Row]) -> str:
    lines = [f"{'ms':>12} {'calls':>8} {'net MiB':>10}  operation"]
    lines += [f"{row.milliseconds:12,.1f} {row.calls:8,} {row.mebibytes:10,.1f}  {row.name[:80]}" for row in rows]
    return "\n".join(lines)
