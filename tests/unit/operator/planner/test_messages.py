"""Tests how fragments are composed into status messages."""

import pytest

from ciuic_operator.model.status import join_sentences


@pytest.mark.parametrize(
    ("parts", "expected"),
    [
        (("rank 1 failed", "", "Restarting."), "Rank 1 failed. Restarting."),
        (("spec.nodes is invalid", "podTemplate changed. "), "spec.nodes is invalid. podTemplate changed."),
        ((" ",), ""),
    ],
    ids=["fragments", "field names", "blank"],
)
def test_join_sentences(parts: tuple[str, ...], expected: str) -> None:
    assert join_sentences(*parts) == expected
