"""Tests when a spare gives up the copy of a terminating pod's final checkpoint."""

import threading
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.peers import handoff
from ciuic_api.names import SPARE
from ciuic_api.wire.messages import Directive, Handoff
from ciuic_store.backends.transfers import TransferCanceledError
from tools.processes.waiting import eventually

FINAL = CheckpointId(7, 1)


@pytest.mark.parametrize(("slot", "is_finished"), [(SPARE, True), (1, True), (0, False)])
async def test_copy_outlives_the_drain_unless_the_spare_gets_another_slot(
    monkeypatch: pytest.MonkeyPatch, slot: int, is_finished: bool
) -> None:
    has_begun = threading.Event()
    may_continue = threading.Event()
    outcomes = list[bool]()

    def copy_parts(*arguments: Any) -> None:
        is_needed: Callable[[], bool] = arguments[-1]
        has_begun.set()
        may_continue.wait()
        outcomes.append(is_needed())
        if not outcomes[-1]:
            raise TransferCanceledError

    monkeypatch.setattr(handoff, "copy_parts", copy_parts)
    receiver = handoff.HandoffReceiver(Mock(), lambda: None)
    order = Handoff(slot=1, checkpoint=FINAL, source=Mock())
    receiver.apply_directive(Directive(attempt=1, run=False, slot=SPARE, handoff=order))
    await eventually("the copy begins", has_begun.is_set)
    receiver.apply_directive(Directive(attempt=2, run=False, slot=slot))  # A peer's replica has ended the drain.
    may_continue.set()
    await eventually("the copy ends", lambda: receiver.received or receiver.slot is None)
    assert outcomes == [is_finished]
    assert receiver.received == ((FINAL,) if is_finished else ())
