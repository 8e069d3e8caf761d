"""Tests which batches have the same checksum, and which digests the agent compares."""

from collections import UserDict

import pytest

from ciuic.hook.resume.batch_digest import compute_checksum
from ciuic.ipc.checkpoint_directory import BatchDigest
from ciuic_agent.saves.restore.observer import compare_batches

torch = pytest.importorskip("torch")


@pytest.mark.parametrize("dtype", ["bool", "int64", "bfloat16", "complex64"])
def test_checksum_depends_only_on_the_values_and_their_order(dtype: str) -> None:
    rows = torch.eye(3).to(getattr(torch, dtype))
    state = torch.get_rng_state()
    views = [rows[:1, 0], rows[0, 0], rows[:0]]
    checksum = compute_checksum({"rows": rows, "views": views, "path": "/tmp/first"})
    assert checksum == compute_checksum(UserDict(path="/tmp/second", views=tuple(views), rows=rows.T))
    assert checksum != compute_checksum({"rows": rows.flip(0), "views": views})
    assert torch.equal(state, torch.get_rng_state())


def test_text_counts_without_tensors_and_an_iterator_is_not_read() -> None:
    assert compute_checksum([{"prompt": "a"}]) != compute_checksum([{"prompt": "b"}])
    batches = iter(["a"])
    assert compute_checksum(batches) is None and list(batches) == ["a"]


def test_only_the_first_batches_of_the_same_rank_and_world_size_are_compared() -> None:
    saved = [BatchDigest(10, 0, 2, 7), BatchDigest(10, 1, 2, 8)]
    first = BatchDigest(0, 0, 2, 7, follows_resume=True)
    assert compare_batches(saved, [first, BatchDigest(10, 1, 2, 9)]) is True
    assert compare_batches(saved, [first, BatchDigest(0, 1, 2, 7, follows_resume=True)]) is False
    assert compare_batches(saved, [BatchDigest(10, 0, 4, 9, follows_resume=True)]) is None
