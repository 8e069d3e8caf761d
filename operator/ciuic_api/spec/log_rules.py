"""`spec.watchdog.logRules`: what the lines of the ranks say about the job. Part of `watching`.

For a script that reports no progress they are, with its exit code, all that the watchdog has.
"""

import enum
from typing import Annotated, Any

from pydantic import ConfigDict, Field

from ciuic_api.schema import Schema, bounded, cel, rules

from .patterns import find_pattern_error

MOST = 16


class LogAction(enum.StrEnum):
    RESTART = "Restart"
    FAIL = "Fail"
    NOTIFY = "Notify"


def _seconds(name: str) -> Any:
    return bounded(f"watchdog.logRules[].{name}", 1, 10**7, "600 is ten minutes")


def _expression(name: str) -> Any:
    """The server compiles what it matches with: an expression that is none is refused where the job is applied."""
    message = (
        f"watchdog.logRules[].{name} must be a regular expression, as RE2 has them; write for example ^step [0-9]+"
    )
    rule = cel("''.matches(self) || !''.matches(self)", message)
    return Field(min_length=1, max_length=512, json_schema_extra=rules(rule))


class LogRule(Schema):
    """One expression. Alone it means that a line that matches is a fault; with expectWithinSeconds or recurEverySeconds, that
    its absence is one."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                "!has(self.stopPattern) || has(self.expectWithinSeconds) || has(self.recurEverySeconds)",
                "watchdog.logRules[].stopPattern ends what expectWithinSeconds or recurEverySeconds wait for; give one of"
                " them, or remove it",
            )
        )
    )

    name: Annotated[str, Field(min_length=1, max_length=63, pattern=r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$")]
    """What the rule is called in reasons and alerts."""
    pattern: Annotated[str, _expression("pattern")]
    """A regular expression in RE2 syntax, searched for in every line of every rank. RE2 has no lookaround or backreferences."""
    action: LogAction = LogAction.RESTART
    """`Restart`: the ranks are restarted, as after a failure. `Fail`: the job fails, where a restart would only repeat it.
    `Notify`: it is said in a condition and an event."""
    expect_within_seconds: Annotated[int | None, _seconds("expectWithinSeconds")] = None
    """So long after the ranks were started some rank must have printed such a line."""
    recur_every_seconds: Annotated[int | None, _seconds("recurEverySeconds")] = None
    """Once such a line was printed, the next must follow within this time, from whichever rank."""
    stop_pattern: Annotated[str | None, _expression("stopPattern")] = None
    """After a line that matches this, no more lines are waited for: the training is over, say, and something else begins."""

    @property
    def mistake(self) -> str | None:
        """The error message if a pattern of this rule does not compile, otherwise None."""
        for field, pattern in (("pattern", self.pattern), ("stopPattern", self.stop_pattern)):
            if pattern is not None and (error := find_pattern_error(pattern)):
                return f"watchdog.logRules[].{field} of rule {self.name} is {pattern}, which is not a valid RE2 pattern: {error}"
        return None

    @property
    def waits(self) -> bool:
        """Whether it is the absence of a line that is a fault."""
        return self.expect_within_seconds is not None or self.recur_every_seconds is not None


SHIPPED = (
    LogRule(
        name="cuda-fatal",
        pattern=r"CUDA error: (an illegal memory access|uncorrectable ECC error|unspecified launch failure|misaligned address)"
        r"|CUDA error: device-side assert",
    ),
    LogRule(
        name="nccl-aborted",
        pattern=r"Watchdog caught collective operation timeout|NCCL communicator was aborted"
        r"|Aborting process on rank \d+ due to",
    ),
    LogRule(
        name="ascend-fatal",
        pattern=r"[aA]clrtSynchronizeStream\S* (?:failed|error code)|(?:EI|EL|EZ)\d{4}: .*(?:timeout|times out|failed)",
    ),
)
"""Known lines after which a rank does nothing useful any more. They count only when the rank that said so also stands still:
mostly it ends by itself, and its exit is the better word."""
