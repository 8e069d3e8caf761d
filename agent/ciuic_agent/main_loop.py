"""The agent's main loop. The agent is the first process of a training pod, and outlives the ranks of every attempt.

Lifecycle. `__main__` and `bootstrap` set up the process, and `main` then runs two tasks until the supervisor decides to
exit. The operator client sends a complete report at each change or keepalive, and passes on each directive. The main
loop reaps exited ranks, gathers `Facts`, lets the pure `supervisor` compare them with the latest directive, and has the
`AttemptRunner` execute the resulting effects. For each attempt, the pod goes through these steps:

1. Kill the old ranks and everything that they have started, except for the parents of a warm restart; see
   `ranks/parents.py`.
2. Adopt the attempt: clean up, verify the local checkpoints, prepare the code (see `project/preparation.py`) and run
   the preflight checks. Report being quiesced.
3. Restore the checkpoint that the operator has selected from the reports of all pods.
4. Start the ranks, and report their progress until they exit or the next directive stops them.

Invariants:

- Nothing reacts to an event directly. Directives, signals and threads only update state and wake the loop, so a lost or
  repeated message, or an operator restart, changes nothing. Without an operator, the pod keeps training and uploading.
- Only the event loop changes `PodState`. Threads receive immutable inputs, and publish results by replacing attributes.
- The event loop never blocks, because it sends the heartbeats, and a silent pod is declared lost. It may use the memory
  tier, the pod's scratch directory and /proc/PID/stat. Volumes, the store, the memory of other processes, starting
  programs and freeing large files belong in threads. Component tests fail if the loop is blocked.
- A thread that accesses a volume does so inside `watch_volume`, so that the report names a volume that blocks it.
- No background work ends unnoticed; see `threads.py`. Whatever is kept per attempt has a limit; see `ranks/cleanup.py`.

The memory tier survives a container restart, and holds all that a new agent needs: the snapshots and the last started
attempt.
"""

import asyncio
import logging
import os
import shutil
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc import messages
from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic_agent import log, supervisor
from ciuic_agent.archiver import Archiver
from ciuic_agent.attempt_runner import AttemptRunner
from ciuic_agent.automatic_saves.storage import record_ordered_restart
from ciuic_agent.bootstrap import AgentSetup
from ciuic_agent.checkpoint_coordinator import CheckpointCoordinator
from ciuic_agent.container import TERMINATION_LOG, redact_termination_message, report_fatal_error
from ciuic_agent.health.resource_pressure import ResourceMonitor
from ciuic_agent.host import get_host
from ciuic_agent.operator_client import OperatorClient
from ciuic_agent.pod_state import AttemptMarker, PodState
from ciuic_agent.ranks.reporting import StartupState, decode_rank_message
from ciuic_agent.reporter import Reporter
from ciuic_agent.saves.publication import ResultPublication
from ciuic_agent.threads import Wakeup, keep_running
from ciuic_api.aio.loop_guard import guard_loop_if_requested
from ciuic_api.aio.tasks import describe_failure
from ciuic_api.names import SPARE
from ciuic_api.wire import agent_config
from ciuic_api.wire.messages import Directive, Report

logger = logging.getLogger(__name__)

FLUSH_TIMEOUT_SECONDS = 1.0
ANNOUNCE_TIMEOUT_SECONDS = 3.0
ARCHIVE_TIMEOUT_SECONDS = 10.0
POLL_SECONDS = 0.5
FAST_POLL_SECONDS = 0.05
"""The poll interval until the first step completes, and while the last output of an exited rank is being read."""


class MainLoop:
    """Drives the supervisor with directives, signals and rank messages. Create it inside the running event loop."""

    def __init__(self, setup: AgentSetup, archiver: Archiver | None) -> None:
        marker = AttemptMarker(setup.launcher.memory_dir / "started")
        state = supervisor.boot(marker.read(), time.monotonic())
        self._wakeup = Wakeup()
        self._rank_socket = messages.bind(setup.launcher.socket_path)
        self.pod = PodState(
            config=setup.config, launcher=setup.launcher, local=state, interrupted_attempt=state.started_attempt
        )
        self._checkpoints = CheckpointCoordinator(self.pod, self._wakeup.set)
        self.runner = AttemptRunner(setup, self.pod, self._checkpoints, marker=marker, wakeup=self._wakeup)
        self._host = get_host(setup.config)
        self._resource_pressure = ResourceMonitor(
            setup.config, setup.launcher.memory_dir, setup.launcher.disk_dir, self._wakeup.set_threadsafe
        )
        self._reporter = Reporter(self.pod, self.runner, self._checkpoints, self._resource_pressure)
        self._archiver = archiver
        self._publication = ResultPublication(setup.config)

    async def run(self, request_report: Callable[[], None], early_signals: Sequence[int]) -> int:
        """Run until the supervisor decides to exit, and return the exit code.

        `request_report` is called when a report should be sent immediately. `early_signals` holds any SIGTERM that
        arrived before the loop's signal handlers were installed.
        """
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGCHLD, self._wakeup.set)
        loop.add_signal_handler(self._host.termination_signal, self._handle_sigterm)
        if self._host.termination_signal in early_signals:
            self._handle_sigterm()
        loop.add_reader(self._rank_socket, self._receive_rank_messages)
        self._resource_pressure.start()
        await self._checkpoints.peers.start()
        if self.pod.config.accelerator == "nvidia":
            self.runner.gpus.start()
        scan_task = keep_running("store scan", self._checkpoints.scan_forever)
        try:
            while True:
                task_failure = describe_failure()
                if task_failure is not None:
                    raise RuntimeError(task_failure)
                now = time.monotonic()
                self._reap_ranks(now)
                exit_code = self._reconcile(now)
                if exit_code is not None:
                    if self.pod.config.has_cache_disk and (exit_code == 0 or self.pod.is_terminating):
                        await asyncio.to_thread(self.pod.launcher.free_snapshot_disk)  # It outlives the pod.
                    await asyncio.to_thread(self._checkpoints.free_hidden_files)
                    return exit_code
                self.runner.collect_diagnostics()
                if self._reporter.poll_urgent_change():
                    request_report()
                await self._wakeup.wait_and_clear(self._choose_poll_seconds())
        finally:
            scan_task.cancel()
            loop.remove_reader(self._rank_socket)
            await self._checkpoints.peers.stop()

    def _reap_ranks(self, now: float) -> None:
        """Collect the ranks that have exited. A failed one makes the next report urgent."""
        for rank in self.runner.ranks.reap(now, self.pod.directive):
            level = logging.INFO if rank.exit_code in (0, STOPPED_EXIT_CODE) else self.runner.ranks.failure_log_level
            logger.log(level, "rank %s exited with code %s", rank.rank, rank.exit_code)
        self._receive_rank_messages()  # A rank's last messages must be in the same report as its exit.

    def _reconcile(self, now: float) -> int | None:
        """Step the supervisor and execute its effects until its state is stable.

        One directive can cause several steps, such as adopting an attempt and then restoring its checkpoint.
        Returns an exit code if the agent must exit.
        """
        pod = self.pod
        while True:
            before = pod.local
            if pod.directive is not None and pod.directive.attempt == before.attempt:
                self.runner.preflight.apply_directive(pod.directive)
            pod.local, effects = supervisor.step(before, pod.directive, self.runner.observe(), now)
            log.label_lines(pod.local.attempt, pod.slot)
            if pod.local.state is not before.state or pod.local.attempt != before.attempt:
                logger.info("attempt %s: %s", pod.local.attempt, pod.local.state)
            for effect in effects:
                if isinstance(effect, supervisor.Exit):
                    if effect.code == supervisor.RESTART_EXIT_CODE:
                        record_ordered_restart(pod.launcher.memory_dir)
                    return effect.code
                self.runner.execute(effect)
            if pod.local == before:
                return None

    def build_report(self) -> Report:
        """Return the next report for the operator. The run's archive takes its curves from the same reports."""
        report = self._reporter.build_report()
        if report.failure is not None:
            # An abort becomes a failure after a delay, so the operator could end the attempt before the main loop sees
            # it.
            self.runner.collect_diagnostics()
        if self._archiver is None:
            return report
        if self.pod.directive is not None:
            report = replace(report, publication=self._publication.observe(self.pod.directive))
            self._archiver.observe(self.pod.directive, report)
        return replace(report, must_record_completion=self._archiver.must_record_completion)

    def handle_directive(self, directive: Directive) -> None:
        """Record a directive from the operator, unless it is older than the current one, and wake the main loop.

        The operator answers every report with a directive, so most are repetitions. After a failure, the directive has
        a higher attempt number. Nothing is killed or started here: the supervisor decides that in the next pass of the
        loop.
        """
        previous = self.pod.directive
        if previous is not None and _is_stale(directive, previous):
            return
        log.label_lines(self.pod.local.attempt, directive.slot)
        self._log_news(directive, previous)
        self.pod.directive = directive
        self.pod.is_replaced = False  # Only the pods of the job get directives.
        self.runner.ranks.log.set_rules(directive.log_patterns)
        self._checkpoints.apply_directive(directive, changed=directive != previous)
        if directive != previous or not directive.idle_limit_seconds:  # A healthy job's repetitions change nothing.
            self._wakeup.set()

    def handle_replacement(self) -> None:
        """Record the operator's statement that the job has begun a later attempt without this pod."""
        if not self.pod.is_replaced and self.runner.ranks.processes.count_alive():
            logger.warning("killing the ranks, because the operator has replaced this pod")
        self.pod.is_replaced = True
        self._wakeup.set()

    def _log_news(self, directive: Directive, previous: Directive | None) -> None:
        has_new_slot = previous is None or (previous.slot, previous.nodes) != (directive.slot, directive.nodes)
        if has_new_slot and directive.slot == SPARE:
            logger.info("this pod is waiting to take the place of another")
        elif has_new_slot:
            logger.info("this pod is assigned slot %s of %s", directive.slot, directive.nodes or self.pod.config.nodes)
        if directive.restart_boot == self.pod.boot_id and (previous is None or not previous.restart_boot):
            logger.warning("restarting this container, because restarting the ranks is not enough")

    def _handle_sigterm(self) -> None:
        logger.info("received SIGTERM; asking the ranks to write a final checkpoint")
        self.pod.local = supervisor.terminate(self.pod.local, time.monotonic())
        self._wakeup.set()

    def _receive_rank_messages(self) -> None:
        while True:
            try:
                message = decode_rank_message(self._rank_socket.recv(messages.MAX_DATAGRAM_BYTES))
            except BlockingIOError:
                return
            if message is not None:
                self.runner.handle_rank_message(message)

    def _choose_poll_seconds(self) -> float:
        ranks = self.runner.ranks
        is_starting = ranks.processes.count_alive() > 0 and ranks.read_startup_state() is not StartupState.TRAINING
        if is_starting or ranks.is_importing(time.monotonic()) or ranks.processes.is_reading_final_output():
            return FAST_POLL_SECONDS
        return POLL_SECONDS


def _is_stale(directive: Directive, current: Directive) -> bool:
    """Return whether `directive` was issued for an earlier attempt, or before this spare was given a slot."""
    return directive.attempt < current.attempt or (directive.slot == SPARE and current.slot != SPARE)


async def serve(setup: AgentSetup, token_path: Path, early_signals: Sequence[int], archiver: Archiver | None) -> int:
    """Run the agent until it must exit, send a final report and return the exit code."""
    main_loop = MainLoop(setup, archiver)
    guard_loop_if_requested()
    client = OperatorClient(
        setup.config,
        token_path,
        main_loop.build_report,
        main_loop.handle_directive,
        is_terminating=lambda: main_loop.pod.is_terminating,
        before_report=main_loop.runner.investigate_failure,
        on_replaced=main_loop.handle_replacement,
    )
    connection = keep_running("operator connection", client.run)
    try:
        code = await main_loop.run(client.request_report, early_signals)
        main_loop.build_report()  # The archive needs the job's outcome even if the operator is not connected.
        await client.send_final_report(FLUSH_TIMEOUT_SECONDS)
        if code != supervisor.RESTART_EXIT_CODE and await client.announce_exit(ANNOUNCE_TIMEOUT_SECONDS):
            await asyncio.to_thread(_free_snapshots, setup.launcher.memory_dir)
        return code
    finally:
        connection.cancel()


def _free_snapshots(memory_dir: Path) -> None:
    """Return the memory to the node. It is about to be given to another pod, but a sidecar keeps the volume mounted."""
    for path in memory_dir.iterdir():
        shutil.rmtree(path, ignore_errors=True)  # This keeps plain files, such as the number of the last attempt.


def main(setup: AgentSetup, early_signals: Sequence[int] = ()) -> None:
    """Run the agent and exit the process.

    `early_signals` collects any SIGTERM that arrives before the main loop starts.
    """
    token_path = Path(os.environ.get("CIUIC_TOKEN_PATH") or agent_config.TOKEN_PATH)
    code = 1
    archiver = None
    if setup.config.archived_job is not None:
        archiver = Archiver(setup.config, log.keep_backlog())
    try:
        if archiver is not None:
            archiver.start()
        # asyncio.run would wait for worker threads at exit, and a DNS lookup can block one for a minute.
        code = asyncio.new_event_loop().run_until_complete(serve(setup, token_path, early_signals, archiver))
    except Exception as error:
        report_fatal_error(error)
        logger.exception("the agent failed with an unexpected error")
    finally:
        redact_termination_message(TERMINATION_LOG)
        if archiver is not None:
            archiver.flush(ARCHIVE_TIMEOUT_SECONDS)
        # Exit without joining threads, which may be blocked in store requests.
        log.flush(FLUSH_TIMEOUT_SECONDS)
        os._exit(code)
