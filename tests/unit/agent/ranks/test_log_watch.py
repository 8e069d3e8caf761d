"""Tests of log rule matching, with a fake clock."""

import pytest

from ciuic_agent.ranks.log_watch import QUOTED_CHARACTERS, LogWatcher
from ciuic_api.wire.messages import LogObservation, LogPattern

FATAL = LogPattern(name="fatal", pattern=r"CUDA error: \w+")
BEATS = LogPattern(name="beats", pattern=r"^step \d+", stop="^done$", report_absence=True)


class Harness:
    def __init__(self) -> None:
        self.now = 100.0
        self.change_count = 0
        self.watcher = LogWatcher(lambda: self.now, self._count_change)
        self.watcher.set_rules((FATAL, BEATS))

    def _count_change(self) -> None:
        self.change_count += 1

    def get_states(self) -> dict[str, LogObservation]:
        return {state.name: state for state in self.watcher.get_states()}


@pytest.fixture
def ranks() -> Harness:
    return Harness()


def test_first_match_is_reported_once_with_its_rank(ranks: Harness) -> None:
    assert list(ranks.get_states()) == ["beats"], "error rules are reported only after a match"
    ranks.watcher.match_line(3, "12:00 CUDA error: unspecified launch failure", is_complete=True)
    ranks.now += 2
    ranks.watcher.match_line(1, "CUDA error: again", is_complete=True)
    observed = ranks.get_states()["fatal"]
    assert (observed.rank, observed.line) == (3, "12:00 CUDA error: unspecified launch failure")
    assert (observed.first_seconds_ago, observed.seen_seconds_ago, ranks.change_count) == (2.0, 0.0, 1)
    assert list(ranks.watcher.list_matched()) == [("fatal", False)]


def test_expected_output_is_tracked_until_the_stop_pattern(ranks: Harness) -> None:
    ranks.now += 5
    assert ranks.get_states()["beats"] == LogObservation(name="beats", pattern=BEATS.pattern, watched_seconds=5.0)
    ranks.watcher.match_line(0, "step 1", is_complete=True)
    ranks.now += 30
    assert ranks.get_states()["beats"].seen_seconds_ago == 30.0 and not ranks.get_states()["beats"].stopped
    ranks.watcher.match_line(0, "done", is_complete=True)
    assert ranks.get_states()["beats"].stopped and ranks.change_count == 2


def test_incomplete_line_matches_only_expected_output(ranks: Harness) -> None:
    """The rest of the line could change whether an error or stop pattern matches."""
    ranks.watcher.match_line(0, "CUDA error: no", is_complete=False)
    for partial_line in ("done", "step 1 ..."):
        ranks.watcher.match_line(0, partial_line, is_complete=False)
    (observed,) = ranks.get_states().values()
    assert (observed.name, observed.seen_seconds_ago, observed.stopped) == ("beats", 0.0, False)


def test_new_attempt_clears_matches(ranks: Harness) -> None:
    ranks.watcher.match_line(0, "step 1", is_complete=True)
    ranks.watcher.match_line(0, "CUDA error: x", is_complete=True)
    ranks.now += 9
    ranks.watcher.begin_attempt()
    assert ranks.get_states() == {"beats": LogObservation(name="beats", pattern=BEATS.pattern, watched_seconds=0.0)}


def test_rules_may_change_while_ranks_run(ranks: Harness) -> None:
    ranks.watcher.match_line(0, "step 1", is_complete=True)
    ranks.watcher.match_line(0, "CUDA error: x", is_complete=True)
    ranks.now += 4
    ranks.watcher.set_rules((FATAL, LogPattern(name="beats", pattern="^epoch", report_absence=True)))
    observed = ranks.get_states()
    assert observed["fatal"].first_seconds_ago == 4.0, "an unchanged rule keeps its history"
    assert observed["beats"] == LogObservation(name="beats", pattern="^epoch", watched_seconds=0.0)
    ranks.watcher.set_rules(())
    assert ranks.get_states() == {}
    ranks.watcher.match_line(0, "CUDA error: x", is_complete=True)


def test_invalid_pattern_is_logged_and_other_rules_still_apply(
    ranks: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    ranks.watcher.set_rules((LogPattern(name="bad", pattern="("), FATAL))
    assert len(caplog.messages) == 1 and caplog.messages[0].startswith("ignoring invalid log rule bad: ")
    ranks.watcher.match_line(0, "CUDA error: x", is_complete=True)
    assert list(ranks.get_states()) == ["fatal"]


def test_long_lines_are_cut(ranks: Harness) -> None:
    ranks.watcher.match_line(0, "CUDA error: " + "x" * 10_000, is_complete=True)
    assert len(ranks.get_states()["fatal"].line) == QUOTED_CHARACTERS


@pytest.mark.parametrize("pattern", [".*.*.*.*x", "(a+)+x", "[[:alpha:]]x", r"\p{Han}ax"])
def test_patterns_are_matched_by_re2(ranks: Harness, pattern: str) -> None:
    """A backtracking engine would not finish the first two patterns, and Python's would misread the others."""
    ranks.watcher.set_rules((LogPattern(name="rule", pattern=pattern),))
    ranks.watcher.match_line(0, "a" * 1024, is_complete=True)
    assert not ranks.get_states()
    ranks.watcher.match_line(0, "\udcff 错ax", is_complete=True)
    assert list(ranks.get_states()) == ["rule"]


def test_matching_line_is_classified_before_it_is_cut(ranks: Harness) -> None:
    ranks.watcher.match_line(0, f"CUDA error: {'x' * 2000} out of memory", is_complete=True)
    assert ranks.get_states()["fatal"].signature.endswith("OutOfMemory")
