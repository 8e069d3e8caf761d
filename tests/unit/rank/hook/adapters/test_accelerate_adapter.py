"""Tests which batch of Accelerate's loaders counts as trained. The differential suite runs the real library."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import MagicMock

import pytest

from ciuic.hook.adapters import accelerate


@pytest.fixture
def consumed(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    batches: list[object] = []
    monkeypatch.setattr(
        accelerate, "checkpoints", MagicMock(stages=MagicMock(is_running=False), consume_batch=batches.append)
    )
    monkeypatch.setattr(accelerate, "pytorch", MagicMock())
    return batches


def load(*batches: object) -> Iterator[object]:
    yield from accelerate._iterate(iter, batches)


def test_skipped_and_evaluated_batches_do_not_count(consumed: list[object]) -> None:
    endless = load(*["sample"] * 9)
    for batch in load("skipped", "first", "second"):
        if batch != "skipped":
            assert list(load("evaluated")) == [next(load("evaluated", "unread"))]
            accelerate._backward(MagicMock(), None)
        next(endless)
    assert consumed == ["first", "second"]


def test_batch_of_a_prefetching_thread_is_unknown(consumed: list[object]) -> None:
    batches = load("first", "second")
    with ThreadPoolExecutor() as pool:
        assert pool.submit(batches.__next__).result() == "first"
    accelerate._backward(MagicMock(), None)
    assert consumed == [None]
