"""Supervises this pod's part of a Ray cluster, which `launchMode: Ray` or the job's own command has started.

Lifecycle
---------
1. The pod's command runs once. With `launchMode: Ray` it is `ciuic.ray_node`, which starts Ray and then the user's
   command.
2. Once Ray has a node in the pod, `RayCluster` takes the ranks over. It gives them back if the command starts real
   ones.
3. In slot 0, the ranks end with the command, which runs the driver. The head keeps running, so that no other node
   fails.
4. In any other pod, they end when the node fails, or with success when the operator says that the driver has succeeded.

Invariants
----------
- The ranks are not processes. Each shows the state of the whole pod, which is active while any of its processes is.
- The death of an actor is recorded but fails nothing, because the program may replace it.
- Ray's daemons are never idle, so only drivers, actors and tasks count as activity.
"""

import hmac
import re
import shutil
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from ciuic.ipc import processes, ray_cluster
from ciuic.ipc.attempt_directory import Fact
from ciuic.ipc.processes import ProcessRecord
from ciuic.ipc.progress import Activity, Measurement, Progress, ProgressReader, Source
from ciuic.ipc.ray_cluster import RayProcess, RayRole
from ciuic.protocol.named_values import MAX_VALUES
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic.system import cgroup_memory, procfs
from ciuic_agent.interpreter import is_python
from ciuic_agent.ranks.activity import ActivityTracker
from ciuic_agent.ranks.hidden_failures import add_error
from ciuic_agent.ranks.launch import RankSpec
from ciuic_agent.ranks.per_node import LauncherProcesses
from ciuic_agent.ranks.processes import ExitNotifier, RankProcess, RankProcesses, send_signal
from ciuic_agent.ranks.reporting import RankInfo, add_group_timeout, add_step_origin, describe_progress
from ciuic_api.pod_log import RECORDED_ERROR_NOTE
from ciuic_api.wire.messages import MAX_INSPECTED_PROCESSES, Actor, Directive, RankState, RayState
from ciuic_store.redaction import redact

UNSET_VARIABLES = ("MASTER_PORT", "PET_MASTER_PORT", "RANK", "WORLD_SIZE")
SCAN_SECONDS = 0.5
PROPAGATION_SECONDS = 10.0
"""A command has this long to exit after its driver has failed. `ray job submit` prints the error only after a delay."""
MAX_PROCESSES = 1024
MAX_DEATHS = 16
DEATH_RETENTION_SECONDS = 120.0
"""The first deaths of a series are kept, because they explain the later ones."""

_TASK_ERROR = re.compile(r"ray::(?P<name>[\w.]+?)(\.\w+)?\(\)\S* \(pid=(?P<pid>\d{1,9}), ip=(?P<ip>[\w.:]+), actor_id")
_DEATH = re.compile(
    r"class_name: (?P<name>[\w.]+)\n(.*\n){0,3}?.*\tpid: (?P<pid>\d{1,9})\n(.*\n){0,3}?.*\tip: (?P<ip>[\w.:]+)"
)
"""These match the texts of Ray's RayTaskError and ActorDiedError, which are all that a wrapped driver leaves behind."""


def build_node_spec(command: RankSpec, directive: Directive, address: str, attempt_dir: Path) -> RankSpec:
    """Return the process that starts Ray in this pod, and in slot 0 runs `command` afterward."""
    ray_cluster.get_directory(attempt_dir).mkdir(exist_ok=True)
    host, _, port = directive.rendezvous.rpartition(":")
    # The head is found at the rendezvous port. It changes with each attempt, so no node can join an old cluster.
    environ = {name: value for name, value in command.environ.items() if name not in UNSET_VARIABLES}
    environ |= {
        "RAY_ADDRESS": f"[{host}]:{port}" if ":" in host else directive.rendezvous,
        ray_cluster.MEMBER_ENV: ray_cluster.NODE,
    }
    environ.setdefault("RAY_TMPDIR", str(attempt_dir))  # It is writable, and it is deleted with the attempt.
    if environ.setdefault("RAY_AUTH_MODE", "token") == "token" and "RAY_AUTH_TOKEN_PATH" not in environ:
        environ.setdefault("RAY_AUTH_TOKEN", hmac.new(directive.token.encode(), b"ray", "sha256").hexdigest())
    python = _find_python(command.command[0], environ.get("PATH", ""))
    return replace(command, command=(python, "-m", "ciuic.ray_node", address, *command.command), environ=environ)


def _find_python(program: str, path: str) -> str:
    """Return the interpreter that should have Ray: the command's own, else the one beside `ray`, else the one on
    PATH."""
    if is_python(program, path):
        return program
    ray = shutil.which("ray", path=path)
    if ray and (beside := shutil.which("python3", path=Path(ray).resolve().parent)):
        return beside
    return shutil.which("python", path=path) or "python3"


def has_ray_node(attempt_dir: Path) -> bool:
    """Return whether the pod's work is done by Ray. A command may also start Ray as a service for ordinary ranks."""
    if not ray_cluster.get_directory(attempt_dir).exists():
        return False
    return not Fact.LAUNCHER.read(attempt_dir) and not processes.read_workers(attempt_dir)


def find_failed_actor(lines: Sequence[str]) -> Actor | None:
    """Return the actor that the last error of Ray in a driver's output names. Nested errors name the innermost last."""
    text = "\n".join(lines)
    match = max((*_TASK_ERROR.finditer(text), *_DEATH.finditer(text)), key=lambda match: match.start(), default=None)
    if match is None:
        return None
    name = match["name"].rpartition(".")[2][: ray_cluster.MAX_NAME_CHARACTERS]
    return Actor(name=name, pid=int(match["pid"]), address=match["ip"][:64], has_died=match.re is _DEATH)


def _name_process(pid: int, process: RayProcess) -> str:
    if process.role is RayRole.ACTOR:
        return Actor(name=process.name, pid=pid).label
    return f"The Ray {process.role.value} process (pid {pid})"


class ClusterProgress(ProgressReader):
    """Presents the progress records of a pod's Ray processes as one. Real steps outrank counted ones."""

    def __init__(self, attempt_dir: Path) -> None:
        self._directory = attempt_dir
        self.readers: dict[int, ProgressReader] = {}
        """The readers by PID, as of the last `refresh`."""
        self._best: Progress | None = None
        """This outlives its process, so that the pod's step does not fall when an actor ends."""
        self._real_durations: Mapping[Phase, tuple[int, tuple[float, ...]]] = {}

    def refresh(self) -> None:
        self.read()  # A process that has ended may have taken a last step.
        pids = ray_cluster.list_pids(self._directory)[:MAX_PROCESSES]
        for pid in self.readers.keys() - pids:
            self.readers.pop(pid).close()
        for pid in set(pids) - self.readers.keys():
            with suppress(OSError, ValueError):
                if (path := ray_cluster.get_progress_file(self._directory, pid)).is_file():
                    self.readers[pid] = ProgressReader(path)

    def read(self) -> Progress | None:
        for reader in self.readers.values():
            record = reader.read()
            if record is None:
                continue
            if self._best is None or _order_progress(record) > _order_progress(self._best):
                self._best = record
                if record.source is not Source.COUNTED:
                    self._real_durations = reader.read_phase_durations()
        return self._best

    def read_values(self) -> dict[str, Measurement]:
        """Return the named metrics of all processes. If several report one name, the latest step wins."""
        entries = [entry for reader in self.readers.values() for entry in reader.read_values().items()]
        return dict(sorted(entries, key=lambda entry: entry[1].step)[-MAX_VALUES:])

    def read_activity(self) -> Activity:
        counters = [reader.read_activity() for reader in self.readers.values()]
        # Each process counts its import of PyTorch as a forward pass. The sum has only one of those.
        passes = [item.forward_passes - 1 for item in counters if item.forward_passes]
        return Activity(sum(item.collectives for item in counters), sum(passes) + bool(passes))

    def read_phase_durations(self) -> Mapping[Phase, tuple[int, tuple[float, ...]]]:
        """Return the durations of real steps only.

        An actor's optimizer steps say nothing about the time between them.
        """
        return self._real_durations


def _order_progress(record: Progress) -> tuple[bool, int, float]:
    is_real = record.source is Source.FRAMEWORK or (record.source is Source.EXPLICIT and record.step > 0)
    if is_real:
        return True, 0, record.updated_at_seconds
    return False, record.step, record.updated_at_seconds


class RayCluster(RankProcesses):
    """The command and the Ray processes of one attempt in this pod."""

    def __init__(self, launched: LauncherProcesses, attempt_dir: Path, is_head: bool, wake: Callable[[], None]) -> None:
        super().__init__(members=launched.members, survivors=launched.survivors)
        self.launched = launched
        self.progress = ClusterProgress(attempt_dir)
        self.has_driver_succeeded = False
        """Whether the operator has said so."""
        self._first = next(iter(launched.members.values()))
        assert self._first.launcher is not None
        self._command = self._first.launcher
        self._directory = attempt_dir
        self._is_head = is_head
        self._notifier = ExitNotifier(wake)
        self._running: dict[int, RayProcess] = {}
        self._has_supervisor_ended = False
        self._deaths: list[tuple[float, Actor]] = []
        self._failed_actor: Actor | None = None
        self._memory = cgroup_memory.read_memory_stats()
        self._activity = ActivityTracker(list_pids=lambda _: list(self._running))
        self._group_timeout_seconds = 0.0
        self._next_scan_at = 0.0
        self._is_stopping = False
        self._signaled: set[int] = set()

    # --- Processes ---

    def list_tracked(self) -> list[RankProcess]:
        return [*self.members.values(), self._command]

    def reap(self, now: float) -> list[RankProcess]:
        exited = super().reap(now)
        ended = self.launched.exits.poll(now, {self._command.pid})
        if now >= self._next_scan_at or exited or ended:
            self._scan(now)
        for record in ended:
            self._forget(record, now)
        if self._first.reaped_code is None and (exit_code := self._find_exit_code(now)) is not None:
            self._end_ranks(exit_code, now)
        elif self.has_driver_succeeded and not self._is_head:
            if self._first.reaped_code != 0:
                for pid in self.list_pids():
                    send_signal(pid, signal.SIGKILL)
            if self._first.reaped_code and not self._is_stopping:  # The node only failed because its head had ended.
                self._end_ranks(0, now)
        exited += super().reap(now)
        if not self.count_alive():
            self.launched.close_pipes()
        return [rank for rank in exited if rank is not self._command]

    def _find_exit_code(self, now: float) -> int | None:
        """Return the result of this pod, or None while it is still working."""
        if self._is_head:
            return self._find_driver_exit_code(now)
        exit_code = self._command.exit_code
        if exit_code is None:
            return None
        if self._is_stopping:
            return None if self._list_running(RayRole.ACTOR) else STOPPED_EXIT_CODE
        if self.has_driver_succeeded:
            return None if self.list_pids() else 0
        return exit_code or None  # Without --block, `ray start` leaves the node running.

    def _find_driver_exit_code(self, now: float) -> int | None:
        """Return the result of the command, which `| tee` or `ray job submit --no-wait` must not turn into a
        success."""
        exit_code = self._command.exit_code
        if exit_code or self._is_stopping:
            if exit_code == 0 and self._list_running(RayRole.DRIVER):
                return None  # A detached driver may still be saving.
            return exit_code
        has_ended = exit_code == 0 and not self._is_driver_pending()
        failure = self.launched.exits.find_failure(0, has_command_ended=has_ended)
        if failure is not None and (has_ended or now - failure.seen_at >= PROPAGATION_SECONDS):
            return failure.exit_code
        return 0 if has_ended else None

    def _is_driver_pending(self) -> bool:
        """Return whether a driver that the command does not wait for has yet to end."""
        if self.launched.exits.has_running_worker(0):
            return True
        is_supervised = any(record.name == ray_cluster.JOB_SUPERVISOR for record in self._running.values())
        is_detached = bool(Fact.DETACHED_DRIVER.read(self._directory))
        return is_detached and (is_supervised or not self._has_supervisor_ended)

    def _end_ranks(self, exit_code: int, now: float) -> None:
        if exit_code:
            self._first.lines.extend(list(self._command.lines))
            failure = self.launched.exits.find_failure(0, has_command_ended=True)
            if failure and failure.error.traceback:
                self._first.lines.extend([RECORDED_ERROR_NOTE, *redact(failure.error.traceback).splitlines()])
            add_error(self._first, self.launched.exits.find_error(0, exit_code))
            if self._is_head:
                self._failed_actor = find_failed_actor(self._first.lines)
        for rank in self.members.values():
            rank.exit_code = None
            rank.record_exit(exit_code, now)

    def terminate(self) -> None:
        """Send SIGTERM to the drivers first.

        They need Ray and their actors, in every pod, to save a last checkpoint.
        """
        self._is_stopping = True
        drivers = self._list_running(RayRole.DRIVER)
        for pid in drivers:
            if pid not in self._signaled:
                self._signaled.add(pid)
                send_signal(pid, signal.SIGTERM)
        if not drivers and (self._is_head or not self._list_running(RayRole.ACTOR)):
            super().terminate()

    def kill(self) -> None:
        self._is_stopping = True
        super().kill()

    def _list_running(self, role: RayRole) -> list[int]:
        return [pid for pid, record in self._running.items() if record.role is role]

    def _scan(self, now: float) -> None:
        self._next_scan_at = now + SCAN_SECONDS
        self.progress.refresh()
        for pid in self.progress.readers:
            record = processes.read_record(self._directory, pid)
            process = record.ray
            if process.role is RayRole.NONE or not procfs.is_running(pid):
                continue
            self._running[pid] = process
            self._group_timeout_seconds = max(self._group_timeout_seconds, record.group_timeout_seconds)
            if process.role in (RayRole.ACTOR, RayRole.DRIVER):
                self._notifier.watch(pid)

    def _forget(self, record: ProcessRecord, now: float) -> None:
        self._running.pop(record.pid, None)
        self._has_supervisor_ended |= record.ray.name == ray_cluster.JOB_SUPERVISOR
        ray_cluster.remove_files(self._directory, record.pid)
        if record.ray.role is not RayRole.ACTOR or record.has_ended or self._is_stopping:
            return
        before = self._memory
        self._memory = cgroup_memory.read_memory_stats()
        oom_kill = cgroup_memory.detect_oom_kill(before, self._memory)
        actor = Actor(
            name=record.ray.name, pid=record.pid, has_died=True, out_of_memory=oom_kill.message if oom_kill else ""
        )
        self._deaths = [(at, earlier) for at, earlier in self._deaths if now - at < DEATH_RETENTION_SECONDS]
        self._deaths = [*self._deaths, (now, actor)][:MAX_DEATHS]

    # --- Reports ---

    @property
    def death_count(self) -> int:
        return len(self._deaths)

    def describe(self, now: float) -> RayState:
        deaths = tuple(structs.replace(actor, seconds_ago=now - at) for at, actor in self._deaths)
        return RayState(dead_actors=deaths, failed_actor=self._failed_actor)

    def observe(self, states: Sequence[RankState], now: float) -> tuple[RankState, ...]:
        """Return the ranks' states with the idle time of the whole pod."""
        state = add_group_timeout(add_step_origin(states[0], self.progress.read()), self._group_timeout_seconds)
        if state.exit_code is None:
            # The steps of every role are activity, also those that do not number the job's steps.
            records = filter(None, (reader.read() for reader in self.progress.readers.values()))
            idle_seconds = max(0.0, now - max((record.updated_at_seconds for record in records), default=0.0))
            state = structs.replace(state, stalled_seconds=min(state.stalled_seconds, idle_seconds))
            state = self._activity.update(state, 0, self.progress.read_activity(), self._first.last_output_at, now)
        # The short timeouts for instrumented ranks assume that all of them work in every step.
        state = structs.replace(state, instrumented=False, printing=False)
        return tuple(structs.replace(state, rank=other.rank, exit_code=other.exit_code) for other in states)

    def describe_processes(self) -> list[RankInfo]:
        """Return the command's output and the processes whose stacks best explain a stall."""
        self._activity.begin_inspection(time.monotonic())
        first = self._first
        roles = list(RayRole)

        def order(pid: int) -> tuple[bool, bool, int, int]:
            stat = procfs.read_stat(pid)
            process = self._running[pid]
            is_stopped = stat is not None and stat.state in "Tt"
            return not is_stopped, not process.group, roles.index(process.role), process.rank

        lines = tuple(first.lines or self._command.lines)
        command = RankInfo(
            rank=first.rank, pid=None, exit_code=first.exit_code, collectives_file=Path(), progress={}, lines=lines
        )
        inspected = [
            RankInfo(
                rank=first.rank,
                pid=pid,
                exit_code=None,
                collectives_file=ray_cluster.get_collectives_file(self._directory, pid),
                progress=describe_progress(self.progress.readers.get(pid)),
                lines=(),
                process=_name_process(pid, self._running[pid]),
                group=self._running[pid].group,
            )
            for pid in sorted(self._running, key=order)[:MAX_INSPECTED_PROCESSES]
        ]
        return [command, *inspected]
