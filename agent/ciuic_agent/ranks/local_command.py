"""Runs a command on a person's machine, where it must behave as it does alone.

A pod's agent ends an attempt as soon as a worker fails. Here, the command decides: a shell script runs its next
line, and a launcher may restart its own workers. A failure is therefore reported only once the command has ended.

Unless the user has asked for ranks, the command is also *attached*: it has the runner's input and descriptors, and
writes to the runner, which sends back a copy for the log and the diagnosis.
"""

import errno
import fcntl
import logging
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ciuic.ipc.processes import ProcessRecord, ProcessRole
from ciuic_agent import command_state
from ciuic_agent.command_state import FORWARDED_SIGNALS, CommandState
from ciuic_agent.ranks.group import RankGroup, Start
from ciuic_agent.ranks.hidden_failures import ProgramExit, ProgramExits, add_error
from ciuic_agent.ranks.launch import Launcher, RankSpec
from ciuic_agent.ranks.per_node import LauncherProcesses, WorkerDiscovery
from ciuic_agent.ranks.processes import (
    LineCallback,
    RankProcess,
    Survivors,
    Witness,
    find_exit,
    record_start_error,
    start_forwarding,
)
from ciuic_agent.ranks.reporting import RankInfo
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.wire.agent_config import AgentConfig, Attachment
from ciuic_api.wire.messages import UNKNOWN_SIGNAL_EXIT_CODE, Directive

logger = logging.getLogger(__name__)

COPY_BUFFER_BYTES = 1024**2
"""The copy of the output may fall this far behind. Then the log has a gap, so that the command is not slowed down."""
LAST_COPY_SECONDS = 0.2
"""The runner has this long after the command's exit to copy its last output."""


def find_failed_training(trainings: Sequence[ProgramExit]) -> ProgramExit | None:
    """Return the first failure that a command has not made up for, given the exits of its workers and launchers.

    A launcher speaks for its workers, which it may have restarted. A failure that a script handles, as in a retry loop,
    counts only if no other training has followed it.
    """
    launchers = [ended for ended in trainings if ended.program.role is ProcessRole.LAUNCHER and not ended.exit_code]
    last_start = max((ended.program.started_at for ended in trainings if not ended.exit_code), default=0.0)
    for ended in trainings:
        started_at = ended.program.started_at
        has_launcher_succeeded = any(other.program.started_at < started_at < other.seen_at for other in launchers)
        is_retried = ended.is_tolerated and started_at < last_start
        if ended.exit_code and not has_launcher_succeeded and not is_retried:
            return ended
    return None


class LocalCommand(LauncherProcesses):
    """A command that runs once, and whose workers' failures wait for its end."""

    def __init__(
        self, discovery: WorkerDiscovery, exits: ProgramExits, survivors: Survivors, wake: Callable[[], None]
    ) -> None:
        super().__init__(discovery, exits, survivors, wake)
        self._own_codes: dict[int, int] = {}
        """The exit code of each rank's latest worker, if that has ended."""

    @property
    def has_failed_rank(self) -> bool:
        return super().has_failed_rank or any(self._own_codes.values())

    def _detect_exit(self, rank: RankProcess, worker: ProcessRecord, now: float) -> None:
        if rank.reaped_code is not None or self._launcher is None:
            return
        ended = find_exit(self._discovery.attempt_dir, worker.pid, now)
        if ended is None:
            self._own_codes.pop(rank.rank, None)
            return
        rank.pid = None
        rank.exited_at = min(ended.seen_at, rank.exited_at or now)
        # A process from `multiprocessing` records no code, so only its parent knows whether it has failed.
        is_unknown = ended.witness is not Witness.PARENT and not worker.program.role
        self._own_codes[rank.rank] = code = 0 if is_unknown else ended.code
        command_code = self._launcher.exit_code
        if code == 0 and not is_unknown:
            rank.record_exit(0, rank.exited_at)
        elif code and command_code:
            rank.record_exit(_name_signal(code, command_code), rank.exited_at)

    def _apply_hidden_failures(self, command: RankProcess, now: float) -> None:
        self.exits.poll(now, {command.pid})
        if command.exit_code != 0 or any(rank.reaped_code for rank in self.members.values()):
            return
        if self.exits.trainings:
            failure = find_failed_training(self.exits.trainings)
        else:
            failure = self.exits.find_failure(0, has_command_ended=True)
        if failure is not None:
            rank = self.members[failure.program.local_rank % len(self.members)]
            add_error(rank, failure.error)
            rank.exit_code = None
            rank.record_exit(failure.exit_code, failure.seen_at)

    def _apply_launcher_exit(self, launcher: RankProcess, now: float) -> None:
        """End the attempt with the command. Only workers that have got its fatal signal too may finish first."""
        code = launcher.exit_code or 0
        for rank in self.members.values():
            if rank.running_pid is not None and -code not in FORWARDED_SIGNALS:
                rank.lines.append("The command ended while its training was still running.")
                rank.record_exit(code or 1, now)
        super()._apply_launcher_exit(launcher, now)

    def _log_failed_command(self, exit_code: int) -> None:
        logger.info("the command exited with code %s", exit_code)


def _name_signal(worker_code: int, command_code: int) -> int:
    """Return a worker's exit code, with the signal that only the code of its command shows."""
    if worker_code != UNKNOWN_SIGNAL_EXIT_CODE:
        return worker_code
    if command_code > 256 - signal.SIGRTMIN:  # A Python front end has passed -N to `sys.exit`.
        return command_code - 256
    if command_code < 0 or command_code > 128:
        return command_code
    return worker_code


class AttachedCommand(LocalCommand):
    """A local command that has the runner's input, output and descriptors."""

    attachment: Attachment

    def _open_output(self, local_rank: int, rank: RankProcess, on_line: LineCallback) -> None:
        """The workers write where the command does."""

    def _start_command(self, spec: RankSpec, on_line: LineCallback) -> RankProcess:
        process = RankProcess(rank=spec.number, pid=None)
        path = command_state.get_output_copy(self._discovery.attempt_dir.parent)
        path.unlink(missing_ok=True)
        os.mkfifo(path)
        reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        with suppress(OSError):
            fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, COPY_BUFFER_BYTES)
        self._pipe_writers.append(os.open(path, os.O_WRONLY))
        start_forwarding(process, reader, on_line, self._wake)
        try:
            process.pid = self._execute(spec.command, spec)
        except (OSError, ValueError) as error:
            record_start_error(process, spec.command, error)
        return process

    def _execute(self, command: Sequence[str], spec: RankSpec) -> int:
        stdin, stdout, stderr = self.attachment.streams
        try:
            child = subprocess.Popen(
                command,
                env=spec.environ,
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                pass_fds=self.attachment.descriptors,
                process_group=self.attachment.process_group,
            )
        except OSError as error:
            if error.errno != errno.ENOEXEC or command is not spec.command:
                raise
            script = shutil.which(command[0], path=spec.environ.get("PATH")) or command[0]
            return self._execute((shutil.which("bash") or "sh", script, *command[1:]), spec)  # It has no `#!` line.
        child.returncode = 0  # `reap` waits for all children.
        return child.pid

    def reap(self, now: float) -> list[RankProcess]:
        command = self._launcher
        if command is not None and command.exited_at is not None and now - command.exited_at > LAST_COPY_SECONDS:
            self.close_pipes()
        return super().reap(now)


class LocalRanks(RankGroup):
    """The ranks of a command on a person's machine. They always start cold, because a fork point changes a program."""

    failure_log_level = logging.INFO  # The runner explains a failure, and shows every warning.

    def __init__(self, config: AgentConfig, launcher: Launcher, survivors: Survivors, wake: Callable[[], None]) -> None:
        super().__init__(config, launcher, survivors, None, wake)
        self._attachment = config.attachment
        self._state = CommandState()
        self._is_terminated = False
        self._errors = OnceLogger(logger)
        survivors.select_others = lambda pids: command_state.select_processes_to_kill(pids, self._state)

    def begin_attempt(self) -> None:
        super().begin_attempt()
        self._is_terminated = False

    def _create_command(self, discovery: WorkerDiscovery, exits: ProgramExits) -> LauncherProcesses:
        if self._attachment is None:
            return LocalCommand(discovery, exits, self._survivors, self._wake)
        command = AttachedCommand(discovery, exits, self._survivors, self._wake)
        command.attachment = self._attachment
        return command

    async def _start_in_thread(self, start: Start, placeholders: dict[int, RankProcess]) -> None:
        await super()._start_in_thread(start, placeholders)
        self._publish_state(is_restarting=False)

    def terminate(self) -> None:
        if self._state.pids and not self._is_terminated:
            self._is_terminated = True
            command_state.signal_command(self._state.pids, signal.SIGTERM)

    def reap(self, now: float, directive: Directive | None) -> list[RankProcess]:
        if directive is not None and directive.finish and self.processes.count_alive():
            self._is_terminated = True  # The supervisor is about to kill it.
        exited = super().reap(now, directive)
        if self._ranks and not self.is_starting:
            self._publish_state(is_restarting=directive is not None and directive.attempt > self._attempt)
        return exited

    def describe_ranks(self) -> list[RankInfo]:
        ranks = super().describe_ranks()
        command = self._ranks[0].launcher
        if self._attachment is None or command is None:
            return ranks
        return [replace(rank, lines=rank.lines or tuple(command.lines)) for rank in ranks]  # They share its output.

    def _publish_state(self, *, is_restarting: bool) -> None:
        first = self._ranks[0]
        commands = self._ranks if first.launcher is None else [first.launcher]
        running = [each.running_pid for each in commands if each.running_pid is not None]
        exit_code = None
        if not running:
            failed = sorted((each for each in commands if each.reaped_code), key=lambda each: each.exited_at or 0.0)
            exit_code = failed[0].reaped_code if failed else 0
            running = [rank.running_pid for rank in self._ranks if rank.running_pid is not None]
        state = CommandState(
            attempt=self._attempt,
            attempt_dir=str(self._attempt_dir),
            session=os.getsid(0),
            pids=tuple(running),
            exit_code=exit_code,
            has_ended_by_itself=not (running or self._is_terminated or is_restarting),
        )
        if state != self._state:
            self._state = state
            try:
                command_state.write_state(Path(state.attempt_dir).parent, state)
            except OSError as error:
                self._errors.log(f"the state of the command cannot be recorded: {error}")
