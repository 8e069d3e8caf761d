"""A simulated checkpoint store without conditional writes. Ownership uses the real claim protocol."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import cast

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt, trace_lineage
from ciuic_api.wire.messages import Owner, RunState, StoreState
from ciuic_store.backends.base import Store as ObjectStore
from ciuic_store.claims import ClaimLog
from tests.support.fakes.plain_store import PlainStore


@dataclass
class Store:
    up: bool = True
    is_full: bool = False
    """Whether writing a shard fails. Reading, deleting and writing small records still work."""
    denies_reads: bool = False
    """Whether reading a shard is denied, as with an archived object. Listing and writing still work."""
    owner: Owner | None = None
    claims: ClaimLog = field(default_factory=lambda: ClaimLog(cast(ObjectStore, PlainStore()), "run"))
    attempts: dict[int, Attempt] = field(default_factory=dict)
    shards: dict[CheckpointId, set[int]] = field(default_factory=dict)
    """The slots that have uploaded their shard of each checkpoint."""
    manifests: set[CheckpointId] = field(default_factory=set)
    automatic_saves: set[CheckpointId] = field(default_factory=set)
    """All automatic saves that were ever written, whether they are stored or not."""

    def scan(self, attempt: int, claimed: int) -> RunState:
        if not self.up:
            return RunState(
                store=StoreState.UNREACHABLE, message="down", scanned_attempt=attempt, claimed_attempt=claimed
            )
        return RunState(
            store=StoreState.OK,
            owner=self.owner,
            attempts=tuple(self.attempts[number] for number in sorted(self.attempts)),
            manifests=tuple(sorted(self.manifests, reverse=True)),
            automatic_manifests=tuple(sorted(self.manifests & self.automatic_saves)),
            scanned_attempt=attempt,
            claimed_attempt=claimed,
        )

    def claim(self, claimant: Owner, take_over: str) -> bool:
        """Claim the run unless a later attempt owns it, or another job that is not named by `take_over`."""
        if not self.up:
            return False
        rival = self.claims.claim(claimant, take_over)
        self.owner = self.claims.read_owner(claimant.uid)
        return rival is None

    def put_shard(self, checkpoint: CheckpointId, slot: int) -> bool:
        if not self.up or self.is_full:
            return False
        self.shards.setdefault(checkpoint, set()).add(slot)
        return True

    def commit(self, checkpoint: CheckpointId, nodes: int, lineage: Sequence[Attempt]) -> bool:
        """Write the attempt records and then the manifest, provided that all shards are uploaded."""
        if not self.up or len(self.shards.get(checkpoint, ())) < nodes:
            return False
        for link in trace_lineage(checkpoint.attempt, lineage):
            self.attempts.setdefault(link.attempt, link)
        self.manifests.add(checkpoint)
        return True

    def delete(self, checkpoint: CheckpointId) -> None:
        self.manifests.discard(checkpoint)
        self.shards.pop(checkpoint, None)

    def add_previous_run(self, steps: Sequence[int], nodes: int) -> None:
        """Add checkpoints at the given steps, as if a deleted job had written them."""
        self.claim(Owner(uid="earlier", namespace="team", cluster="cluster-1", attempt=1), "")
        self.attempts[1] = Attempt(attempt=1)
        for step in steps:
            checkpoint = CheckpointId(step, 1)
            self.shards[checkpoint] = set(range(nodes))
            self.manifests.add(checkpoint)
