"""`spec.watchdog`: what is restarted, when a standstill is a hang, and how often. Part of `job`."""

import enum
from typing import Annotated, Any

from pydantic import ConfigDict, Field

from ciuic_api.schema import Schema, bounded, cel, rules
from ciuic_api.wire.phases import Phase

from .log_rules import MOST, LogRule

MAX_RESTARTS = 1000


class Restarts(Schema):
    """Budget of restarts."""

    max: Annotated[int, bounded("watchdog.restarts.max", 0, MAX_RESTARTS, "10 is common")] = 10
    """Restarts after software failures within windowSeconds; one more fails the job. Disruptions are not counted."""
    window_seconds: Annotated[int, bounded("watchdog.restarts.windowSeconds", 60, 10**8, "3600 is an hour")] = 3600
    """Length of the sliding window in which restarts are counted."""


class WatchdogMode(enum.StrEnum):
    RESTART = "Restart"
    NOTIFY = "Notify"


class Judgement(enum.StrEnum):
    """Why ranks may be restarted that have not ended."""

    HANG = "hang"
    LOST_POD = "lost_pod"
    GPU_FAULT = "gpu_fault"
    NODE_TERMINATION = "node_termination"


class Modes(Schema):
    """For one kind of judgement another mode than watchdog.mode."""

    hang: WatchdogMode | None = None
    """All ranks stand still for longer than their deadlines."""
    lost_pod: WatchdogMode | None = None
    """Nobody hears a pod, neither the operator nor its neighbours."""
    gpu_fault: WatchdogMode | None = None
    """Ranks stand still beside a GPU that no process can use any more."""
    node_termination: WatchdogMode | None = None
    """A taint says that a pod's node is about to go."""


def _timeout(name: str) -> Any:
    return bounded(f"watchdog.timeouts.{name}", 5, 10**7, "1800 is half an hour; remove it to have it learned")


class Timeouts(Schema):
    """Seconds that all ranks may stay in one place before that is a standstill. Absent: learned from the job, as four times
    what 99 of 100 stays took and at least 30 s, for data and for a `command` 10 minutes; before a rank has made 20 in a phase,
    10 minutes for init and step and 30 minutes for the rest."""

    init_seconds: Annotated[int | None, _timeout("initSeconds")] = None
    """Process start, process group, engine."""
    compile_seconds: Annotated[int | None, _timeout("compileSeconds")] = None
    """The first step of an attempt."""
    restore_seconds: Annotated[int | None, _timeout("restoreSeconds")] = None
    """Loading a checkpoint from the memory tier, or pretrained weights."""
    step_seconds: Annotated[int | None, _timeout("stepSeconds")] = None
    """One micro-step, or the update after the last one."""
    eval_seconds: Annotated[int | None, _timeout("evalSeconds")] = None
    """One evaluation."""
    checkpoint_seconds: Annotated[int | None, _timeout("checkpointSeconds")] = None
    """One copy into the memory tier."""
    data_seconds: Annotated[int | None, _timeout("dataSeconds")] = None
    """Reading samples, or waiting for them."""

    def of(self, phase: Phase) -> int | None:
        chosen: int | None = getattr(self, f"{phase}_seconds", None)
        return chosen


class Watchdog(Schema):
    """Its presence, or the label ciuic.io/watchdog: "true", turns restarts on."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                "!has(self.logRules) || self.logRules.all(a, self.logRules.exists_one(b, b.name == a.name))",
                "watchdog.logRules must have different names; rename one",
            )
        )
    )

    mode: WatchdogMode = WatchdogMode.RESTART
    """`Restart`: ranks that hang are restarted. `Notify`: that they stand still is said, with their stacks; nothing is done.
    What has ended is restarted in both."""
    modes: Modes = Modes()
    timeouts: Timeouts = Timeouts()
    log_rules: Annotated[tuple[LogRule, ...], Field(max_length=MOST)] = ()
    """What lines of the ranks mean. Known fatal lines of CUDA, NCCL and CANN are looked for beside them."""
    restarts: Restarts = Restarts()
    spares: Annotated[int, bounded("watchdog.spares", 0, 64, "1 or 2 are common")] = 0
    """Warm pods beside `nodes`: each has pulled the image, imported what ranks import and passed its checks, and takes the
    slot of a lost pod at once. Each holds as much of its node as a rank pod does."""

    def mode_of(self, judgement: Judgement) -> WatchdogMode:
        chosen: WatchdogMode | None = getattr(self.modes, judgement)
        return chosen or self.mode
