"""Pins, which keep a checkpoint from being deleted. Each is one object that is written once:

pins/<step>.a<attempt>.<random ID>.json

A key is never reused, so removing one pin cannot remove another. `repository/retention.py` orders pins against
deletions.
"""

import enum
import re
import uuid
from contextlib import suppress
from datetime import datetime
from typing import Annotated

import msgspec

from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.base import ObjectNotFoundError, Store

_NAME = re.compile(r"(?P<step>\d{1,18})\.a(?P<attempt>\d{1,18})\.\w+\.json")


class PinRefusedError(Exception):
    """The deletion of the checkpoint began before the pin was stored."""


class PinKind(enum.StrEnum):
    """The cause for which a job has pinned one of its own checkpoints."""

    UNVERIFIED = "Unverified"
    ABANDONED = "Abandoned"
    FINITE = "Finite"


class Pin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    checkpoint: CheckpointId
    user: str | None = None
    """The name that the creator has given. It is not verified."""
    reason: str | None = None
    kind: PinKind | None = None
    expires: Annotated[datetime, msgspec.Meta(tz=True)] | None = None

    def is_active(self, now: datetime) -> bool:
        return self.expires is None or now < self.expires

    def describe(self) -> str:
        user = f" by {self.user}" if self.user else ""
        expiry = f" until {self.expires:%Y-%m-%dT%H:%M:%SZ}" if self.expires else ""
        reason = f" ({self.reason})" if self.reason else ""
        return f"pinned{user}{expiry}{reason}"


class PinSet:
    def __init__(self, store: Store, prefix: str) -> None:
        self._store = store
        self._prefix = f"{prefix}/pins/"
        self._known: dict[str, Pin] = {}

    def read(self) -> dict[str, Pin]:
        """Return all pins by their key, including expired ones. A pin that cannot be decoded never expires."""
        pins = {}
        for entry in self._store.list(self._prefix):
            if match := _NAME.fullmatch(entry.key.removeprefix(self._prefix)):
                checkpoint = CheckpointId(int(match["step"]), int(match["attempt"]))
                with suppress(ObjectNotFoundError):
                    pins[entry.key] = self._known.get(entry.key) or self._read_pin(entry.key, checkpoint)
        self._known = pins
        return pins

    def _read_pin(self, key: str, checkpoint: CheckpointId) -> Pin:
        try:
            pin = msgspec.json.decode(self._store.get(key)[0], type=Pin)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return Pin(checkpoint=checkpoint, reason="the record of this pin cannot be read")
        return msgspec.structs.replace(pin, checkpoint=checkpoint)

    def list_protected(self, now: datetime) -> set[CheckpointId]:
        active = (pin for pin in self.read().values() if pin.is_active(now))
        return {pin.checkpoint for pin in active}

    def add(self, pin: Pin) -> str:
        """Store a pin and return its key. Only `RetentionExecutor.pin` can tell whether it has come in time."""
        key = f"{self._prefix}{pin.checkpoint}.{uuid.uuid4().hex[:12]}.json"
        self._store.put(key, msgspec.json.encode(pin))
        return key

    def remove(self, key: str) -> None:
        self._store.delete(key)
