"""Names, stores and lists chunks, which hold the contents of a script's files.

A chunk never changes, and several checkpoints can refer to it. Its name contains the slot and the checkpoint for which
it was uploaded. `ciuic_store.chunks` decides what goes into a chunk.
"""

import re
import uuid
from collections.abc import Collection, Iterable, Iterator, Mapping

from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.base import Store
from ciuic_store.backends.transfers import RangeReader
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.repository.layout import RunLayout
from ciuic_store.repository.requests import request_each

CHUNK_NAME = re.compile(r"\d{1,9}/(?P<step>\d{1,18})\.a(?P<attempt>\d{1,18})\.[\w-]*\.\w+")

RESULT_MARK = "result_"
"""The random part of a name begins with this if the chunk has results without a checkpoint. Retention spares it."""


class ChunkStore:
    """Handles the run's `chunks/` directory."""

    def __init__(self, store: Store, layout: RunLayout) -> None:
        self._store = store
        self._layout = layout

    def name_chunk(self, checkpoint: CheckpointId, slot: int, mark: str = "") -> str:
        """Return a new, unique name for a chunk that a slot uploads for a checkpoint."""
        return f"{slot}/{self._layout.get_name(checkpoint)}.{mark}{uuid.uuid4().hex[:12]}"

    def get_chunk_key(self, chunk: str) -> str:
        """Return the object key of a chunk. Raises DamagedCheckpointError if its name is invalid."""
        if not CHUNK_NAME.fullmatch(chunk):  # The name may come from the store.
            raise DamagedCheckpointError(f"its chunk {chunk!r:.100} has an invalid name")
        return self._layout.get_key("chunks", chunk)

    def rename_chunk(self, chunk: str, checkpoint: CheckpointId) -> str:
        """Return the name that a chunk would have if it had been uploaded for another checkpoint."""
        return re.sub(r"/\d+\.a\d+\.", f"/{checkpoint}.", chunk, count=1)

    def read_chunk(self, chunk: str, span: range) -> bytes:
        """Read from a chunk without verifying it."""
        return b"".join(self._store.read_ranges([(self.get_chunk_key(chunk), span)], lambda: True))

    def put_chunk(self, chunk: str, body: RangeReader) -> None:
        """Upload a chunk."""
        self._store.upload(self.get_chunk_key(chunk), body)

    def list_chunks(self, prefix: str = "") -> dict[str, int]:
        """Return the size in bytes of each chunk."""
        directory = self._layout.get_key("chunks/")
        return {entry.key.removeprefix(directory): entry.size_bytes for entry in self._store.list(directory + prefix)}

    def count_chunks(self, checkpoint: CheckpointId) -> int:
        """Return the number of chunks that this job has uploaded for a checkpoint."""
        return sum(f"/{self._layout.get_name(checkpoint)}." in chunk for chunk in self.list_chunks())

    def find_chunks(self, chunks: Collection[str]) -> dict[str, int]:
        """Return the size in bytes of those chunks that the store lists.

        Those of one pod are found without listing the others.
        """
        prefixes = {f"{chunk.partition('/')[0]}/" for chunk in chunks if CHUNK_NAME.fullmatch(chunk)}
        if not prefixes:
            return {}
        listed = self.list_chunks(prefixes.pop() if len(prefixes) == 1 else "")
        return {chunk: listed[chunk] for chunk in chunks if chunk in listed}

    def find_missing_chunk(self, sizes: Mapping[str, int]) -> str | None:
        """Return the first chunk that is absent or shorter than its size in bytes, or None if there is none."""
        return next(self.find_missing_chunks(sizes), None)

    def find_missing_chunks(self, sizes: Mapping[str, int], listed: Mapping[str, int] | None = None) -> Iterator[str]:
        """Yield the chunks that are absent or too short. The store is asked for each one that its listing lacks.

        `listed` is an earlier result of `list_chunks`, which saves a new listing.
        """
        if listed is None:
            listed = self.find_chunks(sizes)
        for chunk, size_bytes in sizes.items():
            if listed.get(chunk, -1) >= size_bytes:
                continue
            if not CHUNK_NAME.fullmatch(chunk) or not self._store.has_object(self.get_chunk_key(chunk), size_bytes):
                yield chunk

    def delete_chunks(self, chunks: Iterable[str]) -> None:
        """Delete chunks without checking whether a checkpoint needs them."""
        request_each(self._store.delete, list(map(self.get_chunk_key, chunks)))


def is_result_chunk(chunk: str) -> bool:
    return chunk.rpartition(".")[2].startswith(RESULT_MARK)
