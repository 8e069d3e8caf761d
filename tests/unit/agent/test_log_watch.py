"""Tests of log rule matching, with a fake clock."""

import pytest

from ciuic_api.wire.messages import FailureKind, LogObservation, LogPattern
from ciuic_trainer.agent.ranks.log_watch import QUOTED_CHARACTERS, LogWatcher

FATAL = LogPattern(name="fatal", pattern=r"CUDA error: \w+")
BEATS = LogPattern(name="beats", pattern=r"^step \d+", stop="^done$", report_absence=True)


class Watched:
    def __init__(self) -> None:
        self.now = 100.0
        self.told = 0
        self.watch = LogWatcher(lambda: self.now, self._tell)
        self.watch.set_rules((FATAL, BEATS))

    def _tell(self) -> None:
        self.told += 1

    def seen(self) -> dict[str, LogObservation]:
        return {one.name: one for one in self.watch.get_states()}


@pytest.fixture
def ranks() -> Watched:
    return Watched()


def test_first_match_is_reported_once_with_its_rank(ranks: Watched) -> None:
    assert list(ranks.seen()) == ["beats"], "error rules are reported only after a match"
    ranks.watch.match_line(3, "12:00 CUDA error: unspecified launch failure", is_complete=True)
    ranks.now += 2
    ranks.watch.match_line(1, "CUDA error: again", is_complete=True)
    found = ranks.seen()["fatal"]
    assert (found.rank, found.line) == (3, "12:00 CUDA error: unspecified launch failure")
    assert (found.first_seconds_ago, found.seen_seconds_ago, ranks.told) == (2.0, 0.0, 1)
    assert list(ranks.watch.list_matched()) == [("fatal", False)]


def test_expected_output_is_tracked_until_the_stop_pattern(ranks: Watched) -> None:
    ranks.now += 5
    assert ranks.seen()["beats"] == LogObservation(name="beats", pattern=BEATS.pattern, watched_seconds=5.0)
    ranks.watch.match_line(0, "step 1", is_complete=True)
    ranks.now += 30
    assert ranks.seen()["beats"].seen_seconds_ago == 30.0 and not ranks.seen()["beats"].stopped
    ranks.watch.match_line(0, "done", is_complete=True)
    assert ranks.seen()["beats"].stopped and ranks.told == 2


def test_incomplete_line_matches_only_expected_output(ranks: Watched) -> None:
    """The rest of the line could change whether an error or stop pattern matches."""
    ranks.watch.match_line(0, "CUDA error: no", is_complete=False)
    for begun in ("done", "step 1 ..."):
        ranks.watch.match_line(0, begun, is_complete=False)
    (found,) = ranks.seen().values()
    assert (found.name, found.seen_seconds_ago, found.stopped) == ("beats", 0.0, False)


def test_new_attempt_clears_matches(ranks: Watched) -> None:
    ranks.watch.match_line(0, "step 1", is_complete=True)
    ranks.watch.match_line(0, "CUDA error: x", is_complete=True)
    ranks.now += 9
    ranks.watch.begin_attempt()
    assert ranks.seen() == {"beats": LogObservation(name="beats", pattern=BEATS.pattern, watched_seconds=0.0)}


def test_rules_may_change_while_ranks_run(ranks: Watched) -> None:
    ranks.watch.match_line(0, "step 1", is_complete=True)
    ranks.watch.match_line(0, "CUDA error: x", is_complete=True)
    ranks.now += 4
    ranks.watch.set_rules((FATAL, LogPattern(name="beats", pattern="^epoch", report_absence=True)))
    found = ranks.seen()
    assert found["fatal"].first_seconds_ago == 4.0, "an unchanged rule keeps its history"
    assert found["beats"] == LogObservation(name="beats", pattern="^epoch", watched_seconds=0.0)
    ranks.watch.set_rules(())
    assert ranks.seen() == {}
    ranks.watch.match_line(0, "CUDA error: x", is_complete=True)


def test_invalid_pattern_is_logged_and_other_rules_still_apply(
    ranks: Watched, caplog: pytest.LogCaptureFixture
) -> None:
    ranks.watch.set_rules((LogPattern(name="bad", pattern="("), FATAL))
    assert len(caplog.messages) == 1 and caplog.messages[0].startswith("ignoring invalid log rule bad: ")
    ranks.watch.match_line(0, "CUDA error: x", is_complete=True)
    assert list(ranks.seen()) == ["fatal"]


def test_long_lines_are_cut(ranks: Watched) -> None:
    ranks.watch.match_line(0, "CUDA error: " + "x" * 10_000, is_complete=True)
    assert len(ranks.seen()["fatal"].line) == QUOTED_CHARACTERS


@pytest.mark.parametrize("pattern", [".*.*.*.*x", "(a+)+x", "[[:alpha:]]x", r"\p{Han}ax"])
def test_patterns_are_matched_by_re2(ranks: Watched, pattern: str) -> None:
    """A backtracking engine would not finish the first two patterns, and Python's would misread the others."""
    ranks.watch.set_rules((LogPattern(name="rule", pattern=pattern),))
    ranks.watch.match_line(0, "a" * 1024, is_complete=True)
    assert not ranks.seen()
    ranks.watch.match_line(0, "\udcff 错ax", is_complete=True)
    assert list(ranks.seen()) == ["rule"]


def test_matching_line_is_classified_before_it_is_cut(ranks: Watched) -> None:
    ranks.watch.match_line(0, f"CUDA error: {'x' * 2000} out of memory", is_complete=True)
    assert ranks.seen()["fatal"].kind is FailureKind.OUT_OF_MEMORY
