"""Pins the checkpoints from which a script has not provably continued or after which it has diverged, beyond
retention."""

import logging
from collections.abc import Callable
from contextlib import suppress

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.messages import PinOrders
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.pins import PinKind, PinRefusedError
from ciuic_store.repository import CheckpointRepository

logger = logging.getLogger(__name__)

MAX_PINS = {PinKind.UNVERIFIED: 2, PinKind.ABANDONED: 16, PinKind.FINITE: 4}
"""A run keeps this many pins of each kind: that of its first checkpoint, and those of the latest ones."""
REASONS = {
    PinKind.UNVERIFIED: "its resume was not verified",
    PinKind.ABANDONED: "the run could not start from it",
    PinKind.FINITE: "training diverged after it",
}


class ResumePins:
    def __init__(self, repository: CheckpointRepository) -> None:
        self._repository = repository
        self._done: set[tuple[PinKind, CheckpointId]] = set()
        """The current orders that have been carried out. They are not repeated, since a user may have removed the
        pin."""
        self._finite: CheckpointId | None = None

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
        if orders.pending is not None:
            unpinned.add(orders.pending)
        return unpinned

    def pin_finite(self, step: int, is_on_lineage: Callable[[CheckpointId], bool]) -> None:
        """Pin the script's newest own checkpoint in the store that is not after `step`. Raises StoreError."""
        candidates = (
            item for item in self._repository.catalog.list_checkpoints() if item.step <= step and is_on_lineage(item)
        )
        for checkpoint in sorted(candidates, reverse=True):
            if checkpoint == self._finite:
                return
            with suppress(ObjectNotFoundError, DamagedCheckpointError, PinRefusedError):
                if not self._repository.catalog.get_manifest(checkpoint).is_automatic:
                    self._add(PinKind.FINITE, checkpoint)
                    self._remove_unneeded(set())
                    self._finite = checkpoint
                    return

    def _add(self, kind: PinKind, checkpoint: CheckpointId) -> None:
        if any((pin.kind, pin.checkpoint) == (kind, checkpoint) for pin in self._repository.pins.read().values()):
            return
        manifest = self._repository.catalog.get_manifest(checkpoint)
        self._repository.retention.pin(manifest, user="DeepSeekJob", reason=REASONS[kind], expires=None, kind=kind)
        logger.info("pinned checkpoint %s because %s", checkpoint, REASONS[kind])

    def _remove_unneeded(self, judged: set[CheckpointId | None]) -> None:
        """Remove the pins for resumes that have since been `judged`, and those beyond MAX_PINS."""
        pins = self._repository.pins.read()
        oldest_first = sorted(pins, key=lambda key: (pins[key].checkpoint.attempt, pins[key].checkpoint.step))
        unneeded = [key for key, pin in pins.items() if pin.kind is PinKind.UNVERIFIED and pin.checkpoint in judged]
        for kind, limit in MAX_PINS.items():
            keys = [key for key in oldest_first if pins[key].kind is kind and key not in unneeded]
            unneeded += keys[1 : 1 - limit]
        for key in unneeded:
            self._repository.pins.remove(key)
