"""The checkpoints in a pod, as the uploader and the coordinator see them.

A source keeps parts of checkpoints in tiers (`ciuic_store.tiers`), and lists and uploads them in the same way for every
job. Its two kinds differ in how the ranks save and load: the built-in trainer uses the tiers itself (`snapshots.py`),
and a script uses files (`saves/source.py`). The uploader never asks which source it has. The coordinator also tells a
script's source when the ranks start and exit, because that source watches their files.

Lifecycle. An agent has one source for its whole life. Each attempt uses it in this order:

1. `verify`, once the old ranks are gone. The operator selects a checkpoint from the results of all pods.
2. `follow` and `discard_off_lineage`, once that selection has fixed the attempt's lineage.
3. `prepare`, until it succeeds or the attempt is superseded.
4. `complete_restore`, while the ranks initialize.

Uploads are independent of these steps. They continue between attempts, so that a restart never waits for the store.

Invariants:

- The methods for the event loop never touch a volume or the network, because a blocked loop sends no heartbeats and the
  pod would be declared lost. They may read the memory tier. The other methods run in worker threads and may block
  forever.
- A source keeps what is pending next to the data, and not in the agent, so that uploads survive a container restart.
- A source never reports a checkpoint of which it has only seen the beginning.
"""

import enum
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt, is_on_lineage
from ciuic_api.wire.messages import Directive, RetentionPolicy
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.parts import FileChangedError
from ciuic_store.snapshots.memory_tier import ShardCorrupt
from ciuic_store.tiers import PartHeader, PartTier, ShardObject, Tiers, discard_parts, list_snapshots

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class UploadContext:
    """Everything that an upload, a commit or a deletion needs to know about the job.

    The event loop replaces it as a whole, so a worker thread never combines the values of two attempts. The default
    instance permits nothing.
    """

    attempt: int = 0
    """Only checkpoints on the lineage of this attempt are uploaded."""
    slot: int = 0
    shard_count: int = 0
    """The number of shards that all pods together upload for one checkpoint. It changes when an elastic job is
    resized."""
    lineage: tuple[Attempt, ...] = ()
    keep: RetentionPolicy = field(default_factory=RetentionPolicy)
    confirmed_at: float = -math.inf
    """The monotonic time at which the operator last confirmed that this attempt is current."""
    replaces_slot_zero: bool = False
    """Whether this pod uploads its replicas in place of a lost slot 0."""

    @property
    def commits(self) -> bool:
        """Whether this pod writes the manifests."""
        return self.slot == 0 or self.replaces_slot_zero

    def is_on_lineage(self, checkpoint: CheckpointId) -> bool:
        """Return whether the checkpoint is on the lineage of this attempt."""
        return is_on_lineage(checkpoint, self.attempt, self.lineage)

    @property
    def restored(self) -> CheckpointId | None:
        """The checkpoint that this attempt resumed from, if any."""
        return next((link.restored for link in self.lineage if link.attempt == self.attempt), None)


class Ending(enum.Enum):
    """The way in which the ranks of a pod have exited."""

    SUCCEEDED = "succeeded"
    STOPPED = "stopped"
    """They were asked to stop and have exited by themselves, with any code, so they have finished any write."""
    FAILED = "failed"
    """At least one has exited with an error, and none was killed."""
    KILLED = "killed"
    """At least one was ended by a signal, possibly in the middle of a write."""


FAILURES = (Ending.FAILED, Ending.KILLED)


class Upload(NamedTuple):
    """A piece of a checkpoint that this pod uploads, and retries, independently of its other pieces."""

    checkpoint: CheckpointId
    number: int
    """The number of its tier, or a negative one for a piece that the source keeps elsewhere."""


class SourceDamagedError(Exception):
    """The pod's copy of a checkpoint is corrupt or has changed, so retrying its upload cannot succeed."""


class RestoreRefusedError(Exception):
    """The checkpoint may be intact, but this job must not restore it until the user has changed a setting."""


class CheckpointSource(ABC):
    """The checkpoints in this pod. Methods that have a default are for capabilities that a source may lack."""

    has_bounded_backlog: bool
    """Whether the job skips saves while uploads are pending, so that the uploader is certain to catch up."""

    def __init__(self, get_tiers: Callable[[], Tiers], get_replica_tiers: Callable[[], Tiers]) -> None:
        """Create the source.

        The tiers are passed as functions, because they depend on the pod's slot and the job's size.
        """
        self._get_tiers = get_tiers
        self._get_replica_tiers = get_replica_tiers
        self._upload_tiers: Tiers = {}
        """The tiers from which the current context uploads. The mapping is replaced and never modified."""

    # --- Attempts: methods for the event loop ---

    def list_local(self) -> tuple[CheckpointId, ...]:
        """Return the checkpoints of which this pod has its own part, newest first, without verifying them."""
        return list_snapshots(self._get_tiers())

    def list_reported(self) -> tuple[CheckpointId, ...]:
        """Return the local checkpoints that the agent reports to the operator."""
        return self.list_local()

    def list_automatic_saves(self) -> tuple[CheckpointId, ...]:
        """Return the automatic saves of which this pod has its own part or a replica."""
        return ()

    def discard_off_lineage(self, directive: Directive) -> None:
        """Forget the checkpoints of abandoned branches. The uploader later discards any that it has pinned."""
        is_kept = partial(is_on_lineage, tip=directive.attempt, attempts=directive.lineage)
        for checkpoint in discard_parts(self._get_tiers(), is_kept):
            logger.info("discarded snapshot %s, which is not on the current lineage", checkpoint)

    # --- Attempts: blocking methods ---

    @abstractmethod
    def verify(self, directive: Directive) -> tuple[CheckpointId, ...]:
        """Return the local checkpoints that the directive's attempt can restore, newest first. No rank is running."""

    @abstractmethod
    def prepare(self, directive: Directive, is_needed: Callable[[], bool]) -> None:
        """Do the part of a restore, if any, that must precede the start of the ranks. This is idempotent.

        Raises DamagedCheckpointError if the checkpoint is unusable, and BuffersBusyError, MemoryTierFull,
        StoreError or OSError otherwise. It ends early with an exception once `is_needed` returns False.
        """

    @abstractmethod
    def complete_restore(self, checkpoint: CheckpointId, attempt: int) -> None:
        """Fetch and verify what `prepare` has left out. The ranks wait for the result before they load anything.

        Raises the errors of `prepare`, or ShardCorrupt if only the pod's copy is corrupt, which the source then no
        longer lists.
        """

    # --- Uploads: methods for the event loop ---

    def count_uploads(self) -> int:
        """Return the number of uploads that make up this pod's part of a checkpoint."""
        return len(self._upload_tiers)

    def follow(self, context: UploadContext) -> set[CheckpointId]:
        """Cancel the uploads that a new context does not need, and return the checkpoints that were already uploaded.

        It does not need the ones off the lineage or, if the restored checkpoint is itself waiting for upload, any older
        one.
        """
        self._upload_tiers = self._get_tiers() if context.attempt else {}
        headers = self._list_headers()
        restored = context.restored
        is_restored_pending = any(header.pending and header.checkpoint == restored for _, header in headers)
        for number, header in headers:
            is_superseded = restored is not None and is_restored_pending and header.checkpoint < restored
            if header.pending and (is_superseded or not context.is_on_lineage(header.checkpoint)):
                self._upload_tiers[number].finish_upload(header.checkpoint)
        return {header.checkpoint for _, header in headers if header.persist and not header.pending}

    def list_pending(self) -> list[Upload]:
        """Return the uploads that have not finished, most urgent first. The upload thread calls this too."""
        pending = []
        for number, header in self._list_headers():
            if header.pending:
                pending.append(Upload(header.checkpoint, number))
        return sorted(pending, reverse=True)

    def _list_headers(self) -> list[tuple[int, PartHeader]]:
        return [(number, header) for number, tier in self._upload_tiers.items() for header in tier.list_snapshots()]

    def request_upload(self, checkpoint: CheckpointId) -> bool:
        """Make a checkpoint pending that was meant to stay in the pod. Returns whether that changed anything."""
        is_new = False
        for number, header in self._list_headers():
            if header.checkpoint == checkpoint and not header.persist:
                self._upload_tiers[number].request_upload(checkpoint)
                is_new = True
        return is_new

    def add_replicas(self, checkpoint: CheckpointId) -> set[int]:
        """Also upload the replicas of a lost pod until the next `follow`, and return the numbers of their shards."""
        replicas = self._get_replica_tiers()
        for tier in replicas.values():
            for header in tier.list_snapshots():
                if header.pending and header.checkpoint != checkpoint:
                    tier.finish_upload(header.checkpoint)
        self._upload_tiers = {**replicas, **self._upload_tiers}
        return set(replicas)

    def may_have_unsaved_checkpoint(self, context: UploadContext) -> bool:
        """Return whether a checkpoint may still become pending although the ranks have exited.

        The operator may request the upload of the newest part if that is only meant for the pods.
        """
        per_tier = [tier.list_snapshots() for tier in self._upload_tiers.values()]
        return any(headers and not headers[0].persist for headers in per_tier)

    def is_settled(self) -> bool:
        """Return whether `list_pending` covers everything that the ranks have written."""
        return True

    # --- Uploads: blocking methods ---

    @abstractmethod
    def upload(
        self, upload: Upload, put_shard: Callable[[ShardObject | None], None], is_needed: Callable[[], bool]
    ) -> None:
        """Pass the shard of a pending upload to `put_shard`, unless it has just vanished.

        It is protected from the job meanwhile. None stands for a shard that is already in the store.

        The upload stops being pending if this ends normally, with TransferCanceledError, or with an error in the
        data, which is raised as SourceDamagedError. After any other exception, it can be retried.
        """

    def upload_update(self, is_needed: Callable[[], bool]) -> bool:
        """Store what has changed between two checkpoints, and return False if there was nothing. Raises StoreError."""
        return False

    def abandon(self, checkpoint: CheckpointId) -> None:
        """Note that a checkpoint will never be committed."""
        return

    def has_final_update(self) -> bool:
        """Return whether what the last ranks have left besides their checkpoints waits for `upload_update`."""
        return False


@contextmanager
def finishing_upload(tier: PartTier, upload: Upload) -> Iterator[None]:
    """Record in a tier that an upload has ended, unless the block raises an error after which a retry can succeed."""
    checkpoint, number = upload
    try:
        yield
    except TransferCanceledError:
        tier.finish_upload(checkpoint)
        raise
    except (ShardCorrupt, FileChangedError) as error:
        tier.finish_upload(checkpoint)
        raise SourceDamagedError(f"its part {number} was replaced or fails its checksum") from error
    tier.finish_upload(checkpoint)
