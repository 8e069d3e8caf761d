"""Models for `spec.watchdog.logRules`, which detect failures and read metrics in the ranks' log output.

For a custom script that does not report progress, logs and exit codes are the only failure signals.
"""

import enum
from collections.abc import Iterable
from typing import Annotated, Any

from pydantic import Field

from ciuic.protocol.named_values import MAX_NAME_CHARACTERS, is_valid_name
from ciuic_api.schema import Schema, bounded, cel, with_rules
from ciuic_api.signatures import SIGNATURES

from .patterns import MAX_JOB_COST, check_pattern, list_group_names

MAX_LOG_RULES = 16


class LogAction(enum.StrEnum):
    RESTART = "Restart"
    FAIL = "Fail"
    NOTIFY = "Notify"
    RECORD = "Record"


def _pattern_field() -> Any:
    # No CEL rule may compile the value: one short pattern can cost the API server seconds, which CEL does not count.
    return Field(min_length=1, max_length=512)


class LogRule(Schema):
    """A rule that triggers when a log line matches a pattern. With expectWithinSeconds or recurEverySeconds, it
    triggers when no matching line appears in time."""

    model_config = with_rules(
        cel(
            "!has(self.stopPattern) || has(self.expectWithinSeconds) || has(self.recurEverySeconds)",
            "watchdog.logRules[].stopPattern requires expectWithinSeconds or recurEverySeconds; set one of them, or"
            " remove stopPattern",
        )
    )

    name: Annotated[str, Field(min_length=1, max_length=63, pattern=r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$")]
    """The name that identifies the log rule in status messages and alerts."""
    pattern: Annotated[str, _pattern_field()]
    """A regular expression in RE2 syntax, searched for in every line of every rank. RE2 has no lookaround or
    backreferences. Each named group, such as `(?P<accuracy>[0-9.]+)`, records the number that it matches in the first
    pod as a metric."""
    action: LogAction = LogAction.RESTART
    """The action to take when the rule triggers. `Restart` restarts the ranks. `Fail` fails the job; use it for errors
    that a restart cannot fix. `Notify` only raises the warning LogRuleTriggered. `Record` only records the
    metrics of the pattern's named groups."""
    expect_within_seconds: Annotated[int | None, bounded(1, 10**7)] = None
    """At least one rank must print a matching line within this many seconds after the ranks start."""
    recur_every_seconds: Annotated[int | None, bounded(1, 10**7)] = None
    """After each matching line, any rank must print another one within this many seconds."""
    stop_pattern: Annotated[str | None, _pattern_field()] = None
    """A line that matches this pattern disables the rule's timeouts, for example when training ends and an export
    begins."""

    @property
    def expects_line(self) -> bool:
        """Whether the rule triggers on a missing log line instead of a matching one."""
        return self.expect_within_seconds is not None or self.recur_every_seconds is not None


def find_rule_errors(log_rules: Iterable[LogRule]) -> dict[str, str]:
    """Return an error message for each unusable log rule of a job, by rule name.

    Patterns are compiled in order until the job's budget is spent, so that no job can block the operator for long.
    """
    errors: dict[str, str] = {}
    total_cost = 0
    for rule in log_rules:
        for field, pattern in (("pattern", rule.pattern), ("stopPattern", rule.stop_pattern)):
            if pattern is None or rule.name in errors:
                continue
            subject = f"watchdog.logRules[].{field} of rule {rule.name} is {pattern}"
            if total_cost >= MAX_JOB_COST:
                errors[rule.name] = (
                    f"{subject}, but the job's patterns are too complex in total (use fewer Unicode classes and"
                    " smaller repetition counts)"
                )
                continue
            cost, error = check_pattern(pattern)
            total_cost += cost
            if error:
                errors[rule.name] = f"{subject}, which is not a valid RE2 pattern: {error}"
        if rule.name not in errors and rule.action is LogAction.RECORD and (error := _find_record_error(rule)):
            errors[rule.name] = error
    return errors


def _find_record_error(rule: LogRule) -> str | None:
    subject = f"watchdog.logRules[].action of rule {rule.name} is Record"
    names = list_group_names(rule.pattern)
    if not names:
        return f"{subject}, but its pattern has no named group, such as (?P<loss>[0-9.]+)"
    if invalid := [name for name in names if not is_valid_name(name)]:
        return f"{subject}, but the group name {invalid[0]} has more than {MAX_NAME_CHARACTERS} characters"
    if rule.expects_line:
        return f"{subject}, which does nothing when a line is missing (with a timeout, use Restart, Fail or Notify)"
    return None


BUILTIN_RULES = tuple(
    LogRule(name=name, pattern="|".join(entry.pattern or "" for entry in SIGNATURES if entry.log_rule == name))
    for name in dict.fromkeys(entry.log_rule for entry in SIGNATURES)
    if name is not None
)
"""Built-in rules for fatal CUDA, NCCL and CANN errors. They trigger only if the rank also stalls, because it usually
exits, and the exit gives a more precise diagnosis."""
