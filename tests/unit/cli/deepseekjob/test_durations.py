"""Tests of the grammar of durations that --time and --older-than share."""

from datetime import timedelta

import pytest

from deepseekjob.project.durations import parse_duration


@pytest.mark.parametrize(
    ("text", "hours"),
    [("0s", 0), ("90m", 1.5), ("1.5h", 1.5), ("30d", 720), ("1d12h", 36), ("1:30:00", 1.5), ("2-12", 60)],
)
def test_duration_is_read(text: str, hours: float) -> None:
    assert parse_duration(text) == timedelta(hours=hours)


@pytest.mark.parametrize("text", ["", " ", "d", "90", "1:30", "-1d", "2w", "1M", "2026-01-05"])
def test_other_text_is_no_duration(text: str) -> None:
    assert parse_duration(text) is None
