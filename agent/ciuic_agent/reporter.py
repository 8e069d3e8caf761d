"""Assembly of the reports that the agent sends to the operator.

A report describes the whole pod and no event, so any report may be lost. The operator client builds one periodically,
and at once when the main loop has found an urgent change, such as the exit of a rank.
"""

import logging
import os
import time
from collections.abc import Iterator

from ciuic.ipc.processes import read_adapters, read_records
from ciuic.protocol.records import CheckpointId, merge_divergences
from ciuic_agent.attempt_runner import AttemptRunner
from ciuic_agent.checkpoint_coordinator import CheckpointCoordinator
from ciuic_agent.health.resource_pressure import ResourceMonitor
from ciuic_agent.pod_state import PodState
from ciuic_agent.ranks.activity import WriteMeter
from ciuic_agent.rdma.transport import explain_transport, has_detectable_transport
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import AgentState, PodWarning, RankState, Report, TransportUse
from ciuic_api.wire.preflight import Preflight
from ciuic_store.volume_watch import DEADLINE_SECONDS, find_blocked_volume

logger = logging.getLogger(__name__)


class Reporter:
    """Builds reports and detects the changes that must not wait for the next heartbeat."""

    def __init__(
        self,
        pod: PodState,
        runner: AttemptRunner,
        checkpoints: CheckpointCoordinator,
        resource_pressure: ResourceMonitor,
    ) -> None:
        self._pod = pod
        self._runner = runner
        self._checkpoints = checkpoints
        self._resource_pressure = resource_pressure
        self._sequence = 0
        self._writes = WriteMeter()
        self._state = pod.local.state
        self._volume_warnings = OnceLogger(logger)
        self._urgent_state: tuple[object, ...] = ()

    def build_report(self) -> Report:
        """Return the complete current state of this pod, with the next sequence number."""
        pod = self._pod
        runner = self._runner
        checkpoints = self._checkpoints
        ranks = runner.ranks
        self._sequence += 1
        now = time.monotonic()
        # Uploads run concurrently, so the order matters: completion, then the last commit, then the scan.
        # Otherwise a report could say that uploads are done and still omit the last checkpoint.
        uploads_done = self._are_uploads_done()
        blocked_volume = self._check_volumes(now)
        upload = checkpoints.get_upload_state(blocked_volume)
        is_collecting = not checkpoints.source.is_settled()
        states = () if ranks.is_starting else ranks.read_states(now)
        checkpoints.requests.poll()  # A loop answers before its first step, so no report may hold only the step.
        attempt_dir = pod.launcher.get_attempt_dir(pod.local.attempt)
        metrics = ranks.read_metrics(now)
        is_stopping = pod.local.state is AgentState.STOPPING
        return Report(
            boot=pod.boot_id,
            sequence=self._sequence,
            incarnation=pod.config.incarnation,
            attempt=pod.local.attempt,
            state=self._poll_state(),
            ranks=states,
            transport=self._detect_transport(states),
            failure=runner.find_failure(now),
            launch=ranks.launch,
            entry_script=runner.entry_script,
            ray=ranks.ray.describe(now) if ranks.ray else None,
            hook_missing=pod.config.startup_hook and ranks.is_hook_missing(),
            adapters=read_adapters(attempt_dir),
            command_idle_seconds=ranks.measure_command_idle_seconds(now),
            local_checkpoints=self._list_local_checkpoints(),
            replica_checkpoints=checkpoints.replicator.list_replicas(),
            automatic_checkpoints=checkpoints.list_automatic_saves(),
            is_collecting=is_collecting,
            nodes=pod.launcher.nodes if pod.config.min_nodes else 0,
            handoff_slot=checkpoints.handoff.slot,
            importing=ranks.is_importing(now),
            fork_point=ranks.describe_fork_point(),
            replication_failing_seconds=checkpoints.replicator.get_failing_seconds(now),
            run=checkpoints.scanner.run_state,
            restore_failed=checkpoints.restorer.checkpoint_failure,
            restore_wait=checkpoints.restorer.get_delay(now),
            preflight=self._get_preflight(),
            preparation=runner.project.state if runner.project else None,
            rendezvous=runner.rendezvous,
            listener=checkpoints.peers.listener,
            peers=checkpoints.peers.get_heartbeats(),
            phase_times=ranks.read_phase_times(),
            diagnostics=runner.diagnostics.get_summary(pod.local.started_attempt),
            log=ranks.log.get_states(),
            gpu_faults=runner.gpu_faults,
            gpus=runner.gpus.usage,
            load=round(os.getloadavg()[0] / (os.cpu_count() or 1), 1),
            metrics=metrics,
            logged_losses=ranks.list_logged_losses(metrics),
            rollback=ranks.rollback,
            settings=ranks.settings,
            divergence=merge_divergences(record.divergence for record in read_records(attempt_dir)),
            warnings=self._list_warnings(blocked_volume),
            upload=upload,
            checkpoint_use=checkpoints.assess_use(now),
            script_steps=checkpoints.list_script_steps(),
            saves=checkpoints.requests.describe(),
            terminating=pod.is_terminating,
            are_ranks_writing=is_stopping and self._writes.poll([rank.step for rank in states], now),
            upload_idle_seconds=checkpoints.poll_upload_idle_seconds(now),
            uploads_done=uploads_done,
        )

    def poll_urgent_change(self) -> bool:
        """Return whether anything that must be reported immediately has changed since the last call."""
        runner = self._runner
        ranks = self._runner.ranks
        previous = self._urgent_state
        self._urgent_state = (
            self._pod.local,
            self._poll_state(),
            ranks.get_exit_codes(),
            ranks.is_aborting(time.monotonic()),
            ranks.launch,
            ranks.is_importing(time.monotonic()),
            ranks.ray and ranks.ray.death_count,
            ranks.read_startup_state(),
            self._checkpoints.restorer.checkpoint_failure,
            runner.setup_failure,
            runner.project and runner.project.state,
            self._get_preflight(),
            self._checkpoints.scanner.run_state,
            self._checkpoints.handoff.slot,
            self._checkpoints.handoff.received,
            self._are_uploads_done(),
            self._checkpoints.source.is_settled(),
            runner.diagnostics.newest,
            ranks.log.list_matched(),
            self._resource_pressure.warnings,
            runner.gpu_faults,
            self._checkpoints.requests.get_stop_save(),
            ranks.rollback,
            tuple(ranks.warnings.values()),
        )
        return self._urgent_state != previous

    def _poll_state(self) -> AgentState:
        """Return the state to report, which becomes RUNNING only once the processes of the ranks exist."""
        state = self._pod.local.state
        if state is not AgentState.RUNNING or not self._runner.ranks.is_starting:
            self._state = state
        return self._state

    def _list_warnings(self, blocked_volume: str | None) -> tuple[PodWarning, ...]:
        """Return the agent's warnings before those of the ranks, so that ranks cannot push them out of the report."""
        warnings = []
        for reason, message in self._detect_problems(blocked_volume):
            warnings.append(PodWarning(reason=reason.value, message=message, is_from_agent=True))
        warnings.extend(self._runner.ranks.warnings.values())
        return tuple(warnings)

    def _detect_problems(self, blocked_volume: str | None) -> Iterator[tuple[Reason, str]]:
        """Yield each problem that the pod has now. This runs for every report, so it must not block."""
        if blocked_volume is not None:
            yield Reason.VOLUME_BLOCKED, f"The volume of {blocked_volume} is not responding."
        if paths := self._checkpoints.list_missing_results():
            yield Reason.OUTPUTS_NOT_SAVED, f"These files of the script are not in the store: {', '.join(paths)}."
        for message in self._resource_pressure.warnings:
            yield Reason.RESOURCE_PRESSURE, message

    def _check_volumes(self, now: float) -> str | None:
        """Return the path of a blocked volume.

        The agent keeps waiting for it. Giving up a verification would hide the checkpoints on the volume, and the job
        would restart from an older one.
        """
        path = find_blocked_volume(now)
        if path is None:
            self._volume_warnings.reset("all volumes are responding again")
        else:
            self._volume_warnings.log(
                f"the volume of {path} has not responded for {DEADLINE_SECONDS:.0f} s; check its mount"
            )
        return path

    def _get_preflight(self) -> Preflight | None:
        """Return the preflight result, which also tells the operator that the local checkpoints have been verified."""
        if self._runner.verified_checkpoints is None:
            return None
        return self._runner.preflight.get_result(detailed=self._poll_state() is AgentState.QUIESCED)

    def _list_local_checkpoints(self) -> tuple[CheckpointId, ...]:
        """Return the pod's checkpoints: the verified ones between attempts, otherwise all that the source lists."""
        verified = self._runner.verified_checkpoints
        received = self._checkpoints.handoff.received
        if received and not self._pod.local.started_attempt:
            # The pod may still have been a spare, with no memory tier of its own, when it ran its checks.
            return tuple(sorted({*received, *(verified or ())}, reverse=True))
        if self._poll_state() is AgentState.QUIESCED and verified is not None:
            return verified
        # An empty list while verification is still running would make the checkpoints look lost.
        return self._checkpoints.source.list_reported()

    def _detect_transport(self, states: tuple[RankState, ...]) -> TransportUse | None:
        config = self._pod.config
        runner = self._runner
        if not states or self._pod.launcher.nodes == 1 or not has_detectable_transport(config):
            return None
        transport = runner.ranks.transport.detect(max(state.step for state in states))
        if transport is None:
            return None
        preflight = runner.preflight.get_result(detailed=False)
        return explain_transport(transport, config, preflight, runner.ranks.transport.is_gpu_direct)

    def _are_uploads_done(self) -> bool:
        if self._runner.ranks.processes.count_alive():
            return False
        if self._checkpoints.store is None:
            return self._checkpoints.are_uploads_done()
        # Flush first, so that the final log upload does not wait for the checkpoint uploads.
        if not self._runner.flush_artifacts() or self._checkpoints.has_uploads_to_resume():
            return False
        return self._checkpoints.are_uploads_done()
