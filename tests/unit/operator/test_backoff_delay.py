"""Tests for the exponential backoff formula."""

from ciuic_operator.core.backoff import backoff_seconds


def test_delay_doubles_up_to_the_maximum() -> None:
    assert [backoff_seconds(failures, 0.5, 3.0) for failures in (0, 1, 2, 3, 4, 10**6)] == [0.5, 0.5, 1, 2, 3, 3]
