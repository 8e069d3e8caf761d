"""Finds the checkpoints of a run and reads their manifests. A checkpoint exists if and only if its manifest does.

The name of a checkpoint in the store contains the UID of its writer, which only a listing reveals. The names of the
last listing are therefore cached.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.base import ObjectNotFoundError, Store, StoreRejectedError
from ciuic_store.manifest import DamagedCheckpointError, Manifest, UnsupportedVersion, read_manifest
from ciuic_store.repository.layout import RunLayout
from ciuic_store.repository.listing import OwnedListing
from ciuic_store.retention import Traits


class CheckpointCatalog:
    """Knows which checkpoints exist and under which names they are stored."""

    def __init__(self, store: Store, layout: RunLayout, listing: OwnedListing) -> None:
        self._store = store
        self._layout = layout
        self._listing = listing
        self._committed: dict[CheckpointId, str] | None = None
        """The name in the store of each checkpoint that was committed at the time of the last listing."""

    def list_checkpoints(self) -> list[CheckpointId]:
        """List the committed checkpoints, which are those that have a manifest."""
        return list(self.list_committed())

    def list_commit_times(self, uploaded: Mapping[CheckpointId, str] | None = None) -> dict[CheckpointId, datetime]:
        """Return the time at which the manifest of each committed checkpoint was written.

        The store may list a new manifest late. With the result of `list_uploaded`, such checkpoints are found too.
        """
        records = self._listing.list_records("manifests")
        committed = self._listing.index_checkpoints(records)
        times = {checkpoint: records[name].modified for checkpoint, name in committed.items()}
        for checkpoint, name in (uploaded or {}).items():
            if checkpoint not in committed and self._store.has_object(self._layout.get_manifest_key(name)):
                committed[checkpoint] = name
                times[checkpoint] = datetime.now(UTC)
        self._committed = committed
        return times

    def list_committed(self) -> dict[CheckpointId, str]:
        """Return the name in the store of each committed checkpoint, from a new listing."""
        self._committed = committed = self._listing.index_checkpoints(self._listing.list_records("manifests"))
        return committed

    def list_uploaded(self) -> dict[CheckpointId, str]:
        """Return the name in the store of each checkpoint that has objects in `steps/`, committed or not."""
        return self._listing.index_checkpoints(self._store.list_directories(self._layout.get_key("steps/")))

    def highest_attempt(self) -> int:
        """Return the highest attempt number that has uploaded a shard, committed or not, or 0 if none has."""
        return max((checkpoint.attempt for checkpoint in self.list_uploaded()), default=0)

    def locate(self, checkpoint: CheckpointId) -> str:
        """Return the name in the store of a committed checkpoint. Raises ObjectNotFoundError."""
        name = (self._committed or {}).get(checkpoint) or self.list_committed().get(checkpoint)
        if name is not None:
            return name
        name = self.list_uploaded().get(checkpoint) or self._layout.get_name(checkpoint)
        if not self._store.has_object(self._layout.get_manifest_key(name)):
            raise ObjectNotFoundError(f"the manifest of checkpoint {checkpoint} is not in {self._store.location}")
        return name

    def find_writer(self, checkpoint: CheckpointId) -> str:
        """Return the UID of the job that wrote a committed checkpoint."""
        return self.locate(checkpoint).removeprefix(str(checkpoint)).lstrip(".")

    def is_inherited(self, checkpoint: CheckpointId) -> bool:
        """Return whether an earlier owner committed the checkpoint, so that this job must not write it again."""
        committed = self._committed
        if committed is None:
            committed = self.list_committed()
        return committed.get(checkpoint) not in (None, self._layout.get_name(checkpoint))

    def get_manifest(self, checkpoint: CheckpointId) -> Manifest:
        """Read the manifest of a checkpoint.

        Raises DamagedCheckpointError, ObjectNotFoundError, or StoreRejectedError if its version is unsupported.
        """
        data, _ = self._store.get(self._layout.get_manifest_key(self.locate(checkpoint)))
        return _parse_manifest(data, checkpoint)

    def read_manifests(
        self, checkpoints: Sequence[CheckpointId]
    ) -> Iterator[tuple[CheckpointId, Manifest | DamagedCheckpointError | ObjectNotFoundError]]:
        """Read many manifests concurrently. Yield each checkpoint with its manifest, or with the error in its place.

        Raises StoreRejectedError if a version is unsupported.
        """
        contents = self._download_manifests(checkpoints)
        for checkpoint in checkpoints:
            data = next(contents, None)
            try:
                yield checkpoint, self.get_manifest(checkpoint) if data is None else _parse_manifest(data, checkpoint)
            except (DamagedCheckpointError, ObjectNotFoundError) as error:
                yield checkpoint, error

    def _download_manifests(self, checkpoints: Sequence[CheckpointId]) -> Iterator[bytes]:
        """Yield the contents in order, but end early if the job has deleted one since the listing."""
        with suppress(ObjectNotFoundError):
            yield from self._store.get_all([self._layout.get_manifest_key(self.locate(each)) for each in checkpoints])

    def read_traits(self, checkpoint: CheckpointId) -> Traits:
        """Read the facts that retention needs from a manifest. Raises ObjectNotFoundError."""
        try:
            return get_traits(self.get_manifest(checkpoint))
        except DamagedCheckpointError:
            return Traits(is_damaged=True)


def get_traits(manifest: Manifest) -> Traits:
    size_bytes = sum(shard.size_bytes for shard in manifest.shards)
    first = manifest.shards[0]
    return Traits(size_bytes, manifest.chunks, manifest.is_automatic, first.best, kept=first.kept or ())


def _parse_manifest(data: bytes, checkpoint: CheckpointId) -> Manifest:
    try:
        return read_manifest(data, checkpoint)
    except UnsupportedVersion as error:
        raise StoreRejectedError(str(error)) from error
