"""Pins the checkpoints from which a script has not provably continued, so that its later saves cannot evict them."""

import logging
from contextlib import suppress

from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import PinOrders
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.pins import PinKind, PinRefusedError
from ciuic_store.repository import CheckpointRepository

logger = logging.getLogger(__name__)

MAX_PINS = {PinKind.UNVERIFIED: 2, PinKind.ABANDONED: 16}
"""A run keeps this many pins of each kind: that of its first checkpoint, and those of the latest ones."""
REASONS = {PinKind.UNVERIFIED: "its resume was not verified", PinKind.ABANDONED: "the script could not load it"}


class ResumePins:
    def __init__(self, repository: CheckpointRepository) -> None:
        self._repository = repository
        self._done: set[tuple[PinKind, CheckpointId]] = set()
        """The current orders that have been carried out. They are not repeated, since a user may have removed the pin."""

    def apply(self, orders: PinOrders) -> set[CheckpointId]:
        """Add and remove pins, and return the checkpoints that must be kept but have none yet. Raises StoreError."""
        wanted = {(PinKind.ABANDONED, checkpoint) for checkpoint in orders.abandoned}
        if orders.unverified is not None and orders.unverified not in orders.abandoned:
            wanted.add((PinKind.UNVERIFIED, orders.unverified))
        self._done &= wanted
        for kind, checkpoint in sorted(wanted - self._done):
            # A checkpoint that is not committed yet is tried again by the next call.
            with suppress(ObjectNotFoundError, DamagedCheckpointError, PinRefusedError):
                self._add(kind, checkpoint)
                self._done.add((kind, checkpoint))
        if wanted or orders.verified is not None:
            self._remove_unneeded({orders.verified, *orders.abandoned})
        unpinned = {checkpoint for _, checkpoint in wanted - self._done}
        return unpinned if orders.pending is None else unpinned | {orders.pending}

    def _add(self, kind: PinKind, checkpoint: CheckpointId) -> None:
        if any((pin.kind, pin.checkpoint) == (kind, checkpoint) for pin in self._repository.pins.read().values()):
            return
        manifest = self._repository.get_manifest(checkpoint)
        self._repository.pin(manifest, user="DeepSeekJob", reason=REASONS[kind], expires=None, kind=kind)
        logger.info("pinned checkpoint %s because %s", checkpoint, REASONS[kind])

    def _remove_unneeded(self, judged: set[CheckpointId | None]) -> None:
        pins = self._repository.pins.read()
        oldest_first = sorted(pins, key=lambda key: (pins[key].checkpoint.attempt, pins[key].checkpoint.step))
        unneeded = [key for key, pin in pins.items() if pin.kind is PinKind.UNVERIFIED and pin.checkpoint in judged]
        for kind, limit in MAX_PINS.items():
            keys = [key for key in oldest_first if pins[key].kind is kind and key not in unneeded]
            unneeded += keys[1 : 1 - limit]
        for key in unneeded:
            self._repository.pins.remove(key)
