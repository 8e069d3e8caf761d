"""Stores and finds the objects of a run that belong to no checkpoint, such as logs, diagnostics and results."""

import io
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import msgspec

from ciuic_api.wire.fingerprint import Fingerprint
from ciuic_store.backends.base import ObjectNotFoundError, Store
from ciuic_store.backends.transfers import as_range_reader
from ciuic_store.repository.layout import RESULTS_DIRECTORY, RESULTS_LISTING, RunLayout
from ciuic_store.volume_watch import watch_volume


class RunFiles:
    """Handles plain objects, which are addressed by their name in the run."""

    def __init__(self, store: Store, layout: RunLayout) -> None:
        self._store = store
        self._layout = layout

    def put_file(self, name: str, content: Path | bytes, is_needed: Callable[[], bool] = lambda: True) -> str:
        """Upload a file that is not part of a checkpoint, such as a log or diagnostics, and return its URI.

        `name` is relative to the run. A file that is growing is uploaded up to its current size. Raises OSError if it
        cannot be read, StoreError after the store's retries, and TransferCanceledError once `is_needed` returns False.
        """
        with ExitStack() as stack:
            if isinstance(content, Path):
                with watch_volume(content):
                    reader = as_range_reader(stack.enter_context(content.open("rb")))
            else:
                reader = as_range_reader(io.BytesIO(content))
            reader.is_needed = is_needed
            self._store.upload(self._layout.get_key(name), reader, name.partition("/")[0])
        return self._store.get_uri(self._layout.get_key(name))

    def read_fingerprint(self) -> Fingerprint:
        """Return the settings with which the run was last trained. It has no fields if it is missing or unreadable."""
        try:
            data, _ = self._store.get(self._layout.get_key("fingerprint.json"))
            return msgspec.json.decode(data, type=dict[str, tuple[str, ...]])
        except (ObjectNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
            return {}

    def put_fingerprint(self, fingerprint: Fingerprint) -> None:
        """Replace the record of the settings with which the run is trained."""
        self._store.put(self._layout.get_key("fingerprint.json"), msgspec.json.encode(fingerprint))

    def find_results(self) -> str | None:
        """Return the URI of the published results, or None unless they are complete."""
        if not self._store.has_object(self._layout.get_key(RESULTS_DIRECTORY, RESULTS_LISTING)):
            return None
        return self._store.get_uri(self._layout.get_key(RESULTS_DIRECTORY, ""))

    def measure_directories(self) -> dict[str, int]:
        """Return the size in bytes of the run's large directories without checkpoints. This lists every object."""
        names = (RESULTS_DIRECTORY, "diagnostics", "logs", "archive")
        return {
            name: sum(entry.size_bytes for entry in self._store.list(self._layout.get_key(name, ""))) for name in names
        }
