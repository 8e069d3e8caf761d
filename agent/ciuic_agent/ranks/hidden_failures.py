"""Finds the failures that a custom command hides from its exit code, as `python train.py | tee log` and `; true` do.

The startup hook records the role and the end of the command's Python programs. These count as failures:

- A worker or a launcher has failed, in any program of the command.
- The command has ended without any worker, and its last program has failed. That is how a crash during imports looks.

Other programs may fail, and so may any process whose failure the shell tolerates, as in `torchrun a.py || true`.
Without a record nothing is concluded, so commands without Python and commands without the hook have only their exit
code.
"""

import logging
import signal
from collections import deque
from collections.abc import Container
from dataclasses import astuple, dataclass, replace
from pathlib import Path

from ciuic.ipc import exits, processes
from ciuic.ipc.processes import FatalError, ProcessRecord, ProcessRole, Program
from ciuic_agent.ranks.processes import RankProcess, RankProcesses, Survivors, find_exit, signal_group
from ciuic_api.pod_log import RECORDED_ERROR_NOTE
from ciuic_store.redaction import redact

logger = logging.getLogger(__name__)

MAX_ERROR_CHARACTERS = 32 * 1024
"""The hook writes less, but a script can write anything into its record."""
PROPAGATION_SECONDS = 2.0
"""A command has this long to exit after a failure below it. Its exit code may name the signal, which a record
cannot."""


@dataclass(frozen=True)
class ProgramExit:
    pid: int
    program: Program
    error: FatalError
    exit_code: int
    seen_at: float
    is_tolerated: bool = False

    def is_overdue(self, now: float) -> bool:
        return now - self.seen_at >= PROPAGATION_SECONDS


class ProgramExits:
    """Consumes the records of the processes that have ended in one attempt."""

    def __init__(self, attempt_dir: Path, ranks_per_node: int) -> None:
        self._directory = attempt_dir
        self.ranks_per_node = ranks_per_node
        self._has_worker = False
        self.trainings: deque[ProgramExit] = deque(maxlen=processes.MAX_RECORDS)
        """The workers and launchers that have ended, with their real exit codes."""
        self._failures: dict[int, ProgramExit] = {}
        """The first failed worker or launcher of each local rank."""
        self._latest: dict[int, ProgramExit] = {}
        """The most recently started program of each local rank, among those that have ended."""
        self._last_exits: dict[int, ProgramExit] = {}
        """The same with the real exit code, and including tools and the agent's own children."""
        self._trainers: set[int] = set()
        """The programs whose children have trained."""
        self._ended: set[int] = set()
        """The processes whose exit has been seen and whose record still exists."""
        self.is_stopping = False
        """Whether the agent is ending the attempt. A shell's `||` then does not make an interrupted worker a
        success."""

    def poll(self, now: float, children: Container[int | None]) -> list[ProcessRecord]:
        """Return the processes that have just ended. `children` are the agent's own, which cannot hide a failure."""
        # The exits are found first, so that the records of these processes are final.
        found = {pid: find_exit(self._directory, pid, now) for pid in processes.list_pids(self._directory)}
        records = processes.read_records(self._directory)
        self._trainers.update(record.trains_for for record in records)
        holders = {record.pid for record in processes.select_rank_holders(records).values()}
        newly_ended = []
        seen = self._ended
        self._ended = set()
        for record in records:
            ended = found.get(record.pid)
            if ended is None:
                continue
            if record.pid not in seen:
                newly_ended.append(record)
                self._note_exit(record, ended.code, now)
                self._add(record, 0 if record.pid in children else ended.code, now)
            has_diverged = record.divergence is not None and bool(record.divergence.cause)
            has_results = record.checkpoints.updated_at or record.saver.updated_at or has_diverged
            if record.pid in holders or has_results:
                self._ended.add(record.pid)
            else:
                processes.remove_record(self._directory, record.pid)
        return newly_ended

    def find_failure(self, local_rank: int, has_command_ended: bool) -> ProgramExit | None:
        if local_rank in self._failures:
            return self._failures[local_rank]
        latest = self._latest.get(local_rank)
        if has_command_ended and not self._has_worker and latest is not None and latest.exit_code:
            return latest
        return None

    def find_error(self, local_rank: int, exit_code: int) -> FatalError | None:
        """Return the exception behind a command's exit code, which may be empty, or None if no program has a record."""
        failure = self._failures.get(local_rank)
        last = self._last_exits.get(local_rank)
        if failure is not None and failure.program.role is ProcessRole.WORKER:
            return failure.error
        if last is None:
            return None
        # A library's destructor may abort after the exception. With any other code, something else has ended the
        # command.
        if last.exit_code and exit_code in (last.exit_code, -signal.SIGABRT):
            return last.error
        return FatalError()

    def _note_exit(self, record: ProcessRecord, exit_code: int, now: float) -> None:
        program = record.program
        ended = ProgramExit(record.pid, program, record.error, 0 if record.is_tolerated else exit_code, now)
        if self._describe_program(record).role in (ProcessRole.WORKER, ProcessRole.LAUNCHER):
            self.trainings.append(replace(ended, exit_code=exit_code, is_tolerated=record.is_tolerated))
        local_rank = program.local_rank % self.ranks_per_node
        if program.role and program.started_at >= self._last_exits.get(local_rank, ended).program.started_at:
            self._last_exits[local_rank] = ended

    def has_running_worker(self, local_rank: int) -> bool:
        for record in processes.read_records(self._directory):
            program = self._describe_program(record)
            is_worker = program.role is ProcessRole.WORKER and program.local_rank == local_rank
            if is_worker and record.pid not in self._ended and exits.read_own_code(self._directory, record.pid) is None:
                return True
        return False

    def _describe_program(self, record: ProcessRecord) -> Program:
        if record.pid in self._trainers:
            return replace(record.program, role=ProcessRole.WORKER)
        return record.program

    def _add(self, record: ProcessRecord, exit_code: int, now: float) -> None:
        program = self._describe_program(record)
        self._trainers.discard(record.pid)
        if program.role in (ProcessRole.NONE, ProcessRole.TOOL):
            return
        is_stopped_service = exit_code < 0 and program.is_background and program.role is ProcessRole.PROGRAM
        is_tolerated = record.is_tolerated and not self.is_stopping
        if exit_code and is_tolerated:
            logger.warning(
                "the process with PID %s failed, and the script that started it decides what follows", record.pid
            )
        if is_stopped_service or is_tolerated:
            exit_code = 0
        ended = ProgramExit(record.pid, program, record.error, exit_code, now)
        local_rank = program.local_rank % self.ranks_per_node
        self._has_worker = self._has_worker or program.role is ProcessRole.WORKER
        if program.started_at >= self._latest.get(local_rank, ended).program.started_at:
            self._latest[local_rank] = ended
        if ended.exit_code and program.role in (ProcessRole.WORKER, ProcessRole.LAUNCHER):
            self._failures.setdefault(local_rank, ended)


def add_error(rank: RankProcess, error: FatalError | None) -> None:
    """Give a rank the error from a record, and append its traceback to the last lines unless it was printed there."""
    if error is None:
        return
    rank.error = FatalError(*(redact(text[:MAX_ERROR_CHARACTERS]) for text in astuple(error)))
    lines = rank.error.traceback.rstrip().splitlines()
    # The interpreter may print a suggestion after the message.
    if lines and not any(lines[-1] in line for line in list(rank.lines)):
        rank.lines.extend([RECORDED_ERROR_NOTE, *lines])


def log_hidden_failure(rank: RankProcess, failure: ProgramExit) -> None:
    role = failure.program.role.name.lower()
    logger.warning("rank %s: the %s with PID %s failed, but the command did not", rank.rank, role, failure.pid)


class PerRankProcesses(RankProcesses):
    """One custom command for each rank. The worker may be that process itself or one of its descendants."""

    def __init__(self, exits: ProgramExits, survivors: Survivors) -> None:
        super().__init__(survivors=survivors)
        self._exits = exits
        self._killed: set[int] = set()
        """The ranks whose command was killed because it continued after its worker had failed."""

    def observe_attempt(self, exits: ProgramExits) -> None:
        """Supervise the same commands in a new attempt."""
        self._exits = exits

    def terminate(self) -> None:
        self._exits.is_stopping = True
        super().terminate()

    def reap(self, now: float) -> list[RankProcess]:
        exited = super().reap(now)
        self._exits.poll(now, {rank.pid for rank in self.members.values()})
        for local_rank, rank in enumerate(self.members.values()):
            if any(rank is other for other in exited):
                self._complete_exit(rank, local_rank)
            elif rank.running_pid is not None and not rank.terminated:
                failure = self._exits.find_failure(local_rank, has_command_ended=False)
                if failure is not None and failure.is_overdue(now):  # The command has continued without its worker.
                    self._killed.add(rank.rank)
                    signal_group(rank.running_pid, signal.SIGKILL)
        return exited

    def _complete_exit(self, rank: RankProcess, local_rank: int) -> None:
        """Add what the records of its programs say to the exit of a command."""
        if rank.exit_code == 0 or rank.rank in self._killed:
            self._correct_exit(rank, local_rank)
        elif rank.exit_code is not None:
            add_error(rank, self._exits.find_error(local_rank, rank.exit_code))

    def _correct_exit(self, rank: RankProcess, local_rank: int) -> None:
        if failure := self._exits.find_failure(local_rank, has_command_ended=True):
            log_hidden_failure(rank, failure)
            rank.exit_code = rank.reaped_code = failure.exit_code
            rank.exited_at = min(failure.seen_at, rank.exited_at or failure.seen_at)
            add_error(rank, failure.error)
        elif self._exits.has_running_worker(local_rank):
            rank.exit_code = rank.reaped_code = 1
            rank.lines.append("The command ended while its worker was still running. Remove `&`, or add `wait`.")
