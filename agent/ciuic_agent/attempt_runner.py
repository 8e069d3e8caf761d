"""The I/O side of the supervisor: it observes the current attempt and executes the supervisor's effects.

In each pass, the main loop calls `observe`, gives the facts to `supervisor.step`, and calls `execute` for each effect.
The sections of `AttemptRunner` follow a restart: the failure is explained, the old ranks are killed, the new attempt is
adopted, and its ranks are started. Work that can block continues in a task, which wakes the main loop when it is done.
"""

import asyncio
import logging
import signal
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ciuic.ipc import messages
from ciuic.protocol.records import CheckpointId
from ciuic_agent import supervisor
from ciuic_agent.bootstrap import AgentSetup
from ciuic_agent.checkpoint_coordinator import CheckpointCoordinator
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.diagnostics.recorder import DiagnosticsRecorder
from ciuic_agent.health.gpu import GpuMonitor
from ciuic_agent.health.gpu_selection import GuestGpus
from ciuic_agent.host import get_host
from ciuic_agent.interpreter import activate_packages
from ciuic_agent.log_upload import LogUploader
from ciuic_agent.peers.missing_files import MissingFiles
from ciuic_agent.pod_state import AttemptMarker, PodState
from ciuic_agent.preflight.gpus import is_device_error
from ciuic_agent.preflight.runner import PreflightRunner
from ciuic_agent.ranks import cleanup
from ciuic_agent.ranks.entry_script import hash_entry_script
from ciuic_agent.ranks.group import RankGroup
from ciuic_agent.ranks.local_command import LocalRanks
from ciuic_agent.supervisor import Effect, Facts
from ciuic_agent.threads import Wakeup, run_in_thread
from ciuic_api.aio.tasks import spawn
from ciuic_api.wire.messages import (
    AGENT_RESTARTED,
    RANKS_REMAIN,
    AgentFailure,
    AgentState,
    Directive,
    EntryScript,
    GpuFault,
)

if TYPE_CHECKING:
    from ciuic_agent.project.preparation import Project

logger = logging.getLogger(__name__)


def _is_code_of_kill(code: int | None) -> bool:
    """A shell reports signal N as 128 + N. Handlers of SIGTERM and SIGINT exit with the same codes on purpose."""
    return code is None or code < 0 or code - 128 in (signal.SIGABRT, signal.SIGBUS, signal.SIGKILL, signal.SIGSEGV)


class AttemptRunner:
    """Prepares this pod for each attempt, starts and stops its ranks, and records why they failed."""

    def __init__(
        self,
        setup: AgentSetup,
        pod: PodState,
        checkpoints: CheckpointCoordinator,
        *,
        marker: AttemptMarker,
        wakeup: Wakeup,
    ) -> None:
        config = pod.config
        launcher = pod.launcher
        threads = ThreadPoolExecutor(max_workers=4, thread_name_prefix="agent")
        self._pod = pod
        self._checkpoints = checkpoints
        self._marker = marker
        self._wakeup = wakeup
        self._start_failure: AgentFailure | None = None
        self.rendezvous: str | None = None
        """The `host:port` that the attempt uses for its rendezvous if this pod is slot 0."""
        self._host = host = get_host(config)
        if config.command and not host.owns_command:
            self.ranks: RankGroup = LocalRanks(config, launcher, setup.survivors, wakeup.set_threadsafe)
        else:
            self.ranks = RankGroup(config, launcher, setup.survivors, setup.standby, wakeup.set_threadsafe)
        self._adoption_thread = ThreadPoolExecutor(1, "adoption")
        """A blocked volume can hold this thread forever, so nothing else depends on it."""
        self._eviction_thread = ThreadPoolExecutor(1, "cache eviction")
        self._adoption: asyncio.Task[None] | None = None
        self._warm_up: asyncio.Task[None] | None = None
        self.verified_checkpoints: tuple[CheckpointId, ...] | None = None
        """The local checkpoints that the attempt can restore, or None until they have been verified."""
        self.project: Project | None = None
        has_inputs = config.code_digest or config.datasets
        if has_inputs and checkpoints.store is not None:
            from ciuic_agent.project import preparation  # Its imports would delay the start of every job.

            environ = launcher.filter_environ()
            self.project = preparation.Project(
                config, environ, checkpoints.store, checkpoints.inputs, wakeup.set_threadsafe
            )
        self._missing_files = MissingFiles(Path(config.working_directory or Path.cwd()), self._ask_first_pod)
        self.entry_script: EntryScript | None = None
        self.preflight = PreflightRunner(
            config,
            activate_packages(config, setup.environ),
            launcher,
            boot=pod.boot_id,
            threads=threads,
            on_change=wakeup.set,
        )
        find_gpus = None if host.owns_gpus else GuestGpus(config, setup.environ, self.ranks.read_used_gpus).find
        self.gpus = GpuMonitor(wakeup.set_threadsafe, find_gpus)
        self.diagnostics = DiagnosticsRecorder(checkpoints.store, threads, wakeup.set, self.gpus.get_diagnostics)
        self._log_uploader: LogUploader | None = None
        if checkpoints.store is not None and launcher.trackers:
            self._log_uploader = LogUploader(checkpoints.store, launcher.log_dir)
            self._log_uploader.start()

    def observe(self) -> Facts:
        """Bring the parents and the checkpoint workers up to date, and return the facts for the supervisor's next
        step."""
        pod = self._pod
        checkpoints = self._checkpoints
        processes = self.ranks.processes
        is_released = self._select_survivors()
        self._begin_warm_up()
        is_adopting = self._adoption is not None and self.verified_checkpoints is None
        is_launching = self._warm_up is not None and not self._warm_up.done()
        self._announce_exits()
        checkpoints.requests.poll()
        facts = Facts(
            stop_save=checkpoints.requests.get_stop_save(),
            ranks_alive=processes.count_alive(),
            leftovers=len(processes.list_leftovers()) if pod.is_stopping else 0,  # This reads all of /proc.
            adopting=is_adopting or is_launching or not is_released,
            restored=checkpoints.restorer.restored,
            prepared=checkpoints.is_prepared(),
            restore_failed=checkpoints.restorer.checkpoint_failure is not None or self.setup_failure is not None,
            uploads_done=self.flush_artifacts() and checkpoints.are_uploads_done(),
            must_restart=pod.directive is not None and pod.directive.restart_boot == pod.boot_id,
            is_replaced=pod.is_replaced,
            checking=not self.preflight.has_checked,
            importing=self.ranks.is_importing(time.monotonic()),
        )
        if not pod.is_terminating:
            return facts
        return replace(
            facts,
            idle_seconds=checkpoints.poll_idle_seconds(time.monotonic()),
            upload_seconds=checkpoints.get_upload_state().duration_seconds,
            unsaved=checkpoints.has_unsaved_checkpoint(),
        )

    def execute(self, effect: Effect) -> None:
        """Execute one effect of the supervisor. The caller must handle `Exit`."""
        match effect:
            case supervisor.Kill():
                self._checkpoints.handle_rank_failed()  # This comes first, since a kill closes unfinished files.
                self.ranks.processes.kill()
            case supervisor.RequestSave():
                self._checkpoints.requests.request_stop()
            case supervisor.Terminate():
                self.ranks.terminate()
                self._checkpoints.requests.release()
            case supervisor.Adopt():
                self._begin_attempt()
            case supervisor.Restore(directive):
                self._checkpoints.switch_lineage(directive)
                self._checkpoints.start_restore(directive)
            case supervisor.Start(directive):
                self._checkpoints.switch_lineage(directive)
                self._start_ranks(directive)

    def handle_rank_message(self, message: messages.RankMessage) -> None:
        """Route a message from a rank to the component that it concerns."""
        match message:
            case messages.CheckpointWritten():
                self._checkpoints.handle_checkpoint_written()
            case messages.RequestMade():
                self._checkpoints.handle_request()
            case messages.SettingsResolved():
                self.ranks.settings = message.summary
            case messages.ProfileWritten():
                directory = self._pod.launcher.get_attempt_dir(self._pod.local.attempt)
                self.diagnostics.upload_profile(directory / Path(message.name).name)
            case messages.RestoreFailed():
                self._checkpoints.restorer.record_failure(message.failure)
                self._wakeup.set()
            case _:
                self.ranks.handle_message(message)
                self._wakeup.set()

    # --- Explaining a failure ---

    def _announce_exits(self) -> None:
        """Tell the checkpoint source when a rank has failed, and how the attempt has ended once no rank is left."""
        processes = self.ranks.processes
        is_stopping = self._pod.is_stopping
        reaped_codes = {rank.reaped_code for rank in processes.members.values()}
        exit_codes = set(self.ranks.get_exit_codes())  # A code is unknown until the rank's last output has been read.
        if processes.has_failed_rank or not is_stopping:
            self._checkpoints.handle_rank_failed(processes.has_failed_rank)
        if processes.count_alive() or (None in exit_codes and not is_stopping):
            return
        ending = Ending.FAILED
        if any(map(_is_code_of_kill, reaped_codes)):
            ending = Ending.KILLED
        elif is_stopping:
            ending = Ending.STOPPED
        elif exit_codes == {0}:
            ending = Ending.SUCCEEDED
        self._checkpoints.handle_ranks_exited(ending)

    def collect_diagnostics(self) -> None:
        """Start collecting diagnostics if the operator has requested them or a rank has failed."""
        directive = self._pod.directive
        attempt = self._pod.local.attempt
        has_ranks = self.ranks.processes.members and not self.ranks.is_starting
        if directive is None or directive.attempt != attempt or not has_ranks:
            return
        if directive.diagnostics_request_id:
            self.diagnostics.record_stall(
                attempt, directive.diagnostics_request_id, directive.slot, self.ranks.describe_ranks
            )
        if directive.finish or directive.stop:
            return  # the ranks are killed on purpose, which must not hide the diagnostics of an earlier stall
        if self.find_failure(time.monotonic()) is not None:
            self.diagnostics.record_failure(attempt, directive.slot, self.ranks.describe_ranks)

    def flush_artifacts(self) -> bool:
        """Trigger the final log upload once the ranks have exited, without blocking.

        Returns whether all uploads of logs, profiles and diagnostics have ended, successfully or not.
        """
        logs_done = self._log_uploader is None or self._log_uploader.poll_flush(
            writing=self.ranks.processes.count_alive() > 0
        )
        return logs_done and self.diagnostics.is_done()

    @property
    def setup_failure(self) -> AgentFailure | None:
        """The local problem, if any, that prevented this pod from restoring or from starting its ranks."""
        return self._checkpoints.restorer.pod_failure or self._start_failure

    @property
    def gpu_faults(self) -> tuple[GpuFault, ...]:
        """The errors from the driver and, until the ranks have started, from the GPU probe."""
        has_started = self._pod.local.started_attempt >= self._pod.local.attempt
        if has_started:
            return self.gpus.faults
        return (*self.gpus.faults, *self.preflight.gpu_faults)

    def find_failure(self, now: float) -> AgentFailure | None:
        """Return why the current attempt has failed in this pod, or None. `now` is in monotonic seconds.

        Every report carries the result. The agent restarts nothing by itself: it waits for the operator's next
        directive.
        """
        pod = self._pod
        if pod.interrupted_attempt and pod.interrupted_attempt == pod.local.attempt:
            return AgentFailure(reason=AGENT_RESTARTED, message="the agent restarted; it may have run out of memory")
        if pod.local.ranks_remain:
            pids = self.ranks.processes.list_pids()
            return AgentFailure(reason=RANKS_REMAIN, message=f"processes {pids[:20]} did not exit after SIGKILL")
        if self.setup_failure is not None:
            return self.setup_failure
        rank_failure = self.ranks.find_failure(now, self.gpus.idle_usage)
        return self._missing_files.explain(rank_failure)

    async def investigate_failure(self) -> None:
        """Collect the evidence from other pods that the report of a failure should have."""
        await self._missing_files.investigate(self.find_failure(time.monotonic()))

    async def _ask_first_pod(self, path: str) -> bool:
        directive = self._pod.directive
        if directive is None or directive.slot == 0:
            return False
        return await self._checkpoints.peers.ask_first_pod(directive.slot, path)

    # --- Ending the old attempt ---

    def _select_survivors(self) -> bool:
        """Keep or give up the parents of a custom command, which decides what a `Kill` spares.

        Returns False until those that were given up have exited.
        """
        parents = self.ranks.parents
        directive = self._pod.directive
        local = self._pod.local
        if parents is None or directive is None:
            return True
        is_waiting = local.started_attempt < local.attempt == directive.attempt
        if self._pod.is_terminating or directive.finish:
            parents.release("The pod is stopping.")
        elif is_waiting and directive.run and not directive.is_warm:
            parents.release("The job restarts cold.")
        elif is_waiting and parents.has_other_hash_seed(directive):
            parents.release("The command was started with the PYTHONHASHSEED of another run.")
        elif directive.stop and not directive.keeps_warm and not is_waiting:
            parents.release("The command was stopped.")
        elif is_waiting or directive.stop or directive.attempt > local.attempt:
            self.ranks.keep_parents()
        return parents.poll_released(time.monotonic())

    # --- Adopting the new attempt ---

    def _begin_attempt(self) -> None:
        """Execute `Adopt`, once all old ranks have exited: reset the pod, and start the adoption and the preflight
        checks."""
        pod = self._pod
        attempt = self._pod.local.attempt
        directive = self._pod.directive
        assert directive is not None
        failure = self.find_failure(time.monotonic())
        after_device_error = is_device_error(failure.signature if failure is not None else "", self.gpus.faults)
        self._forget_previous_attempt()
        self.rendezvous = pod.launcher.open_rendezvous()

        def is_waiting() -> bool:
            return pod.local.attempt == attempt and pod.local.state is AgentState.QUIESCED

        def begin_checks() -> None:
            self.preflight.begin_attempt(directive.preflight_mode, is_waiting, after_device_error=after_device_error)

        if self.project is not None and self.project.has_pending_installation:
            # The checks must see the packages that the ranks will use.
            self._adoption = spawn(self._adopt(directive, begin_checks), name="adoption")
        else:
            self._adoption = spawn(self._adopt(directive), name="adoption")
            begin_checks()

    def _forget_previous_attempt(self) -> None:
        self.ranks.begin_attempt()
        self.gpus.begin_attempt()
        self._missing_files.begin_attempt()
        if self.project is not None:
            self.project.begin_attempt()
        self._checkpoints.begin_attempt()
        self._start_failure = self.entry_script = self.verified_checkpoints = None
        self._pod.interrupted_attempt = 0
        if self._adoption is not None:
            self._adoption.cancel()

    async def _adopt(self, directive: Directive, begin_checks: Callable[[], None] | None = None) -> None:
        """Check the kept parents, verify the local checkpoints and prepare the job's code. All of these can block.

        The next report lists the verified checkpoints. The operator selects one when it has that report from every pod.
        """
        await self.ranks.check_parents()
        verified = await run_in_thread(self._adoption_thread, partial(self._clean_and_verify, directive))
        if isinstance(verified, Exception):
            logger.error("verifying the pod's checkpoints failed with an unexpected error", exc_info=verified)
            verified = ()
        if self.project is not None:
            await self.project.prepare(has_run=directive.parent is not None)
        if begin_checks is not None:
            begin_checks()
        self.verified_checkpoints = verified
        self._begin_warm_up()  # Otherwise the first report of a new pod could make the restart cold.
        self._wakeup.set()

    def _clean_and_verify(self, directive: Directive) -> tuple[CheckpointId, ...]:
        self._pod.launcher.free_dropped_tiers()
        self.ranks.clean_shared_memory()
        return self._checkpoints.verify_local(directive)

    def _begin_warm_up(self) -> None:
        """Start the command in advance if it is due.

        That needs the job's code and packages, which the adoption prepares.
        """
        parents = self.ranks.parents
        directive = self._pod.directive
        if parents is None or directive is None or self.verified_checkpoints is None or self._pod.is_terminating:
            return
        if directive.attempt == self._pod.local.attempt and parents.should_warm_up(directive):
            parents.begin_warm_up(directive, time.monotonic())
            self._warm_up = spawn(self.ranks.warm_up(parents, directive), name="warm-up")

    # --- Starting the ranks ---

    def _start_ranks(self, directive: Directive) -> None:
        """Execute `Start`, once the checkpoint is restored. An error becomes this pod's failure in the next report."""
        try:
            # The marker comes first, so that a restarted agent never starts the same attempt twice.
            self._marker.write(directive.attempt)
            self._checkpoints.handle_ranks_starting()
            use = self._checkpoints.assess_use(time.monotonic())
            if use is not None and use.refused_start is not None:  # The script would start over, and replace its saves.
                self._record_start_failure(RuntimeError(use.refused_start.cause))
                return
            self.gpus.handle_ranks_starting()
            start = self.ranks.start(directive)
            spawn(self._finish_start(directive, start), name="start of the ranks")
        except OSError as error:
            self._record_start_failure(error)
            self._adoption_thread.submit(self._remove_old_attempts)  # They may be what has filled the disk.

    async def _finish_start(self, directive: Directive, start: Awaitable[None]) -> None:
        origin = f"from {directive.restore.checkpoint}" if directive.restore else "at step 0"
        logger.info("attempt %s: starting %s ranks %s", directive.attempt, self._pod.config.ranks_per_node, origin)
        # A slow volume must not delay the ranks, so this runs while they start.
        spawn(self._identify_entry_script(directive.attempt), name="hash of the entry script")
        try:
            await start
        except (OSError, RuntimeError) as error:  # RuntimeError means that a thread could not be created
            self._record_start_failure(error)
        self._wakeup.set()
        # This comes last, so that it delays no restart, and nothing refers to an older directory anymore.
        await run_in_thread(self._adoption_thread, self._remove_old_attempts)
        await run_in_thread(self._eviction_thread, self._pod.launcher.caches.evict)

    async def _identify_entry_script(self, attempt: int) -> None:
        config = self._pod.config
        if config.code_digest is not None or not config.command or not self._host.owns_command:
            return
        script = await run_in_thread(self._adoption_thread, partial(hash_entry_script, config.command, Path()))
        if isinstance(script, EntryScript) and self._pod.local.attempt == attempt:
            self.entry_script = script

    def _remove_old_attempts(self) -> None:
        cleanup.remove_old_attempts(self._pod.launcher.scratch_dir, cleanup.MAX_ATTEMPT_DIRS)
        cleanup.remove_old_attempts(self._pod.launcher.log_dir, cleanup.MAX_LOG_DIRS)

    def _record_start_failure(self, error: Exception) -> None:
        message = f"the ranks could not be started: {error}"
        logger.error(message)
        self._start_failure = AgentFailure(reason="StartFailed", message=message)
