"""Calls between the agents of one attempt, over the connections that also carry checkpoints.

`call` runs a function that another pod has registered. `gather` exchanges one value among several pods through slot 0,
which also makes it a barrier. Neither needs the operator once it has sent the addresses.
"""

import threading
import time
from collections.abc import Callable, Sequence
from http.client import HTTPSConnection
from typing import Any, TypeVar

import msgspec

from ciuic_agent.peers import transfer
from ciuic_api.wire.messages import Directive, Listener
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.backends.transfers import TransferCanceledError

Value = TypeVar("Value")
Argument = TypeVar("Argument")
GATHER = "gather"
WAIT_SECONDS = 0.2
"""Slot 0 keeps a request of `gather` open for this long, because it serves only some pods at a time."""
MAX_REQUESTS_PER_SECOND = 100


class _Contribution(msgspec.Struct, frozen=True):
    name: str
    slot: int
    slots: tuple[int, ...]
    value: bytes | None
    """None tells the other pods that this one has given up."""


class _Round(msgspec.Struct, frozen=True):
    values: list[bytes] | None = None
    has_failed: bool = False


class PodGroup:
    """Any thread may call the methods. `call` and `gather` block."""

    def __init__(self) -> None:
        self.token = ""
        """The bearer token that peers of the latest attempt must present. If it is empty, no peer is authorized."""
        self.listeners: dict[int, Listener] = {}
        self._attempt = self._slot = 0
        self._functions: dict[str, Callable[[bytes], object]] = {}
        self._connections: dict[int, tuple[Listener, HTTPSConnection]] = {}
        self._rounds: dict[str, dict[int, bytes]] = {}
        self.has_failed = False
        self.unreachable: set[int] = set()
        """The slots whose last call has failed. A pod that is still starting answers, although without a result."""
        self._changed = threading.Condition()

    def apply_directive(self, directive: Directive) -> None:
        """A pod that is listed without an address keeps its previous one."""
        self.token = directive.token
        self.listeners = self.listeners | {slot: item for slot, item in enumerate(directive.listeners) if item}

    def begin_attempt(self, attempt: int, slot: int) -> None:
        """Stop answering for earlier attempts."""
        if attempt != self._attempt:
            self._functions = {}
            self._rounds = {}
            self.has_failed = False
            self.unreachable = set()
            self._attempt = attempt
            self._slot = slot
            self.register(GATHER, self._contribute, _Contribution)

    def register(self, name: str, function: Callable[[Argument], object], kind: type[Argument]) -> None:
        self._functions[f"{self._attempt}/{name}"] = lambda body: function(msgspec.json.decode(body, type=kind))

    def answer(self, name: str, body: bytes) -> bytes:
        """Run a registered function for a peer. The answer is `null` if there is none."""
        function = self._functions.get(name)
        return msgspec.json.encode(function(body) if function else None)

    def call(
        self,
        slot: int,
        attempt: int,
        name: str,
        argument: object,
        kind: type[Value],
        timeout_seconds: float = transfer.TIMEOUT_SECONDS,
    ) -> Value | None:
        """Return the result of a function in another pod, or None if that is unreachable or not in this attempt."""
        listener = self.listeners.get(slot)
        body = msgspec.json.encode(argument)
        known, connection = self._connections.pop(slot, (None, None))
        if connection is not None and (known != listener or connection.sock is None):
            connection.close()
            connection = None
        if listener is None:
            return None
        try:
            connection = connection or transfer.connect(listener)
            answer = transfer.post(connection, self.token, f"{attempt}/{name}", body, timeout_seconds)
        except StoreUnreachableError:
            self.unreachable.add(slot)
            return None
        self.unreachable.discard(slot)
        if name == GATHER:
            connection.close()
        else:
            self._connections[slot] = listener, connection
        optional: Any = kind | None
        result: Value | None = msgspec.json.decode(answer, type=optional)
        return result

    def gather(
        self, name: str, value: Value, slots: Sequence[int], is_needed: Callable[[], bool], timeout_seconds: float
    ) -> list[Value] | None:
        """Return the value that each of `slots` passes under this name. Repeating a call gives the same result.

        Returns None once any pod has missed a deadline in this attempt. Raises TransferCanceledError.
        """
        if len(slots) == 1:
            return [value]
        deadline = time.monotonic() + timeout_seconds
        while not self.has_failed:
            if not is_needed():
                raise TransferCanceledError
            is_late = time.monotonic() > deadline
            contribution = _Contribution(
                name, self._slot, tuple(slots), None if is_late else msgspec.json.encode(value)
            )
            if self._slot == 0:
                result = self._contribute(contribution)
            else:
                result = self.call(0, self._attempt, GATHER, contribution, _Round) or _Round()
            if result.values is not None:
                return [msgspec.json.decode(item, type=type(value)) for item in result.values]
            self.has_failed |= result.has_failed or is_late
            time.sleep(len(slots) / MAX_REQUESTS_PER_SECOND)
        return None

    def _contribute(self, contribution: _Contribution) -> _Round:
        with self._changed:
            values = self._rounds.setdefault(contribution.name, {})
            if contribution.value is None:
                self.has_failed = True
            else:
                values.setdefault(contribution.slot, contribution.value)
            self._changed.notify_all()
            is_complete = self._changed.wait_for(lambda: values.keys() >= set(contribution.slots), WAIT_SECONDS)
            if is_complete and not self.has_failed:
                return _Round([values[slot] for slot in contribution.slots])
            return _Round(has_failed=self.has_failed)
