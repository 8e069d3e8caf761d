"""Reads the code snapshots of jobs with `spec.code`, and records the package versions that were resolved for them.

A snapshot is named by its digest. The first pod that resolves its packages in an image records the versions, and the
other pods install those.
"""

import uuid
from collections.abc import Iterator
from contextlib import suppress

from ciuic_api.wire.agent_config import get_code_key
from ciuic_store.backends.base import PART_BYTES, ObjectNotFoundError, Store, WriteConflictError
from ciuic_store.manifest import list_blocks
from ciuic_store.repository.access import StoreAccess
from ciuic_store.repository.files import RunFiles
from ciuic_store.repository.layout import RunLayout, get_basename


class CodeStore:
    """Handles the run's `code/` directory."""

    def __init__(self, store: Store, layout: RunLayout, access: StoreAccess) -> None:
        self._store = store
        self._layout = layout
        self._access = access

    def get_code_uri(self, digest: str) -> str:
        """Return the URI of the code snapshot with this digest."""
        return self._store.get_uri(get_code_key(self._layout.prefix, digest))

    def read_code(self, digest: str) -> Iterator[bytes]:
        """Stream a compressed code snapshot. Raises ObjectNotFoundError immediately if it has not been uploaded."""
        key = get_code_key(self._layout.prefix, digest)
        size_bytes = next((entry.size_bytes for entry in self._store.list(key) if entry.key == key), None)
        if size_bytes is None:
            return iter([self._store.get(key)[0]])  # The store may list a new object late.
        parts = [(key, block) for block in list_blocks(size_bytes, PART_BYTES)]
        return self._store.read_ranges(parts, lambda: True)

    def copy_code(self, target: RunFiles) -> None:
        """Copy the code snapshots and the recorded package versions to another run."""
        for key in self._store.list_files(self._layout.get_key("code/")):
            target.put_file(f"code/{get_basename(key)}", self._store.get(key)[0])

    def read_requirements(self, digest: str, image_hash: str) -> str | None:
        """Return the package versions that were resolved for a snapshot in an image, or None if there are none yet."""
        key = get_code_key(self._layout.prefix, digest, f"{image_hash}.requirements.txt")
        try:
            return self._store.get(key)[0].decode(errors="replace")
        except ObjectNotFoundError:
            return None

    def record_requirements(self, digest: str, image_hash: str, text: str) -> str:
        """Record resolved package versions unless another pod has done so, and return those that apply."""
        if not self._store.has_create_if_absent:
            self._access.probe(uuid.uuid4().hex)
        if self.read_requirements(digest, image_hash) is None:
            with suppress(WriteConflictError):
                self._store.put(
                    get_code_key(self._layout.prefix, digest, f"{image_hash}.requirements.txt"), text.encode(), new=True
                )
        return self.read_requirements(digest, image_hash) or text
