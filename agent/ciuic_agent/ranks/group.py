"""The group of ranks that this pod runs in the current attempt.

`RankGroup` is the one interface to the ranks for the rest of the agent. It starts them, warm or cold, reaps them, and
reads their progress and failures for the reports. How processes are started and watched depends on the job, so each
start selects a subclass of `RankProcesses`. `parents.py` decides what stays alive between attempts.
"""

import asyncio
import logging
import math
import os
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc import fault_injection, messages
from ciuic.ipc.attempt_directory import Fact
from ciuic.ipc.processes import ProcessRecord, read_used_gpus, read_workers
from ciuic.ipc.progress import Activity, Progress, ProgressReader
from ciuic.protocol.records import Rollback
from ciuic.system import cgroup_memory, procfs
from ciuic_agent.host import get_host
from ciuic_agent.ranks import ray_cluster
from ciuic_agent.ranks.activity import ActivityTracker
from ciuic_agent.ranks.cleanup import SharedMemoryCleaner
from ciuic_agent.ranks.exit_cause import recognize_megatron_exit
from ciuic_agent.ranks.hidden_failures import PerRankProcesses, ProgramExits
from ciuic_agent.ranks.launch import WARM_UP_ATTEMPT, Launcher, RankSpec
from ciuic_agent.ranks.log_watch import LogWatcher
from ciuic_agent.ranks.loss_lines import LossTracker
from ciuic_agent.ranks.parents import OTHER_SIZE_OBSTACLE, CommandParents, ForkedRanks, Standby
from ciuic_agent.ranks.per_node import LauncherProcesses, WorkerDiscovery
from ciuic_agent.ranks.processes import RankProcess, RankProcesses, Survivors, start_rank
from ciuic_agent.ranks.ray_cluster import RayCluster
from ciuic_agent.ranks.reporting import (
    MetricsTracker,
    RankInfo,
    StartupState,
    add_group_timeout,
    add_step_origin,
    describe_progress,
    find_first_failure,
    find_startup_state,
    has_stepped,
    read_rank_states,
    summarize_phase_times,
)
from ciuic_agent.rdma.transport import TransportDetector, has_open_device
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.limits import MAX_RANKS
from ciuic_api.wire.messages import (
    AgentFailure,
    Directive,
    ForkPoint,
    GpuUsage,
    Launch,
    LoggedLoss,
    Metrics,
    PhaseTime,
    PodWarning,
    RankState,
)
from ciuic_store.parts import FILE_TIME_LAG_SECONDS
from ciuic_store.volume_watch import watch_volume

logger = logging.getLogger(__name__)

COMMAND_LOCATION = "the job's command"
"""Names the files that are read to start the ranks, if their volume blocks."""
Start = Callable[[], None]
"""A function that starts processes, and may block."""


class RankGroup:
    """Starts this pod's ranks and tracks their progress, warnings and failures."""

    failure_log_level = logging.WARNING

    def __init__(
        self,
        config: AgentConfig,
        launcher: Launcher,
        survivors: Survivors,
        standby: Standby | None,
        wake: Callable[[], None],
    ) -> None:
        """Create an empty group of ranks. `wake` is called from any thread when a log rule matches or a rank ends."""
        self._launcher = launcher
        self._wake = wake
        self._host = get_host(config)
        self._attempt = 0
        self._attempt_dir = launcher.get_attempt_dir(0)
        self._survivors = survivors
        self._standby = standby
        self._shared_memory = SharedMemoryCleaner(config, launcher.memory_dir)
        self.parents: CommandParents | None = None
        if config.command and config.prefork and config.startup_hook and self._host.owns_command:
            self.parents = CommandParents(launcher, config, survivors, wake)
        self._kept: RankProcesses | None = None
        """The command of an earlier attempt, if its parents have been kept, or that of a warm-up."""
        self._discovery: WorkerDiscovery | None = None
        self._resizable: tuple[Directive, Sequence[RankSpec]] | None = None
        """The start of a single pod, until the number of its workers is known."""
        self.launch: Launch | None = None
        self.ray: RayCluster | None = None
        """This is also `processes` while Ray does the pod's work."""
        self._own_readers: dict[int, ProgressReader] = {}
        self._readers: dict[int, ProgressReader] = {}
        self._activity: dict[int, ActivityTracker] = {}
        """The activity of each rank. It is empty if the ranks announce all of their work as phases."""
        self._command_activity = ActivityTracker()
        self._metrics_tracker = MetricsTracker(0)
        self._startup_state = StartupState.LOADING
        self._memory_at_start = cgroup_memory.MemoryStats()
        """The cgroup memory counters from when the ranks started, used to detect later OOM kills."""
        self.log = LogWatcher(time.monotonic, wake)
        self._has_managed_loop = config.capabilities.has_managed_loop
        self._losses = LossTracker(time.monotonic, self._read_step)
        self.transport = TransportDetector(_uses_rdma_device)
        self.warnings: dict[str, PodWarning] = {}
        """The latest warning from the ranks for each reason."""
        self.rollback: Rollback | None = None
        self.settings: str | None = None
        self.processes = RankProcesses(survivors=self._survivors)
        self._thread = ThreadPoolExecutor(1, "start")
        """Processes are started in a thread, because their programs may be on a volume and a fork waits for a reply."""
        self.is_starting = False
        """Whether that thread is starting ranks. They count as alive meanwhile, so the attempt cannot end without
        them."""

    @property
    def _ranks(self) -> list[RankProcess]:
        return list(self.processes.members.values())

    # --- Between attempts ---

    def begin_attempt(self) -> None:
        """Reset the rank state for a new attempt. All processes of the previous attempt must have exited."""
        if self.processes.members:
            self._kept = self.processes
        if self.parents is not None:
            self.parents.begin_attempt()
        self.processes = RankProcesses(survivors=self._survivors)
        self._readers = {}
        self._activity = {}
        self._discovery = self.launch = self.ray = None
        self.warnings = {}
        self.rollback = None
        self.transport = TransportDetector(_uses_rdma_device)
        self._losses = LossTracker(time.monotonic, self._read_step)
        self.log.begin_attempt()

    def clean_shared_memory(self) -> None:
        """Remove what the last attempt has left in /dev/shm. A warm start does not repeat what preceded the workers."""
        keep_before = 0.0
        if self._survivors.parents or self._survivors.is_warming_up:
            starts = (record.program.started_at for record in read_workers(self._attempt_dir).values())
            keep_before = min(starts, default=math.inf) + time.time() - time.monotonic() - FILE_TIME_LAG_SECONDS
        self._shared_memory.clean_after_attempt(keep_before)

    def keep_parents(self) -> None:
        """Spare the parents of a custom command when its ranks are killed, if they allow a warm restart."""
        if self.parents is not None and not self.is_starting:
            self.parents.keep(self._ranks, has_stepped=self._has_stepped())

    def _has_stepped(self) -> bool:
        records = filter(None, (reader.read() for reader in self._own_readers.values()))
        return any(has_stepped(record, self._metrics_tracker.restored_step) for record in records)

    def terminate(self) -> None:
        """Ask the ranks to stop. A command whose parents are kept does not notice it."""
        if self.parents is not None and self._survivors.parents:
            self.parents.terminate_workers(self._ranks)
            return
        self.processes.terminate()

    async def check_parents(self) -> None:
        """Start the built-in trainer's parent if it has died, or give up a command whose code or inputs have
        changed."""

        def check() -> str | None:
            with watch_volume(COMMAND_LOCATION):
                if self._standby is not None:
                    self._standby.start()
                if self.parents is not None:
                    return self.parents.verify()
                return None

        change = await asyncio.get_running_loop().run_in_executor(self._thread, check)
        if change is not None and self.parents is not None:
            self.parents.release(change)

    def is_importing(self, now: float) -> bool:
        source = self.parents or self._standby
        return source is not None and source.is_importing(now)

    def describe_fork_point(self) -> ForkPoint | None:
        """Return whether the next start can be warm, or None if that is unknown or the job does not fork its ranks."""
        if self.parents is not None:
            return self.parents.describe(self._ranks, has_stepped=self._has_stepped())
        if self._standby is not None:
            return ForkPoint(obstacle=self._standby.obstacle)
        return None

    # --- Starting ---

    async def warm_up(self, parents: CommandParents, directive: Directive) -> None:
        """Start the command in advance, after `parents.begin_warm_up`. A failure only becomes an obstacle."""
        logger.info("starting the command in advance, up to its fork points")
        try:
            specs = parents.prepare_warm_up(directive)
            directory = self._launcher.get_attempt_dir(WARM_UP_ATTEMPT)
            self._kept, start = self._create_processes(directive, specs, directory)
            await asyncio.get_running_loop().run_in_executor(self._thread, _run_watched, start)
        except (OSError, RuntimeError) as error:
            parents.release(f"The command could not be started in advance: {error}.")
        if self._kept is not None:
            parents.watch_warm_up(self._kept)

    def start(self, directive: Directive) -> Coroutine[None, None, None]:
        """Create the local ranks, and return the work that starts their processes, which the caller must run.

        A warm start forks new workers from the parents that a custom command has kept, and a cold start runs the
        command again. The operator chooses for all pods. The built-in trainer takes the second path, but forks from its
        standby parent.

        Raises OSError if their files are unwritable. The work raises OSError, or RuntimeError if it cannot create a
        thread.
        """
        specs = self._launcher.prepare_ranks(directive)
        self._begin_observing(directive, specs)
        if self.parents is not None and directive.is_warm:
            start = self._prepare_warm_start(self.parents, directive, specs)
            placeholders = {}
        else:
            start = self._prepare_cold_start(directive, specs)
            placeholders = dict(self.processes.members)

        def attach_caches_and_start() -> None:
            self._launcher.caches.attach(directive.slot)
            start()

        self.is_starting = True
        return self._start_in_thread(attach_caches_and_start, placeholders)

    def _begin_observing(self, directive: Directive, specs: Sequence[RankSpec]) -> None:
        self._attempt = directive.attempt
        self._attempt_dir = self._launcher.get_attempt_dir(directive.attempt)
        self._resizable = (directive, specs) if self._launcher.nodes == 1 else None
        if not self._has_managed_loop:
            self._activity = {rank.number: ActivityTracker() for rank in specs}
        self._memory_at_start = cgroup_memory.read_memory_stats()
        self._metrics_tracker = MetricsTracker(directive.restore.checkpoint.step if directive.restore else 0)
        self._startup_state = StartupState.LOADING
        self.log.begin_attempt()
        self._readers = self._own_readers = {rank.number: ProgressReader(rank.progress_file) for rank in specs}
        if directive.keeps_mode:
            Fact.KEEPS_MODE.record(self._attempt_dir)
        if self._launcher.command:
            self._discovery = WorkerDiscovery(
                self._attempt_dir, directive.per_node, self._launcher.nodes, time.monotonic()
            )

    def _prepare_cold_start(self, directive: Directive, specs: Sequence[RankSpec]) -> Start:
        """Prepare new processes. Each rank has a placeholder without a PID until its process exists."""
        if self.parents is not None:
            self.parents.prepare_cold_start(directive, specs)
        self.processes, start = self._create_processes(directive, specs, self._attempt_dir)
        self.processes.members = {rank.number: RankProcess(rank=rank.number, pid=None) for rank in specs}

        def clean_and_start() -> None:
            self._shared_memory.clean_before_cold_start()
            start()

        return clean_and_start

    def _prepare_warm_start(self, parents: CommandParents, directive: Directive, specs: Sequence[RankSpec]) -> Start:
        """Take over the command that was kept or has warmed up."""
        try:
            parents.prepare_warm_start(directive)
        except OSError:
            parents.release("The warm start has failed.")
            raise
        assert self._kept is not None and self._discovery is not None
        self.processes = self._kept
        self.processes.continue_with([rank.number for rank in specs])
        exits = ProgramExits(self._discovery.attempt_dir, len(specs))
        if isinstance(self.processes, LauncherProcesses):
            self.processes.observe_attempt(self._discovery, exits)
        elif isinstance(self.processes, PerRankProcesses):
            self.processes.observe_attempt(exits)
        return partial(parents.fork_workers, specs)

    def _create_processes(
        self, directive: Directive, specs: Sequence[RankSpec], directory: Path
    ) -> tuple[RankProcesses, Start]:
        """Return the kind of `RankProcesses` that fits the job, and the function that starts them."""
        if self._kept is not None:
            self._kept.close_pipes()
        exits = ProgramExits(directory, len(specs))
        if self._launcher.command and directive.per_node:
            return self._create_launcher(directive, specs, directory, exits)
        processes: RankProcesses
        if self._launcher.command:
            processes = PerRankProcesses(exits, self._survivors)
        elif self._standby is not None:
            processes = ForkedRanks(self._survivors, directory, self._wake)
        else:
            processes = RankProcesses(survivors=self._survivors)
        listener_fd = self._launcher.get_listener_fd(directive.rendezvous)
        return processes, partial(self._start_each, processes, specs, directory, listener_fd)

    def _create_launcher(
        self, directive: Directive, specs: Sequence[RankSpec], directory: Path, exits: ProgramExits
    ) -> tuple[RankProcesses, Start]:
        """Return the processes and the start of a command that runs once per pod, such as `torchrun`."""
        discovery = self._discovery or WorkerDiscovery(directory, True, self._launcher.nodes, time.monotonic())
        processes = self._create_command(discovery, exits)
        spec = self._launcher.build_node_spec(specs[0])
        if directive.starts_ray:
            spec = ray_cluster.build_node_spec(spec, directive, self._launcher.address, directory)
        return processes, partial(processes.start_launcher, spec, [rank.number for rank in specs], self._match_line)

    def _create_command(self, discovery: WorkerDiscovery, exits: ProgramExits) -> LauncherProcesses:
        return LauncherProcesses(discovery, exits, self._survivors, self._wake)

    def _start_each(
        self, processes: RankProcesses, specs: Sequence[RankSpec], directory: Path, listener_fd: int | None
    ) -> None:
        """Start one process for each rank. It is forked from the trainer's standby parent if that is ready."""
        for rank in specs:
            fork = partial(self._standby.fork, rank, directory) if self._standby is not None else None
            inherited_fd = listener_fd if rank.number == 0 else None
            process = start_rank(
                rank.number,
                rank.command,
                rank.environ,
                self._match_line,
                self._wake,
                fork=fork,
                listener_fd=inherited_fd,
            )
            processes.members[rank.number] = process
            fault_injection.write_pid_file(rank.environ, process.pid)

    async def _start_in_thread(self, start: Start, placeholders: dict[int, RankProcess]) -> None:
        try:
            await asyncio.get_running_loop().run_in_executor(self._thread, _run_watched, start)
        finally:
            members = self.processes.members
            self.processes.members = {
                number: rank for number, rank in members.items() if rank is not placeholders.get(number)
            }
            self.is_starting = False
            self._launcher.close_listener()

    # --- Observing ---

    def _match_line(self, rank: int, line: str, is_complete: bool) -> None:
        self.log.match_line(rank, line, is_complete)
        self.transport.match_line(line)
        if is_complete and not self._has_managed_loop and 0 in self._own_readers:
            self._losses.match_line(rank, line)

    def _read_progress(self, rank: int) -> Progress | None:
        reader = self._readers.get(rank)
        return None if reader is None else reader.read()

    def _read_step(self) -> int | None:
        progress = self._read_progress(0)
        if progress is None or not has_stepped(progress, self._metrics_tracker.restored_step):
            return None
        return progress.step

    def list_logged_losses(self, metrics: Metrics | None) -> tuple[LoggedLoss, ...]:
        """Return the losses that have their own step: the script's or a log rule's, or else those found in the log."""
        if metrics is not None and metrics.loss is not None:
            return self._metrics_tracker.list_earlier_loss(metrics)
        return self._losses.list_losses()

    def reap(self, now: float, directive: Directive | None) -> list[RankProcess]:
        """Return the ranks that have just exited. The main loop calls this in each pass, and an exit wakes that loop.

        `launch` is updated afterward, so that no exit is reported without it.
        """
        if self.is_starting:
            return []  # The exit status of a child whose PID is not known yet would be lost.
        self._detect_ray()
        if self.ray is not None and directive is not None and directive.attempt == self._attempt:
            self.ray.has_driver_succeeded |= directive.has_driver_succeeded
        if self.parents is not None and self.ray is None:
            self.parents.detect_failures(self._ranks, now)
        exited = self.processes.reap(now)
        if self._discovery is not None and self.ray is None:
            self.launch = self._discovery.describe_launch(now, has_succeeded=self._has_succeeded())
            if self.launch is not None and self.launch.world_size and not self.launch.needs_pods:
                self._follow_world_size(self.launch.world_size)
        return exited

    def _follow_world_size(self, count: int) -> None:
        """Give a single pod one rank for each worker that its command has started. The workers wait for that."""
        if self._resizable is None or not isinstance(self.processes, LauncherProcesses):
            return
        (directive, specs) = self._resizable
        self._resizable = None
        if count == len(specs) or not 0 < count <= MAX_RANKS or not self.processes.count_alive():
            return
        if self.parents is not None:
            self.parents.release(OTHER_SIZE_OBSTACLE)
        try:
            specs = self._launcher.resize_ranks(directive, specs, count)
            self.processes.resize(count, self._match_line)
            self._activity = {rank.number: ActivityTracker() for rank in specs}
            self._readers = self._own_readers = {rank.number: ProgressReader(rank.progress_file) for rank in specs}
            self._launcher.publish_ranks(self._attempt, specs)
        except (OSError, RuntimeError) as error:
            logger.warning("not all of the command's %s workers can be observed: %s", count, error)

    def _detect_ray(self) -> None:
        """Let Ray take the ranks over once it has a node in this pod, and take them back if real ranks start."""
        processes = self.processes
        directory = self._attempt_dir
        if not processes.count_alive():
            return
        if isinstance(processes, LauncherProcesses) and ray_cluster.has_ray_node(directory):
            self.processes = self.ray = RayCluster(processes, directory, 0 in processes.members, self._wake)
            self._readers = dict.fromkeys(self._own_readers, self.ray.progress)
            self.launch = None
        elif isinstance(processes, RayCluster) and not ray_cluster.has_ray_node(directory):
            self.processes = processes.launched
            self.ray = None
            self._readers = self._own_readers

    def is_hook_missing(self) -> bool:
        return self._discovery is not None and self._discovery.is_hook_missing

    def _has_succeeded(self) -> bool:
        return not self.processes.count_alive() and set(self.get_exit_codes()) == {0}

    def handle_message(self, message: messages.RankWarning | messages.RollbackRequested) -> None:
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
        progress = self._read_progress(message.rank)
        step = 0 if progress is None else progress.step
        self.warnings[message.reason] = PodWarning(reason=message.reason, message=message.message, step=step)

    def read_states(self, now: float) -> tuple[RankState, ...]:
        states = read_rank_states(self.processes.members, self._readers, now)
        if self.ray is not None:
            return self.ray.observe(states, now)
        if not self._activity:
            return states
        running = self._read_running_workers()
        return tuple(self._observe_script(state, running.get(state.rank), now) for state in states)

    def read_used_gpus(self) -> list[str]:
        """Return the GPUs that the workers have reported, in the order of their ranks. Any thread may call this."""
        return read_used_gpus(self._attempt_dir)

    def _read_running_workers(self) -> dict[int, ProcessRecord]:
        """Return the running processes that the startup hook has registered, keyed by global rank."""
        registered = read_workers(self._attempt_dir)
        first_rank = min(self._readers, default=0)
        return {first_rank + index: worker for index, worker in registered.items() if procfs.is_running(worker.pid)}

    def _observe_script(self, state: RankState, worker: ProcessRecord | None, now: float) -> RankState:
        rank = self.processes.members[state.rank]
        reader = self._readers[state.rank]
        state = add_step_origin(state, reader.read())
        # Until a worker starts, the pod's command does the work, such as downloading a model.
        pid = rank.running_pid or (rank.launcher or rank).running_pid
        if pid is None or rank.exit_code is not None:
            return state
        if worker is not None:
            state = add_group_timeout(replace(state, main_thread_ended=worker.has_ended), worker.group_timeout_seconds)
        return self._activity[state.rank].update(state, pid, reader.read_activity(), rank.last_output_at, now)

    def measure_command_idle_seconds(self, now: float) -> float | None:
        """Return how long the command has been inactive, or None unless it has outlived its successful workers."""
        if set(self.get_exit_codes()) != {0}:
            return None
        last = max(self._ranks, key=lambda rank: rank.exited_at or now)
        if last.launcher is None or last.launcher.running_pid is None:
            return None
        pid = last.launcher.running_pid
        active_at = max(last.last_output_at, last.exited_at or now)
        state = RankState(rank=last.rank, no_output_seconds=max(0.0, now - active_at))
        return self._command_activity.update(state, pid, Activity(), active_at, now).no_output_seconds

    def read_startup_state(self) -> StartupState:
        """Return the furthest startup state that all local ranks have reached.

        Loading later batches does not reset it.
        """
        if self._startup_state is not StartupState.TRAINING:
            self._startup_state = max(
                self._startup_state, find_startup_state(self._readers.values(), self._metrics_tracker.restored_step)
            )
        return self._startup_state

    def get_exit_codes(self) -> tuple[int | None, ...]:
        return tuple(rank.exit_code for rank in self._ranks)

    def read_phase_times(self) -> tuple[PhaseTime, ...]:
        return summarize_phase_times(reader.read_phase_durations() for reader in self._readers.values())

    def read_metrics(self, now: float) -> Metrics | None:
        """Return the training metrics of rank 0, or None if it runs in another pod or has none yet."""
        reader = self._readers.get(0) if self.ray is None else self.ray.progress  # Ray may train in any pod.
        if reader is None:
            return None
        return self._metrics_tracker.update(reader.read(), reader.read_values(), self.log.get_captures(), now)

    def is_aborting(self, now: float) -> bool:
        return any(rank.is_aborting(now) for rank in self._ranks)

    def find_failure(self, now: float, idle_gpus: Sequence[GpuUsage]) -> AgentFailure | None:
        """Describe the first failed rank, if any. `idle_gpus` is the usage of the GPUs before the ranks started."""
        if all(code in (None, 0) for code in self.get_exit_codes()) and not self.is_aborting(now):
            return None
        oom_kill = cgroup_memory.detect_oom_kill(self._memory_at_start, cgroup_memory.read_memory_stats())
        if not self._host.is_oom_victim(self.get_exit_codes()):
            oom_kill = None
        ranks = self._ranks
        failure = find_first_failure(ranks, now, oom_kill, idle_gpus)
        if failure is None or not Fact.MEGATRON.read(self._attempt_dir):
            return failure
        signature = recognize_megatron_exit(failure.exit_code, [line for rank in ranks for line in list(rank.lines)])
        if signature is None:
            return failure
        # The last line of such a rank is unrelated to its exit.
        return replace(failure, signature=signature.name, cause="")

    def describe_ranks(self) -> list[RankInfo]:
        """Return the current state of each local rank for diagnostics."""
        if self.ray is not None:
            return self.ray.describe_processes()
        for tracker in self._activity.values():
            tracker.begin_inspection(time.monotonic())
        running = self._read_running_workers()
        return [
            RankInfo(
                rank=rank.rank,
                pid=rank.running_pid,
                worker_pid=running[rank.rank].pid if rank.rank in running else 0,
                exit_code=rank.exit_code,
                collectives_file=self._launcher.get_collectives_file(self._attempt, rank.rank),
                progress=describe_progress(self._readers[rank.rank]),
                lines=tuple(rank.lines),
            )
            for rank in self._ranks
        ]


def _run_watched(start: Start) -> None:
    with watch_volume(COMMAND_LOCATION):
        start()


def _uses_rdma_device() -> bool | None:
    return has_open_device(procfs.list_descendants(os.getpid()))
