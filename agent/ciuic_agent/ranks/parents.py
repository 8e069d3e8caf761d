"""The agent's side of warm restarts: it keeps the parents alive between attempts and asks them for workers.

See docs/design/scripts.md.

Lifecycle of a custom command
-----------------------------
1. A cold start runs the command. Each worker becomes a parent at its fork point, and its child does the rank's work.
2. When the operator ends the attempt, `CommandParents.keep` decides whether the parents stay. If so, only their
   descendants are killed, and the shells and launchers above them notice nothing.
3. While the pod adopts the next attempt, `verify` compares the code that the parents have run.
4. The operator starts warm only if every pod can, because launchers and shells in different pods depend on each other.
   Then `fork_workers` continues the command. Otherwise `release` kills what was kept, and the command runs again.

A command that can start alone (see `ciuic_api.launchers`) also stays warm when a pod is replaced. Its parents outlive a
drain, and a spare or a new pod *warms up*: it runs the command in advance, and the parents wait at their fork points as
in step 2.

The built-in trainer has one `Standby` parent per pod. It starts with the agent, so that a spare pod has done its
imports too.

Invariants
----------
- Any doubt leads to a cold start, and `obstacle` says why.
- The command keeps the directory of its first attempt in its environment. That path is a link to the current attempt's
  directory.
"""

import logging
import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ciuic.ipc import fork_points, launchers, processes
from ciuic.ipc.attempt_directory import Fact, write_instruction
from ciuic.ipc.checkpoint_directory import Observations
from ciuic.ipc.files import read_file
from ciuic.ipc.fork_points import ForkPlan, Request
from ciuic.ipc.processes import Evidence, ProcessRecord
from ciuic.system import procfs
from ciuic_agent.ranks.launch import HASH_SEED_ENV, WARM_UP_ATTEMPT, Launcher, RankSpec
from ciuic_agent.ranks.processes import (
    ExitNotifier,
    RankProcess,
    RankProcesses,
    Survivors,
    find_exit,
    send_signal,
    signal_group,
)
from ciuic_api.launchers import can_start_alone, runs_script_directly
from ciuic_api.names import SPARE
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Directive, ForkPoint
from ciuic_store.redaction import redact

logger = logging.getLogger(__name__)

IMPORT_TIMEOUT_SECONDS = 300.0
"""Parents that start in advance are killed if their imports take longer. The watchdog detects a hang in a cold
start."""
RESPONSE_TIMEOUT_SECONDS = 10.0
OTHER_SIZE_OBSTACLE = "The command starts another number of workers than ranksPerNode."
RELEASE_TIMEOUT_SECONDS = 60.0
SINGLE_THREAD_ENV = dict.fromkeys(
    ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS"), "1"
)
"""Keeps the built-in trainer's imports from starting threads. Each rank then sets its own number."""


def request_worker(directory: Path, name: object, pid: int, request: Request, descriptors: Sequence[int] = ()) -> int:
    """Ask a parent for a worker and return its PID. This blocks. After an OSError, no worker runs for this request."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.settimeout(RESPONSE_TIMEOUT_SECONDS)
        connection.connect(str(fork_points.get_socket(directory, name)))
        socket.send_fds(connection, [msgspec.json.encode(request)], descriptors)
        os.kill(pid, fork_points.WAKE_SIGNAL)
        try:
            reply = connection.recv(32)
        except TimeoutError:
            connection.shutdown(socket.SHUT_RD)  # A worker exits if it cannot reply.
            reply = connection.recv(32)
    if not reply.isdigit():
        raise OSError(f"the parent with PID {pid} did not respond")
    return int(reply)


def compare_variables(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, Sequence[str | None]]:
    names = {name for name, _ in old.items() ^ new.items()} | {*fork_points.RENDEZVOUS_VARIABLES}
    return {name: (old.get(name), new.get(name)) for name in names}


class Standby:
    """The parent of the built-in trainer's ranks. Only `start` and `fork` block."""

    def __init__(self, launcher: Launcher, survivors: Survivors) -> None:
        self._launcher = launcher
        self._survivors = survivors
        self._directory = launcher.scratch_dir / "parents"
        self._environ: Mapping[str, str] = {}
        self._deadline = 0.0
        self._is_ready = False
        self.obstacle: str | None = None
        """The reason why ranks are started by exec."""

    def start(self) -> None:
        """Start the parent unless it is running. One that has failed during its imports is not started again."""
        if self._survivors.standby is not None or (self._deadline and not self._is_ready):
            return
        command, self._environ = self._launcher.describe_standby(SINGLE_THREAD_ENV, self._directory)
        try:
            shutil.rmtree(self._directory, ignore_errors=True)
            self._directory.mkdir()
            process = subprocess.Popen(command, env=self._environ, stdin=subprocess.DEVNULL, start_new_session=True)
        except OSError as error:
            self._give_up(f"it cannot be started: {error}")
            return
        process.returncode = 0  # The agent reaps all children centrally.
        self._survivors.standby = process.pid
        self._deadline = time.monotonic() + IMPORT_TIMEOUT_SECONDS
        self._is_ready = False
        self.obstacle = None  # This comes last, because the event loop may look at any time.

    def is_importing(self, now: float) -> bool:
        if self._is_ready or self.obstacle is not None or not self._deadline:
            return False
        has_exited = not procfs.is_running(self._survivors.standby or 0)
        records = processes.read_records(self._directory)
        if records and (fork_point := records[0].fork_point) is not None:
            self._is_ready = not fork_point.obstacle
            if fork_point.obstacle:
                self._give_up(fork_point.obstacle)
        elif has_exited:
            self._give_up("it has exited during its imports")
        elif now > self._deadline:
            self._give_up(f"its imports took longer than {IMPORT_TIMEOUT_SECONDS:.0f} s")
        return not self._is_ready and self.obstacle is None

    def fork(self, rank: RankSpec, attempt_dir: Path, descriptors: Sequence[int]) -> int | None:
        """Return the PID of a new rank, or None if it must be started by exec."""
        pid = self._survivors.standby
        if not self._is_ready or pid is None or self.obstacle is not None:
            return None
        request = Request(str(attempt_dir), compare_variables(self._environ, rank.environ))
        try:
            return request_worker(self._directory, fork_points.STANDBY, pid, request, descriptors)
        except OSError as error:
            self._give_up(str(error))
            return None

    def _give_up(self, cause: str) -> None:
        self.obstacle = f"The trainer's parent process cannot be used, because {cause}."
        logger.warning("ranks are started by exec: %s", self.obstacle)
        if self._survivors.standby is not None:
            signal_group(self._survivors.standby, signal.SIGKILL)


class ForkedRanks(RankProcesses):
    """The ranks of the built-in trainer.

    They are children of the standby parent, or of the agent once that has died.
    """

    def __init__(self, survivors: Survivors, attempt_dir: Path, wake: Callable[[], None]) -> None:
        super().__init__(survivors=survivors)
        self._attempt_dir = attempt_dir
        self._notifier = ExitNotifier(wake)

    def reap(self, now: float) -> list[RankProcess]:
        for rank in self.members.values():
            if (pid := rank.running_pid) is None:
                continue
            self._notifier.watch(pid)
            if ended := find_exit(self._attempt_dir, pid, now):
                rank.record_exit(ended.code, ended.seen_at)
        return super().reap(now)


@dataclass(frozen=True)
class _Origin:
    """The cold start of the running command."""

    directive: Directive
    attempt_dir: Path
    environs: Sequence[Mapping[str, str]]
    resume_args: tuple[str, ...]


class CommandParents:
    """The parents of a custom command's workers. Only `verify` and `fork_workers` block."""

    def __init__(self, launcher: Launcher, config: AgentConfig, survivors: Survivors, wake: Callable[[], None]) -> None:
        self._launcher = launcher
        self._config = config
        self._survivors = survivors
        self._notifier = ExitNotifier(wake)
        self._directory = launcher.scratch_dir / "parents"
        self._origin: _Origin | None = None
        self._attempt_dir = launcher.scratch_dir
        self._is_decided = True
        self._kept_pids: set[int] = set()
        """All processes of the command that have outlived its last attempt."""
        self._release_deadline: float | None = None
        self._has_run = False
        """Whether this agent has started workers."""
        self._warm_up_attempt: int | None = None
        self._warm_up_deadline = 0.0
        self.obstacle: str | None = "The command has not run in this pod yet."
        """The reason why the next start must be cold, or None while the parents are kept for it."""
        if not any(can_start_alone(config.command, per_node=per_node) for per_node in (True, False)):
            self.obstacle = (
                "The pod is new, and only a direct command, such as `torchrun train.py`, can start in advance."
            )

    def _read_workers(self, count: int) -> list[ProcessRecord]:
        """Return the record of each local rank's worker, which is empty if there is none."""
        workers = processes.read_workers(self._attempt_dir)
        return [workers.get(local_rank, ProcessRecord()) for local_rank in range(count)]

    def _prepare_command(self, directive: Directive, attempt: int, specs: Sequence[RankSpec]) -> None:
        """Tell the workers of a new command to look for their fork points. Raises OSError if that cannot be written."""
        if self._origin is not None and self._origin.attempt_dir.is_symlink():
            self._origin.attempt_dir.unlink()
        self._directory.mkdir(exist_ok=True)
        for path in self._directory.iterdir():
            path.unlink()
        self._attempt_dir = self._launcher.get_attempt_dir(attempt)
        environs = [spec.environ for spec in specs]
        self._origin = _Origin(directive, self._attempt_dir, environs, self._launcher.expand_resume_args(environs[0]))
        if directive.may_fork:
            volatile = tuple(filter(None, [self._config.checkpoint_directory]))
            plan = ForkPlan(str(self._directory), os.getpid(), self._config.command, volatile, directive.slot == SPARE)
            write_instruction(self._attempt_dir, plan)

    def describe(self, ranks: Sequence[RankProcess], *, has_stepped: bool) -> ForkPoint | None:
        """Return whether the next start can be warm. For running workers, a missing step makes that unknown."""
        if self._is_decided:
            return ForkPoint(obstacle=self.obstacle)
        if not has_stepped:
            return None
        return ForkPoint(obstacle=self._find_obstacle(self._read_workers(len(ranks)), ranks, has_stepped))

    # --- A warm-up ---

    def should_warm_up(self, directive: Directive) -> bool:
        """Return whether to start the command in advance.

        A warm-up that has failed is repeated once in each attempt.
        """
        if self._has_run or self._kept_pids or self.obstacle is None or self._warm_up_attempt == directive.attempt:
            return False
        return directive.keeps_warm and not directive.run

    def begin_warm_up(self, directive: Directive, now: float) -> None:
        """Count the pod as warm from now on, although it is still importing."""
        self._warm_up_attempt = directive.attempt
        self._warm_up_deadline = now + IMPORT_TIMEOUT_SECONDS
        self.obstacle = None
        self._survivors.is_warming_up = True

    def prepare_warm_up(self, directive: Directive) -> list[RankSpec]:
        """Return the ranks whose command the caller must start and pass to `watch_warm_up`. Raises OSError."""
        specs = self._launcher.prepare_warm_up(directive)
        self._prepare_command(directive, WARM_UP_ATTEMPT, specs)
        return specs

    def watch_warm_up(self, command: RankProcesses) -> None:
        self._kept_pids = {rank.pid for rank in command.list_tracked() if rank.pid is not None}
        if not self._kept_pids:
            self.release("The command could not be started in advance.")

    def is_importing(self, now: float) -> bool:
        """Return whether a warm-up is under way. It ends once all parents wait at their fork points, or one cannot."""
        if not self._survivors.is_warming_up or not self._kept_pids:
            return self._survivors.is_warming_up
        holders = processes.select_rank_holders(processes.read_records(self._attempt_dir))
        reached = [record.fork_point for _, record in sorted(holders.items()) if record.fork_point is not None]
        obstacles = [fork_point.obstacle for fork_point in reached if fork_point.obstacle]
        if obstacles:
            self.release(f"The command could not start in advance, because {redact(obstacles[0])}.")
        elif Fact.WORLD_SIZE.read_number(self._attempt_dir) not in (0, self._launcher.world_size):
            self.release(OTHER_SIZE_OBSTACLE)
        elif not all(map(procfs.is_running, self._kept_pids)):
            self.release("The command has ended when it was started in advance.")
        elif now > self._warm_up_deadline:
            self.release(f"The command's imports took longer than {IMPORT_TIMEOUT_SECONDS:.0f} s.")
        elif len(reached) == self._config.ranks_per_node:
            logger.info("the command has done its imports and waits at its fork points")
            self._survivors.parents = tuple(fork_point.parent_pid for fork_point in reached)
            self._survivors.is_warming_up = False
            self._kept_pids.update(procfs.list_descendants(*self._kept_pids))
        return self._survivors.is_warming_up

    # --- While the workers run ---

    def prepare_cold_start(self, directive: Directive, specs: Sequence[RankSpec]) -> None:
        """Begin to follow a command that starts with its attempt.

        Raises OSError if its instruction cannot be written.
        """
        self._has_run = True
        self._is_decided = not directive.may_fork
        self.obstacle = "The previous attempt ran without parents."
        self._prepare_command(directive, directive.attempt, specs)

    def detect_failures(self, ranks: Sequence[RankProcess], now: float) -> None:
        """Record the exits that parents hide from the command, which would otherwise end."""
        is_kept = bool(Fact.KEEPS_PARENTS.read(self._attempt_dir))
        for rank, record in zip(ranks, self._read_workers(len(ranks)), strict=False):
            if record.fork_point is None or record.worker.evidence is not Evidence.TRAINING:
                continue
            if rank.has_parent or not procfs.is_running(record.fork_point.parent_pid):
                continue
            if rank.terminated and not is_kept:
                continue
            ended = find_exit(self._attempt_dir, record.pid, now)
            if ended is None:
                self._notifier.watch(record.pid)
            elif ended.code or is_kept:
                rank.has_parent = True
                if rank.reaped_code is None:
                    rank.record_exit(ended.code, ended.seen_at)

    def terminate_workers(self, ranks: Sequence[RankProcess]) -> None:
        """Send SIGTERM once to each worker of the kept parents, and not to the command."""
        for rank, record in zip(ranks, self._read_workers(len(ranks)), strict=False):
            if rank.reaped_code is None and not rank.terminated and record.pid:
                rank.terminated = True
                send_signal(record.pid, signal.SIGTERM)

    # --- Between attempts ---

    def keep(self, ranks: Sequence[RankProcess], *, has_stepped: bool) -> None:
        """Let the parents survive the end of the attempt if a warm restart is possible.

        Call this before each signal.
        """
        if not self._is_decided:
            self._is_decided = True
            workers = self._read_workers(len(ranks))
            self.obstacle = self._find_obstacle(workers, ranks, has_stepped)
            if self.obstacle is None:
                self._survivors.parents = tuple(record.fork_point.parent_pid for record in workers if record.fork_point)
                Fact.KEEPS_PARENTS.record(self._attempt_dir)
        elif not all(map(procfs.is_running, self._survivors.parents)):
            self.release("The parent of a worker has exited.")

    def _find_obstacle(
        self, workers: Sequence[ProcessRecord], ranks: Sequence[RankProcess], has_stepped: bool
    ) -> str | None:
        """Return why the command cannot restart warm, as a sentence for the job's status, or None if it can."""
        assert self._origin is not None
        resume_args = self._origin.resume_args
        if not has_stepped:
            return "No step was seen in the previous attempt."
        for rank, record in zip(ranks, workers, strict=False):
            fork_point = record.fork_point
            if fork_point is None:
                return (
                    f"Rank {rank.rank} has no fork point, because it trains outside the Python program that got"
                    " LOCAL_RANK."
                )
            if fork_point.obstacle:
                return f"Rank {rank.rank} has no fork point, because {redact(fork_point.obstacle)}."
            if rank.terminated or not procfs.is_running(fork_point.parent_pid):
                return f"The program of rank {rank.rank} has ended."
            if record.worker.evidence is not Evidence.TRAINING:
                return f"Rank {rank.rank} did not train in the process that has its fork point."
            if resume_args and fork_point.arguments[-len(resume_args) :] != resume_args:
                return "The command does not pass checkpoint.resumeArgs on to the script unchanged."
        for name in sorted(fork_points.ATTEMPT_VARIABLES - {*fork_points.RENDEZVOUS_VARIABLES}):
            if any(f"$({name})" in word for word in self._config.command):
                return f"The command contains $({name}), which changes between attempts."
        if runs_script_directly(self._config.command):
            return None
        if self._config.resume_args and not resume_args:
            return "The command is a shell script or a wrapper, which has not seen checkpoint.resumeArgs yet."
        if not all(self._can_verify_resume(record.checkpoints) for record in workers):
            return (
                "The command is a shell script or a wrapper that may choose the checkpoint, and the resume cannot be"
                " verified."
            )
        return None

    def _can_verify_resume(self, seen: Observations) -> bool:
        has_evidence = bool(seen.stages and seen.reports_saves and seen.first_steps)
        return has_evidence and self._config.capabilities.has_checkpoint_directory

    def has_other_hash_seed(self, directive: Directive) -> bool:
        """Return whether the kept command was started for another run. An interpreter cannot change its hash seed."""
        if self._origin is None or not self._kept_pids or not directive.lineage:
            return False
        return self._origin.environs[0].get(HASH_SEED_ENV) != self._launcher.choose_hash_seed(directive)

    def begin_attempt(self) -> None:
        """Note which processes were kept, before the agent starts its own checks."""
        if self._survivors.parents and not self._kept_pids:
            self._kept_pids = set(procfs.list_descendants(os.getpid()))

    def verify(self) -> str | None:
        """Return which of the parents' modules or scripts has changed, or None."""
        inputs: set[tuple[str, str]] = set()
        for local_rank in range(len(self._survivors.parents)):
            content = read_file(fork_points.get_inputs_file(self._directory, local_rank))
            try:
                inputs.update(msgspec.json.decode(content, type=dict[str, str]).items())
            except (msgspec.DecodeError, UnicodeDecodeError):
                return "The list of the script's files cannot be read."
        changed = [path for path, seen in inputs if fork_points.describe_file(path) != seen]
        if not changed:
            return None
        return redact(f"The code has changed: {min(changed, key=len)}.")

    def release(self, cause: str) -> None:
        """Give up the kept command. `poll_released` then kills it."""
        if self._survivors.is_warming_up:
            logger.info("this pod will start cold: %s", cause)
        if self.obstacle is None or not self._is_decided:
            self.obstacle = cause
        self._is_decided = True
        self._survivors.parents = ()
        self._survivors.is_warming_up = False

    def poll_released(self, now: float) -> bool:
        """Kill the processes that were kept in vain, and return whether the next command may start."""
        if self.obstacle is None or not self._kept_pids:
            return True
        remaining = self._kept_pids.intersection(procfs.list_descendants(os.getpid()))
        if remaining:
            remaining.update(procfs.list_descendants(*remaining))
        for pid in sorted(remaining):  # A shell is older than its children, and must not see them end.
            send_signal(pid, signal.SIGSTOP)
        for pid in remaining:
            send_signal(pid, signal.SIGKILL)
        self._release_deadline = self._release_deadline or now + RELEASE_TIMEOUT_SECONDS
        if remaining and now < self._release_deadline:
            self._kept_pids = remaining
            return False
        self._kept_pids = set()
        self._release_deadline = None
        return True

    # --- A warm start ---

    def prepare_warm_start(self, directive: Directive) -> None:
        """Move the files of the kept command to the new attempt's directory. Raises OSError if it cannot continue."""
        origin = self._origin
        source = self._attempt_dir
        target = self._launcher.get_attempt_dir(directive.attempt)
        if origin is None or not self._survivors.parents:
            raise OSError(self.obstacle)
        before = origin.directive
        has_other_slot = before.slot not in (SPARE, directive.slot)
        if has_other_slot or (directive.nodes, directive.per_node) != (before.nodes, before.per_node):
            raise OSError("the pod has other ranks than before")
        for path in launchers.list_command_files(source, self._kept_pids):
            path.replace(target / path.name)
        if origin.attempt_dir.is_symlink():
            origin.attempt_dir.unlink()
        else:
            origin.attempt_dir.rename(target / origin.attempt_dir.name)
        origin.attempt_dir.symlink_to(target)
        self._attempt_dir = target
        if can_start_alone(self._config.command, per_node=directive.per_node):
            Fact.STARTS_ALONE.record(target)

    def fork_workers(self, specs: Sequence[RankSpec]) -> None:
        """Start warm: ask each parent to fork a worker, with the variables and resume arguments of the new attempt.

        This runs in the thread that starts ranks. Raises OSError if a parent does not respond, or if the restore has
        changed the code.
        """
        origin = self._origin
        pids = self._survivors.parents
        assert origin is not None
        try:
            if change := self.verify():
                raise OSError(change)
            for local_rank, (pid, spec) in enumerate(zip(pids, specs, strict=False)):
                variables = compare_variables(origin.environs[local_rank], spec.environ)
                resume_args = self._launcher.expand_resume_args(spec.environ)
                request = Request(str(self._attempt_dir), variables, origin.resume_args, resume_args, not self._has_run)
                request_worker(self._directory, local_rank, pid, request)
        finally:
            self._survivors.parents = ()
            self._kept_pids = set()
            self._is_decided = False
            self._has_run = True
