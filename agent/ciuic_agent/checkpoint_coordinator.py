"""Applies the operator's directives to the checkpoint source and to the workers around it.

The workers upload, restore, replicate to a peer and scan the run in the store. `checkpoints/source.py` describes the
order in which an attempt uses them.
"""

import asyncio
import functools
import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc.save_requests import Orders
from ciuic.protocol.records import CheckpointId
from ciuic.protocol.variables import needs_declared_save
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from ciuic_agent.checkpoints.restorer import Restorer
from ciuic_agent.checkpoints.run_scanner import RunScanner
from ciuic_agent.checkpoints.snapshots import SnapshotSource
from ciuic_agent.checkpoints.source import CheckpointSource, Ending, UploadContext
from ciuic_agent.checkpoints.uploader import Uploader
from ciuic_agent.host import get_host
from ciuic_agent.peers import heartbeat
from ciuic_agent.peers.group import PodGroup
from ciuic_agent.peers.handoff import HandoffReceiver
from ciuic_agent.peers.heartbeat import PeerMonitor
from ciuic_agent.peers.replicator import Replicator
from ciuic_agent.pod_state import PodState
from ciuic_agent.saves.periods import PeriodLog
from ciuic_agent.saves.requested.requests import SaveRequester
from ciuic_agent.saves.source import ScriptSource
from ciuic_agent.threads import Wakeup, run_in_thread
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import (
    DELETION_CONFIRMATION_SECONDS,
    AgentState,
    CheckpointUse,
    Directive,
    ScriptCheckpoint,
    UploadState,
)
from ciuic_store.backends.base import StoreRejectedError
from ciuic_store.backends.factory import open_store
from ciuic_store.repository import CheckpointRepository
from ciuic_store.tiers import TierLayout

SCAN_INTERVAL_SECONDS = 2.0
"""Slot 0 scans the run at this interval while an attempt is waiting to start."""


class CheckpointCoordinator:
    """Keeps this pod's checkpoint workers on the lineage of the current attempt."""

    def __init__(self, pod: PodState, on_change: Callable[[], None]) -> None:
        """Create the workers and start the uploader.

        `on_change` is called on the event loop after a scan or restore.
        """
        self._pod = pod
        # A blocked volume can hold a thread forever, so scans and restores each have their own.
        self._scan_thread = ThreadPoolExecutor(1, "scan")
        self._on_change = on_change
        self._scan_requested = Wakeup()
        self._lineage_attempt = 0
        """The attempt whose lineage the memory tier and the uploader follow."""
        self.store, store_error = _open_store(pod)
        self.scanner = RunScanner(pod.config, pod.boot_id, self.store, store_error)
        self.restorer = Restorer(ThreadPoolExecutor(1, "restore"), on_change)
        self.requests = SaveRequester(
            Orders(overhead_fraction=pod.config.save_overhead_fraction, runs_user_hooks=pod.config.runs_user_hooks),
            get_copy_seconds=lambda: self.replicator.copy_seconds,
        )
        self.inputs: dict[str, str] = {}
        """The digest of each file of the uploaded code by its path. The job's `Project` fills this in."""
        self._script: ScriptSource | None = None
        self.source, self.replicator, layout = self._create_source()
        identity = heartbeat.create_identity() if get_host(pod.config).has_peers else None
        self.peers = PeerMonitor(identity, pod.launcher.address, self.replicator)
        self.handoff = HandoffReceiver(layout, on_change)
        self._directive_at = time.monotonic()
        self._upload_pending_at: float | None = None
        self._uploader: Uploader | None = None
        self._ranks_started_at: float | None = None
        if self.store is not None:
            self._uploader = Uploader(
                source=self.source,
                repository=self.store,
                claim=self.scanner.claim,
                owns=self.scanner.owns,
                on_commit=self._invalidate_scan,
                deletion_seconds=DELETION_CONFIRMATION_SECONDS,
            )
            self._uploader.start()

    def _create_source(self) -> tuple[CheckpointSource, Replicator, TierLayout]:
        pod = self._pod
        if pod.config.checkpoint_directory is None:
            snapshots = SnapshotSource(
                pod.get_tiers,
                self.store,
                get_replica_tiers=lambda: self.replicator.replica_tiers,
                locate_peer=lambda directive: self.peers.get_listener(self.replicator.get_holder_slot(directive)),
            )
            return snapshots, Replicator(pod.config, pod.launcher, may_offer=self._needs_replica), pod.launcher
        # Even without automatic saves, the store may have an automatic save from before they were turned off.
        storage = AutomaticSaveStorage(pod.config, pod.launcher.memory_dir, pod.launcher.disk_dir)
        loop = asyncio.get_running_loop()
        group = PodGroup()

        def handle_saved() -> None:
            loop.call_soon_threadsafe(self.handle_checkpoint_written)

        periods = PeriodLog(pod.launcher.memory_dir / "attempt-periods.json")
        self._script = script = ScriptSource(
            pod.config,
            self.store,
            storage,
            self.requests,
            group,
            periods=periods,
            working_directory=pod.config.working_directory or str(Path.cwd()),
            own_directories=(pod.launcher.scratch_dir, pod.launcher.memory_dir, pod.launcher.disk_dir),
            inputs=self.inputs,
            get_slot=lambda: pod.slot,
            get_replica_tiers=lambda: self.replicator.replica_tiers,
            expects_peers=self._expects_peers,
            on_saved=handle_saved,
            on_work=self._wake_uploader,
        )
        replicator = Replicator(pod.config, storage, script.is_loading, self._needs_replica, script.find_saved, group)
        return script, replicator, storage

    def apply_directive(self, directive: Directive, *, changed: bool) -> None:
        """Pass a directive to the workers. A repeated directive also matters: it renews the permission to delete."""
        if changed:
            self._scan_requested.set()
        self.replicator.apply_directive(directive)
        self.handoff.apply_directive(directive)
        self._directive_at = time.monotonic()
        self.peers.set_peers(directive.peers)
        is_current = directive.attempt == self._pod.local.attempt
        if is_current:
            self.scanner.directive = directive
            self.requests.apply_directive(directive)
        if self._uploader is not None:
            self._direct_uploads(self._uploader, directive, is_current=is_current)

    def _direct_uploads(self, uploader: Uploader, directive: Directive, *, is_current: bool) -> None:
        if is_current:
            uploader.confirm_attempt(directive.attempt, directive.keep, time.monotonic())
        tip = directive.attempt if is_current else directive.parent
        if self.has_uploads_to_resume() and tip is not None:
            self._assign_uploads(directive, tip, confirmed_at=-math.inf)
        if directive.save is None:
            return
        if not uploader.attempt and not directive.run and directive.parent is not None:
            # This pod has copied the snapshot from another pod, but has not started any ranks.
            self._assign_uploads(directive, directive.parent, confirmed_at=-math.inf)
        if directive.save_replicas:
            uploader.add_replicas(directive.save)
        uploader.request_upload(directive.save)

    def _expects_peers(self) -> bool:
        """Return whether silent peers may still answer. A pod that leaves the job would not learn of a change."""
        pod = self._pod
        is_leaving = pod.is_terminating or pod.is_replaced
        return pod.directive is not None and pod.directive.are_all_collecting and not is_leaving

    def _needs_replica(self) -> bool:
        """Return False while the job stops and this pod stays.

        The next attempt would cancel the copy, and then repeat it.
        """
        is_stopping = self._pod.directive is not None and self._pod.directive.stop
        return not is_stopping or self._pod.is_terminating

    def begin_attempt(self) -> None:
        """Clear the restore result, stop replicating the previous attempt and request a new scan."""
        self.restorer.reset()
        self.requests.end_attempt()
        self._ranks_started_at = None
        self.replicator.end_attempt()
        self.scanner.directive = directive = self._pod.directive
        if directive is not None and directive.nodes not in (0, self._pod.launcher.nodes):
            self._resize(directive)
        self._scan_requested.set()

    def _resize(self, directive: Directive) -> None:
        """Drop everything that belongs to the previous size of an elastic job."""
        if self._uploader is not None:
            self._uploader.set_context(UploadContext())
        self._pod.launcher.resize(directive.nodes)
        self.replicator.apply_directive(directive)
        self.handoff.received = ()

    def switch_lineage(self, directive: Directive) -> None:
        """Follow the directive's lineage and discard in-memory checkpoints outside it. This acts once per attempt."""
        if self._lineage_attempt == directive.attempt:
            return
        self._lineage_attempt = directive.attempt
        # The uploader switches first, because it may have pinned a buffer that is about to be discarded.
        self._assign_uploads(directive, directive.attempt, confirmed_at=time.monotonic())
        self.source.discard_off_lineage(directive)

    def start_restore(self, directive: Directive) -> None:
        """Execute `Restore`: load the directive's checkpoint into the memory tier or the checkpoint directory.

        The work runs in the restorer's thread, and repeated calls are harmless. The supervisor sees the result in its
        facts.
        """

        def is_needed() -> bool:
            return self._pod.local.attempt == directive.attempt and not self._pod.is_terminating

        prepare = functools.partial(self.source.prepare, directive, is_needed)
        complete = functools.partial(self.source.complete_restore, attempt=directive.attempt)
        checkpoint = directive.restore.checkpoint if directive.restore else None
        self.restorer.start(checkpoint, prepare, is_needed, complete)

    def is_prepared(self) -> bool:
        """Return False if the attempt needs a restore even if it has no checkpoint."""
        if self._script is None:
            return True
        attempt = self._script.attempt
        return attempt is not None and attempt.watcher.attempt == self._pod.local.attempt

    def list_automatic_saves(self) -> tuple[CheckpointId, ...]:
        """Return the automatic saves of which this pod holds any part.

        A script with a directory hands off nothing else.
        """
        saves = self.source.list_automatic_saves()
        if self._script is not None:
            saves += self.handoff.received
        return tuple(dict.fromkeys(saves))

    def verify_local(self, directive: Directive) -> tuple[CheckpointId, ...]:
        """Return the local checkpoints that the next attempt can restore. This blocks, so run it in a worker thread."""
        current = self._pod.directive
        if current is None or current.handoff is None:  # A spare prepares the command while it is still copying.
            self.handoff.wait_until_idle()
        return self.source.verify(directive)

    def handle_ranks_starting(self) -> None:
        """Tell the source to expect checkpoints, and pass its variables to the ranks."""
        pod = self._pod
        directive = self._pod.directive
        assert directive is not None
        self._ranks_started_at = time.monotonic()
        self.scanner.has_started_ranks = True
        attempt_dir = pod.launcher.get_attempt_dir(pod.local.attempt)
        if self._script is not None:
            restored = self._script.describe_use().newest
            pod.launcher.has_resume_args = _uses_resume_args(pod.config, directive, restored)
            pod.launcher.checkpoint_environ = self._script.handle_ranks_starting(attempt_dir)
        if self._script is not None or pod.config.training is not None:
            attempt_dir.mkdir(parents=True, exist_ok=True)
            self.requests.begin_attempt(attempt_dir)
            self.requests.apply_directive(directive)
        # An earlier start would take the connections that the restore needs.
        self.replicator.begin_attempt(directive)

    def handle_request(self) -> None:
        if self._script is not None and self._script.attempt is not None:
            self._script.attempt.wake()

    def handle_rank_failed(self, has_failed: bool = True) -> None:
        if self._script is not None and self._ranks_started_at is not None:
            self._script.handle_rank_failed(has_failed)

    def handle_ranks_exited(self, ending: Ending) -> None:
        """Tell the source that the ranks of the current attempt, if there were any, write nothing more."""
        if self._script is not None and self._ranks_started_at is not None:
            self._script.handle_ranks_exited(ending)

    def free_hidden_files(self) -> None:
        """Free the space that the agent holds beside a script's saves, before it exits. This blocks."""
        directive = self._pod.directive
        is_complete = directive is not None and directive.is_complete
        if self._script is not None and (is_complete or get_host(self._pod.config).frees_held_saves):
            self._script.free_hidden_files(is_complete=is_complete)

    def list_missing_results(self) -> list[str]:
        """Return the paths that a script has left after its success, and that are not in the store."""
        return [] if self._script is None or self._ranks_started_at is None else self._script.list_missing_results()

    def list_script_steps(self) -> dict[int, int]:
        """This also answers between two attempts, which is when the last save of a failed one is committed."""
        return {} if self._script is None else self._script.list_script_steps()

    def assess_use(self, now: float) -> CheckpointUse | None:
        """Report whether a script saves and loads checkpoints."""
        if self._ranks_started_at is None or self._script is None:
            return None
        return replace(self._script.describe_use(), running_seconds=now - self._ranks_started_at)

    def handle_checkpoint_written(self) -> None:
        """Wake replication and upload after a rank has written a checkpoint."""
        self.peers.ping_now()
        self._wake_uploader()

    def _wake_uploader(self) -> None:
        if self._uploader is not None:
            self._uploader.wake()

    def get_upload_state(self, blocked_volume: str | None = None) -> UploadState:
        """Return the progress of checkpoint uploads."""
        if self._uploader is None:
            return UploadState()
        return self._uploader.get_state(blocked_volume)

    def poll_upload_idle_seconds(self, now: float) -> float | None:
        """Return the time since a local snapshot was last seen waiting for upload, or None if none has been."""
        if self._uploader is not None and self._uploader.has_own_upload():
            self._upload_pending_at = now
        if self._upload_pending_at is None:
            return None
        return now - self._upload_pending_at

    def poll_idle_seconds(self, now: float) -> float:
        """Return the time since the last directive or the last pending upload, whichever is more recent."""
        self.poll_upload_idle_seconds(now)
        return now - max(self._directive_at, self._upload_pending_at or 0.0)

    def are_uploads_done(self) -> bool:
        """Return whether the uploader has finished all work assigned to it."""
        return self.source.is_settled() if self._uploader is None else self._uploader.is_done()

    def has_unsaved_checkpoint(self) -> bool:
        """Return whether a checkpoint may still become pending although the ranks have exited."""
        return self._uploader is not None and self._uploader.may_have_unsaved_checkpoint()

    def has_uploads_to_resume(self) -> bool:
        """Return whether the container has restarted and the uploader still needs a directive to resume its work."""
        return self._uploader is not None and bool(self._pod.interrupted_attempt) and not self._uploader.attempt

    async def scan_forever(self) -> None:
        """On slot 0, scan the run in the store whenever an attempt is waiting to start.

        This runs until it is canceled.
        """
        while True:
            if self._should_scan():
                await run_in_thread(self._scan_thread, functools.partial(self.scanner.scan, self._pod.local.attempt))
                self._on_change()
            elif self.scanner.must_record_fingerprint and self._pod.slot == 0:
                await run_in_thread(self._scan_thread, self.scanner.record_fingerprint)
            await self._scan_requested.wait_and_clear(SCAN_INTERVAL_SECONDS)

    def _should_scan(self) -> bool:
        if self._pod.slot != 0 or self._pod.config.store is None:
            return False
        return self._pod.local.state in (AgentState.QUIESCED, AgentState.RESTORING)

    def _invalidate_scan(self) -> None:
        """Repeat the scan, so that a waiting attempt can restore a checkpoint that was committed after the last
        scan."""
        self.scanner.invalidate()
        self._scan_requested.set_threadsafe()

    def _assign_uploads(self, directive: Directive, tip: int, *, confirmed_at: float) -> None:
        if self._uploader is None:
            return
        shards_per_pod = self._pod.config.ranks_per_node if self._script is None else 1
        context = UploadContext(
            attempt=tip,
            slot=directive.slot,
            lineage=directive.lineage,
            shard_count=self._pod.launcher.nodes * shards_per_pod,
            keep=directive.keep,
            confirmed_at=confirmed_at,
        )
        self._uploader.set_context(context)


def _uses_resume_args(config: AgentConfig, directive: Directive, restored: ScriptCheckpoint | None) -> bool:
    if restored is not None and restored.has_resume_args:
        return True
    # With only an automatic save, the script's own option would find nothing to load.
    is_left_to_script = directive.restore is None or not directive.restore.is_automatic
    return directive.has_trained and is_left_to_script and not needs_declared_save(config.resume_args)


def _open_store(pod: PodState) -> tuple[CheckpointRepository | None, str]:
    """Return the job's checkpoint store, if any, and an error message if its configuration is unusable."""
    config = pod.config.store
    if config is None:
        return None, ""
    try:
        store = open_store(config)
    except StoreRejectedError as error:
        return None, str(error)
    key = pod.config.compatibility_key
    job_uid = pod.config.job_uid
    return CheckpointRepository(store, config.prefix, compatibility_key=key, job_uid=job_uid), ""
