"""The group of ranks that this pod runs in the current attempt."""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from ciuic_api.wire.messages import AgentFailure, Directive, Metrics, PhaseTime, RankState, RankWarning, Rollback
from ciuic_trainer.ipc import fault_injection, messages
from ciuic_trainer.ipc.progress import Progress, ProgressReader
from ciuic_trainer.system import cgroup_memory

from . import fork_client
from .fork_client import ForkServer
from .launch import Launch
from .log_watch import LogWatch
from .phase_times import phase_times
from .processes import Ranks
from .reporting import Pace, Start, rank_failure, rank_states, start_of

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Subject:
    """The state of one rank at the time diagnostics are requested."""

    rank: int
    pid: int | None
    """The process ID, or None if the process has exited."""
    exit_code: int | None
    collectives_file: Path
    progress: Mapping[str, Any]
    lines: Sequence[str]


class LocalRanks:
    """Starts this pod's ranks and tracks their progress, warnings and failures."""

    def __init__(
        self,
        launch: Launch,
        fork_server: ForkServer | None,
        told: Callable[[], None],
        wake: Callable[[], None],
    ) -> None:
        """Create an empty group of ranks.

        `on_change` is called on the event loop when the fork server's state changes. `wake` is called from any thread
        when a log rule matches or a rank's output ends.
        """
        self._launch = launch
        self._told = told
        self._wake = wake
        self._attempt = 0
        self._fork_server = fork_server
        self._readers: dict[int, ProgressReader] = {}
        self._pace = Pace(0)
        self._start = Start.LOADS
        self._memory = cgroup_memory.MemoryStats()
        """The cgroup memory counters from when the ranks started, used to detect later OOM kills."""
        self.log = LogWatch(time.monotonic, wake)
        self.remarks: dict[str, RankWarning] = {}
        """The latest warning from the ranks for each reason."""
        self.rollback: Rollback | None = None
        self.processes = Ranks()

    def begin(self) -> None:
        """Reset the rank state for a new attempt. All processes of the previous attempt must have exited."""
        self.processes = Ranks()
        self._readers = {}
        self.remarks, self.rollback = {}, None
        self.log.begin()
        self.prefork()

    def prefork(self) -> None:
        """Start a fork server if one is useful and none is running. One that failed during its imports is not retried."""
        server = self._fork_server
        if server is None or (server.state is fork_client.State.ENDED and server.was_ready):
            server = self._fork_server = self._launch.fork_server()
        if server is not None:
            server.watch(asyncio.get_running_loop(), self._told)
        self.processes.fork_server = server

    def is_importing(self, now: float) -> bool:
        return self._fork_server is not None and self._fork_server.is_importing(now)

    def start(self, directive: Directive) -> int:
        """Start the local ranks and return their number. Raises OSError before starting any if their files are unwritable."""
        starts = self._launch.ranks(directive)
        self._attempt = directive.attempt
        self._memory = cgroup_memory.read_memory_stats()
        self._pace = Pace(directive.restore.checkpoint.step if directive.restore else 0)
        self._start = Start.LOADS
        self.log.begin()
        for rank in starts:
            self._readers[rank.number] = ProgressReader(rank.progress_file)
            listener = self._launch.listener_at(directive.rendezvous) if rank.number == 0 else None
            self.processes.start(rank.number, rank.command, rank.environ, listener, self.log.hear, self._wake)
            fault_injection.write_pid_file(rank.environ, self.processes.members[rank.number].pid)
        self._launch.leave_listener()
        return len(starts)

    def hear(self, message: messages.RankWarning | messages.RollbackRequested) -> None:
        """Log a rank's warning or rollback request and store it for the next report."""
        if isinstance(message, messages.RollbackRequested):
            logger.warning(
                "rank %s requested a rollback to step %s: %s",
                message.rank,
                message.rollback.to_step,
                message.rollback.message,
            )
            self.rollback = message.rollback
            return
        logger.warning("rank %s: %s: %s", message.rank, message.reason, message.message)
        seen = self._seen(message.rank) if message.rank in self._readers else None
        remark = RankWarning(reason=message.reason, message=message.message, step=seen.step if seen is not None else 0)
        self.remarks[message.reason] = remark

    def states(self, now: float) -> tuple[RankState, ...]:
        return rank_states(self.processes.members, self._readers, now)

    def start_so_far(self) -> Start:
        """Return the furthest startup stage that all local ranks have reached. Loading later batches does not reset it."""
        if self._start is not Start.TRAINS:
            self._start = max(self._start, start_of(self._readers.values(), self._pace.restored_step))
        return self._start

    def exit_codes(self) -> tuple[int | None, ...]:
        return tuple(rank.exit_code for rank in self.processes.members.values())

    def phase_times(self) -> tuple[PhaseTime, ...]:
        return phase_times(reader.read_phase_durations() for reader in self._readers.values())

    def metrics(self, now: float) -> Metrics | None:
        """Return the training metrics of rank 0, or None if it runs in another pod or has not completed a step."""
        first = self._readers.get(0)
        return self._pace.metrics(first.read(), now) if first is not None else None

    def failure(self, now: float) -> AgentFailure | None:
        if all(code in (None, 0) for code in self.exit_codes()):
            return None
        oom_kill = cgroup_memory.detect_oom_kill(self._memory, cgroup_memory.read_memory_stats())
        return rank_failure(list(self.processes.members.values()), now, oom_kill)

    def subjects(self) -> list[Subject]:
        """Return the current state of each local rank for diagnostics."""
        return [
            Subject(
                rank=rank.rank,
                pid=rank.running_pid,
                exit_code=rank.exit_code,
                collectives_file=self._launch.collectives_file(self._attempt, rank.rank),
                progress=asdict(seen) if (seen := self._seen(rank.rank)) else {},
                lines=tuple(rank.lines),
            )
            for rank in self.processes.members.values()
        ]

    def _seen(self, rank: int) -> Progress | None:
        return self._readers[rank].read()
