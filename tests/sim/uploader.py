"""Simulated uploads, commits and retention, in the same order as in the real agent.

Pending uploads survive an agent restart, but pending commits do not.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt, find_fork_steps
from ciuic_api.wire.messages import DELETION_CONFIRMATION_SECONDS, Directive, RetentionPolicy
from ciuic_store.manifest import merge_attempts
from ciuic_store.retention import Inventory, Traits, select_deletions
from ciuic_store.volume_watch import DEADLINE_SECONDS

if TYPE_CHECKING:
    from tests.sim.pod import SimulatedPod

RETRY_SECONDS = 0.8


def is_on_lineage(checkpoint: CheckpointId, limits: dict[int, int | None]) -> bool:
    """Return whether a checkpoint is on the lineage described by the given fork steps."""
    limit = limits.get(checkpoint.attempt, -1)
    return limit is None or checkpoint.step <= limit


@dataclass
class Uploader:
    actor: SimulatedPod
    pending: set[CheckpointId] = field(default_factory=set)
    saved: set[CheckpointId] = field(default_factory=set)
    """The snapshots ever marked for upload. Repeated requests for them are ignored."""
    uncommitted: set[CheckpointId] = field(default_factory=set)
    committed: CheckpointId | None = None
    attempt: int = 0
    """The attempt whose lineage determines which uploads are valid."""
    lineage: Sequence[Attempt] = ()
    keep: RetentionPolicy = field(default_factory=RetentionPolicy)
    confirmed_at: float = -1e9
    """When a directive last confirmed the attempt."""
    pending_at: float | None = None
    failing_since: float | None = None
    blocked_since: float | None = None
    """When an upload first accessed a blocked volume."""
    pending_replicas: set[CheckpointId] = field(default_factory=set)
    saved_replicas: set[CheckpointId] = field(default_factory=set)
    """The replicas that the operator has requested for upload since the last attempt started."""

    def poll_idle_seconds(self) -> float | None:
        now = self.actor.cluster.clock.now
        if self.pending:
            self.pending_at = now
        return None if self.pending_at is None else now - self.pending_at

    @property
    def failing_seconds(self) -> float:
        now = self.actor.cluster.clock.now
        if self.pending and self.blocked_since is not None and now - self.blocked_since > DEADLINE_SECONDS:
            return now - self.blocked_since
        if self.failing_since is None or not (self.pending or self.pending_replicas):
            return 0.0
        return now - self.failing_since

    @property
    def done(self) -> bool:
        return not self.pending and not self.uncommitted

    @property
    def unsaved(self) -> bool:
        return bool(self.actor.memory) and max(self.actor.memory) not in self.saved

    def reboot(self) -> None:
        """Discard the state that does not survive an agent restart."""
        self.pending &= self.actor.memory
        self.uncommitted = set()
        self.committed = None
        self.attempt = 0
        self.lineage = ()
        self.confirmed_at = -1e9
        self.saved_replicas = set()
        self.pending_replicas = set()

    def resume(self, directive: Directive, local_attempt: int) -> None:
        """Resume the uploads that were pending before the agent restarted."""
        tip = directive.attempt if directive.attempt == local_attempt else directive.parent
        if self.attempt or tip is None:
            return
        self._set_lineage(tip, directive)
        for checkpoint in sorted(self.pending):  # Sorted, because each upload draws a random duration.
            self._schedule_upload(checkpoint)

    def start_attempt(self, directive: Directive, now: float) -> None:
        """Switch to a newly started attempt and drop uploads that are not on its lineage."""
        if self.attempt != directive.attempt:
            self.committed = None
            self.confirmed_at = now
        self.saved_replicas = set()
        self.pending_replicas = set()
        if self.actor.slot != 0:
            self.uncommitted = set()
        self._set_lineage(directive.attempt, directive)

    def _set_lineage(self, tip: int, directive: Directive) -> None:
        self.attempt = tip
        self.lineage = directive.lineage
        self.keep = directive.keep
        limits = find_fork_steps(tip, directive.lineage)
        self.pending = {checkpoint for checkpoint in self.pending if is_on_lineage(checkpoint, limits)}
        self.uncommitted = {checkpoint for checkpoint in self.uncommitted if is_on_lineage(checkpoint, limits)}
        uploaded = [
            checkpoint
            for checkpoint in self.saved & self.actor.memory - self.pending
            if is_on_lineage(checkpoint, limits)
        ]
        if self.actor.slot == 0 and uploaded and max(uploaded) not in self.uncommitted:
            # A restarted agent does not know whether the manifest was written.
            self.uncommitted.add(newest := max(uploaded))
            self.actor.later(RETRY_SECONDS, lambda: self._commit(newest))

    def confirm(self, directive: Directive, now: float) -> None:
        if directive.attempt == self.attempt:
            self.confirmed_at = now
            self.keep = directive.keep

    def save(self, checkpoint: CheckpointId) -> None:
        """Mark an existing snapshot for upload."""
        wanted = checkpoint in self.actor.memory and is_on_lineage(
            checkpoint, find_fork_steps(self.attempt, self.lineage)
        )
        if wanted and checkpoint not in self.saved:
            self.add(checkpoint)

    def save_replica(self, checkpoint: CheckpointId) -> None:
        """Upload the previous slot's shard, and commit the checkpoint if that slot is 0."""
        if checkpoint in self.actor.replicas - self.saved_replicas:
            self.saved_replicas.add(checkpoint)
            self.pending_replicas.add(checkpoint)
            self.actor.later(self.actor.upload_seconds[1], lambda: self._upload_replica(checkpoint))

    def _upload_replica(self, checkpoint: CheckpointId) -> None:
        actor = self.actor
        if checkpoint not in self.pending_replicas:
            return
        if not actor.cluster.store.put_shard(checkpoint, (actor.slot - 1) % actor.nodes):
            self.failing_since = self.failing_since or actor.cluster.clock.now
            actor.later(RETRY_SECONDS, lambda: self._upload_replica(checkpoint))
            return
        self.failing_since = None
        self.pending_replicas.discard(checkpoint)
        if actor.slot == 1:
            self.uncommitted.add(checkpoint)
            self._commit(checkpoint)

    def add(self, checkpoint: CheckpointId) -> None:
        self.saved.add(checkpoint)
        self.pending.add(checkpoint)
        self._schedule_upload(checkpoint)

    def _schedule_upload(self, checkpoint: CheckpointId) -> None:
        seconds = self.actor.cluster.random.uniform(*self.actor.upload_seconds)
        self.actor.later(seconds, lambda: self.upload(checkpoint))

    def upload(self, checkpoint: CheckpointId) -> None:
        if checkpoint not in self.pending:
            return
        if self.actor.is_volume_blocked:
            self.blocked_since = self.blocked_since or self.actor.cluster.clock.now
            return
        if not self.actor.cluster.store.put_shard(checkpoint, self.actor.slot):
            self.failing_since = self.failing_since or self.actor.cluster.clock.now
            self.actor.later(RETRY_SECONDS, lambda: self.upload(checkpoint))
            return
        self.failing_since = None
        self.pending.discard(checkpoint)
        newer = self.committed is not None and self.committed.step > checkpoint.step
        if self.actor.slot == 0 and not newer:  # agents upload the newest first, and with it older ones are superseded
            self.uncommitted.add(checkpoint)
            self._commit(checkpoint)

    def _commit(self, checkpoint: CheckpointId) -> None:
        """Commit a checkpoint, retrying until it succeeds. This does not need the operator."""
        if checkpoint not in self.uncommitted:
            return
        cluster = self.actor.cluster
        if self.actor.claim() and cluster.store.commit(checkpoint, self.actor.nodes, self.lineage):
            cluster.invariants.check_commit(cluster, self.actor, checkpoint)
            self.actor.invalidate_scan()
            self.committed = max(checkpoint, self.committed or checkpoint)
            self.uncommitted = {other for other in self.uncommitted if other.step > checkpoint.step}
            self._retain()
        else:
            self.actor.later(RETRY_SECONDS, lambda: self._commit(checkpoint))

    def _retain(self) -> None:
        """Delete expired checkpoints if this attempt owns the run and the operator recently confirmed it."""
        cluster = self.actor.cluster
        owner = cluster.store.owner
        if cluster.clock.now - self.confirmed_at >= DELETION_CONFIRMATION_SECONDS:
            return
        if owner is None or owner.attempt != self.attempt:
            return
        attempts = merge_attempts(cluster.store.attempts.values(), self.lineage)
        committed = dict.fromkeys(cluster.store.manifests, Traits())
        for checkpoint in select_deletions(
            Inventory(tip=self.attempt, attempts=attempts, committed=committed), self.keep
        ):
            cluster.invariants.check_deletion(cluster, self.actor.uid, checkpoint)
            cluster.store.delete(checkpoint)
        cluster.invariants.check_storage(cluster, self.keep)
