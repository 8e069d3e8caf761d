"""Matching of the ranks' output against the job's log rules."""

import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from ciuic_api.spec.patterns import Matcher, compile_pattern
from ciuic_api.wire.messages import FailureKind, LogObservation, LogPattern
from ciuic_trainer.system.redaction import redact

from .exit_cause import classify_error

logger = logging.getLogger(__name__)

LINE_CHARACTERS = 1024
"""Only this many characters at the start of a line are searched."""
QUOTED_CHARACTERS = 240


@dataclass(frozen=True)
class _Seen:
    """The match history of one log rule. Times are in monotonic seconds."""

    since: float
    last: float | None = None
    first: float = 0.0
    rank: int = 0
    line: str = ""
    kind: FailureKind = FailureKind.OTHER
    stopped: bool = False


@dataclass(frozen=True)
class _Search:
    asked: LogPattern
    matches: Matcher
    matches_stop: Matcher | None


class LogWatch:
    """Tracks when each log rule has matched. Lines may be submitted from any thread."""

    def __init__(self, clock: Callable[[], float], told: Callable[[], None]) -> None:
        """Create the watcher. `on_change` is called from any thread when a rule's pattern or stop pattern first matches."""
        self._clock = clock
        self._told = told
        self._lock = threading.Lock()
        self._asked: tuple[LogPattern, ...] = ()
        self._searches: tuple[_Search, ...] = ()
        self._seen: dict[str, _Seen] = {}

    def look_for(self, asked: tuple[LogPattern, ...]) -> None:
        """Replace the log patterns. Only unchanged patterns keep their match history."""
        if asked == self._asked:
            return
        searches = tuple(search for one in asked if (search := self._compiled(one)) is not None)
        now = self._clock()
        with self._lock:
            before, kept = {search.asked for search in self._searches}, self._seen
            self._asked, self._searches = asked, searches
            self._seen = {
                one.asked.name: kept[one.asked.name] if one.asked in before else _Seen(since=now) for one in searches
            }

    def begin(self) -> None:
        """Clear the match history of all log rules for a new attempt."""
        now = self._clock()
        with self._lock:
            self._seen = {name: _Seen(since=now) for name in self._seen}

    def hear(self, rank: int, line: str, whole: bool) -> None:
        """Match one line of a rank's output against all log rules.

        An incomplete line can satisfy a rule that expects output. Error and stop patterns need a complete line, because
        the rest of it could change the result.
        """
        full_line, line = line, line[:LINE_CHARACTERS]
        for search in self._searches:
            if not whole and not search.asked.report_absence:
                continue
            name = search.asked.name
            found = search.matches(line)
            stopped = whole and search.matches_stop is not None and search.matches_stop(line)
            if not found and not stopped:
                continue
            now = self._clock()
            with self._lock:
                before = self._seen.get(name)
                if before is None:
                    continue
                after = before
                if found and before.last is None:
                    after = replace(
                        after,
                        first=now,
                        rank=rank,
                        line=redact(full_line)[:QUOTED_CHARACTERS],
                        kind=classify_error(full_line),
                    )
                after = replace(after, last=now if found else before.last, stopped=before.stopped or stopped)
                self._seen[name] = after
            if (before.last is None) is not (after.last is None) or before.stopped is not after.stopped:
                self._told()

    def seen(self) -> tuple[LogObservation, ...]:
        """Return the state of each log rule that has matched or that expects output."""
        now = self._clock()
        with self._lock:
            waits = {one.name for one in self._asked if one.report_absence}
            patterns = {one.name: one.pattern for one in self._asked}
            found = [(name, one) for name, one in self._seen.items() if one.last is not None or name in waits]
        return tuple(
            LogObservation(
                name=name,
                pattern=patterns[name],
                watched_seconds=round(now - one.since, 1),
                seen_seconds_ago=None if one.last is None else round(now - one.last, 1),
                rank=one.rank,
                line=one.line,
                kind=one.kind,
                first_seconds_ago=0.0 if one.last is None else round(now - one.first, 1),
                stopped=one.stopped,
            )
            for name, one in found
        )

    def matched(self) -> Sequence[tuple[str, bool]]:
        """Return (name, stopped) for each log rule whose pattern or stop pattern has matched."""
        with self._lock:
            return sorted(
                (name, one.stopped) for name, one in self._seen.items() if one.last is not None or one.stopped
            )

    def _compiled(self, asked: LogPattern) -> _Search | None:
        try:
            return _Search(asked, compile_pattern(asked.pattern), compile_pattern(asked.stop) if asked.stop else None)
        except ValueError as error:
            logger.warning("ignoring invalid log rule %s: %s", asked.name, error)
            return None
