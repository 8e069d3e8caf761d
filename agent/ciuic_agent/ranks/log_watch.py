"""Matching of the ranks' output against the job's log rules, and the metrics that their named groups capture."""

import logging
import re
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from ciuic.protocol.named_values import MAX_VALUES, STANDARD_NAMES
from ciuic_agent.ranks.exit_cause import KnownError, recognize_error
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.spec.patterns import Extractor, Matcher, compile_groups, compile_pattern, list_group_names
from ciuic_api.wire.messages import LogObservation, LogPattern
from ciuic_store.redaction import redact

logger = logging.getLogger(__name__)

LINE_CHARACTERS = 1024
"""Only this many characters at the start of a line are searched."""
QUOTED_CHARACTERS = 240
MAX_CAPTURES = MAX_VALUES + len(STANDARD_NAMES) + 1
"""A group may also have a standard name or capture the step."""
_THOUSANDS_SEPARATOR = re.compile(r",(?=\d{3}\b)")


@dataclass(frozen=True)
class _MatchState:
    """The match history of one log rule. Times are in monotonic seconds."""

    since: float
    last: float | None = None
    first: float = 0.0
    rank: int = 0
    line: str = ""
    error: KnownError = field(default_factory=KnownError)
    stopped: bool = False


@dataclass(frozen=True)
class _CompiledRule:
    rule: LogPattern
    matches: Matcher
    matches_stop: Matcher | None
    extract: Extractor | None


@dataclass(frozen=True)
class Capture:
    """The latest number that a named group has matched."""

    value: float
    rank: int
    count: int
    """The number of lines of this rank in which the group has matched in this attempt."""


class LogWatcher:
    """Tracks when each log rule has matched. Lines may be submitted from any thread."""

    def __init__(self, clock: Callable[[], float], on_change: Callable[[], None]) -> None:
        """Create the watcher.

        `on_change` is called from any thread when a rule's pattern or stop pattern first matches.
        """
        self._clock = clock
        self._on_change = on_change
        self._errors = OnceLogger(logger)
        self._lock = threading.Lock()
        self._rules: tuple[LogPattern, ...] = ()
        self._compiled_rules: tuple[_CompiledRule, ...] = ()
        self._states: dict[str, _MatchState] = {}
        self._captures: dict[str, Capture] = {}

    def set_rules(self, rules: tuple[LogPattern, ...]) -> None:
        """Replace the log patterns. Only unchanged patterns keep their match history."""
        if rules == self._rules:
            return
        compiled_rules = tuple(filter(None, map(self._compile_rule, rules)))
        now = self._clock()
        with self._lock:
            previous = {compiled.rule: self._states[compiled.rule.name] for compiled in self._compiled_rules}
            self._rules = rules
            self._compiled_rules = compiled_rules
            self._states = {
                entry.rule.name: previous.get(entry.rule, _MatchState(since=now)) for entry in compiled_rules
            }

    def begin_attempt(self) -> None:
        """Clear the match history of all log rules for a new attempt."""
        now = self._clock()
        with self._lock:
            self._states = {name: _MatchState(since=now) for name in self._states}
            self._captures = {}

    def match_line(self, rank: int, line: str, is_complete: bool) -> None:
        """Match one line of a rank's output against all log rules.

        An incomplete line can satisfy a rule that expects output. Error and stop patterns need a complete line, because
        the rest of it could change the result.
        """
        full_line = line
        line = line[:LINE_CHARACTERS]
        for compiled in self._compiled_rules:
            if not is_complete and not compiled.rule.report_absence:
                continue
            matched = compiled.matches(line)
            stopped = is_complete and compiled.matches_stop is not None and compiled.matches_stop(line)
            if not matched and not stopped:
                continue
            if matched and is_complete and compiled.extract is not None:
                self._capture_numbers(rank, compiled.extract(redact(full_line)[:LINE_CHARACTERS]))
            if self._record_match(compiled.rule.name, rank, full_line, matched=matched, stopped=stopped):
                self._on_change()

    def _record_match(self, name: str, rank: int, line: str, *, matched: bool, stopped: bool) -> bool:
        """Update the history of a rule, and return whether its pattern or its stop pattern has matched for the first
        time."""
        now = self._clock()
        with self._lock:
            state = self._states.get(name)
            if state is None:
                return False
            is_first_match = matched and state.last is None
            is_first_stop = stopped and not state.stopped
            if is_first_match:
                line = redact(line)
                state = replace(
                    state, first=now, rank=rank, line=line[:QUOTED_CHARACTERS], error=recognize_error([line])
                )
            if matched:
                state = replace(state, last=now)
            self._states[name] = replace(state, stopped=state.stopped or stopped)
        return is_first_match or is_first_stop

    def _capture_numbers(self, rank: int, groups: dict[str, str]) -> None:
        """Keep the numbers of the lowest rank that prints them, so that a curve does not mix the values of several."""
        for name, text in groups.items():
            try:
                value = float(_THOUSANDS_SEPARATOR.sub("", text))
            except ValueError:
                self._errors.log(
                    f"the group {name} of a log rule matched {text!r:.40}, which is not a number", key=name
                )
                continue
            with self._lock:
                before = self._captures.get(name)
                if before is not None and before.rank == rank:
                    self._captures[name] = Capture(value, rank, before.count + 1)
                elif (before is None and len(self._captures) < MAX_CAPTURES) or (before and rank < before.rank):
                    self._captures[name] = Capture(value, rank, 1)

    def get_captures(self) -> dict[str, Capture]:
        """Return the latest number of each named group in this attempt."""
        with self._lock:
            return dict(self._captures)

    def get_states(self) -> tuple[LogObservation, ...]:
        """Return the state of each log rule that has matched or that expects output."""
        now = self._clock()
        with self._lock:
            expecting_output = {entry.name for entry in self._rules if entry.report_absence}
            patterns = {entry.name: entry.pattern for entry in self._rules}
            reported = [
                (name, entry)
                for name, entry in self._states.items()
                if entry.last is not None or name in expecting_output
            ]
        return tuple(
            LogObservation(
                name=name,
                pattern=patterns[name],
                watched_seconds=round(now - entry.since, 1),
                seen_seconds_ago=None if entry.last is None else round(now - entry.last, 1),
                rank=entry.rank,
                line=entry.line,
                signature=entry.error.name,
                peer=entry.error.peer,
                adapter=entry.error.adapter,
                first_seconds_ago=0.0 if entry.last is None else round(now - entry.first, 1),
                stopped=entry.stopped,
            )
            for name, entry in reported
        )

    def list_matched(self) -> Sequence[tuple[str, bool]]:
        """Return (name, stopped) for each log rule whose pattern or stop pattern has matched."""
        with self._lock:
            return sorted(
                (name, entry.stopped) for name, entry in self._states.items() if entry.last is not None or entry.stopped
            )

    def _compile_rule(self, rule: LogPattern) -> _CompiledRule | None:
        try:
            matches_stop = compile_pattern(rule.stop) if rule.stop else None
            extract = compile_groups(rule.pattern) if list_group_names(rule.pattern) else None
            return _CompiledRule(rule, compile_pattern(rule.pattern), matches_stop, extract)
        except ValueError as error:
            logger.warning("ignoring invalid log rule %s: %s", rule.name, error)
            return None
