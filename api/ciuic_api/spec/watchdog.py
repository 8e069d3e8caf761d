"""Models for `spec.watchdog`, which configures failure detection and automatic restarts."""

import enum
from typing import Annotated

from pydantic import Field

from ciuic.protocol.phases import Phase
from ciuic_api.schema import Schema, bounded, cel, keyed_by, with_rules

from .log_rules import MAX_LOG_RULES, LogRule

MAX_RESTARTS = 1000


class Restarts(Schema):
    """Limits the restarts after failures. Lost nodes and failed init containers count. Drains, preemptions and
    requested restarts do not."""

    max: Annotated[int, bounded(0, MAX_RESTARTS)] = 6
    """The maximum number of restarts since the last newer checkpoint. One more failure fails the job. If no checkpoints
    are seen, this limits all restarts, like the backoffLimit of a Job. The default outlasts an outage of 30 minutes."""


class Detector(enum.StrEnum):
    """A failure detector that can restart ranks that are still running."""

    ALL = "All"
    HANG = "Hang"
    LOST_POD = "LostPod"
    GPU_FAULT = "GpuFault"
    NODE_TERMINATION = "NodeTermination"
    NODE_SIGNAL = "NodeSignal"
    LOG_RULE = "LogRule"


class Timeouts(Schema):
    """The time that all ranks can spend in one training phase without progress before the job counts as stalled. By
    default, a timeout is 4 times the observed p99 phase duration, and at least 30 s (10 minutes for the data phase and
    for a custom `command`). Until a rank has completed a phase 20 times, the default is 10 minutes for init, step and
    exit, and 30 minutes for the other phases. For a custom `command`, collectives, forward passes and I/O count as
    progress. If log output is its only signal, the longest timeout that is set applies. A timeout that is set here also
    overrides the timeout of the script's process group."""

    init_seconds: Annotated[int | None, bounded(5, 10**7)] = None
    """The timeout for starting the process and initializing the process group and the training engine."""
    compile_seconds: Annotated[int | None, bounded(5, 10**7)] = None
    """The timeout for the first step after each start, which can include compilation."""
    restore_seconds: Annotated[int | None, bounded(5, 10**7)] = None
    """The timeout for loading a snapshot or pretrained weights."""
    step_seconds: Annotated[int | None, bounded(5, 10**7)] = None
    """The timeout for one micro-step or one optimizer update."""
    eval_seconds: Annotated[int | None, bounded(5, 10**7)] = None
    """The timeout for one evaluation."""
    checkpoint_seconds: Annotated[int | None, bounded(5, 10**7)] = None
    """The timeout for one in-memory snapshot, or for one save of a script, including an automatic save."""
    data_seconds: Annotated[int | None, bounded(5, 10**7)] = None
    """The timeout for reading or waiting for training data."""

    def get_seconds(self, phase: Phase) -> int | None:
        """Return the configured timeout of a phase in seconds, or None if it is derived automatically."""
        configured: int | None = getattr(self, f"{phase}_seconds", None)
        return configured


class ReplaceStragglers(Schema):
    """Moves the pod of a persistent straggler to another node, regardless of `notifyOnly`. Training continues until the
    new pod is ready. Without this field, stragglers are only reported. This needs the built-in trainer."""

    after_seconds: Annotated[int, bounded(60, 10**7)] = 600
    """How long a rank must be slow before its pod is replaced. A job leaves at most two nodes in 24 hours."""


class ExitAction(enum.StrEnum):
    FAIL = "Fail"
    RESTART = "Restart"
    RESTART_WITHOUT_COUNTING = "RestartWithoutCounting"
    RESTART_ON_ANOTHER_NODE = "RestartOnAnotherNode"


class ExitCodeRule(Schema):
    """A rule that chooses the action for the exit code of the rank that caused a failure."""

    codes: Annotated[tuple[Annotated[int, Field(ge=1, le=255)], ...], Field(min_length=1, max_length=32)]
    """The exit codes, from 1 to 255. As in a shell, a rank that was killed by signal N has the code 128 + N."""
    action: ExitAction
    """`Fail` fails the job. `Restart` restarts the ranks, even after an error that would end the job early.
    `RestartWithoutCounting` does not count toward
    `restarts.max`, up to 3 times without progress. `RestartOnAnotherNode` moves the rank's pod if a node is free."""


class DivergenceAction(enum.StrEnum):
    WARN = "Warn"
    FAIL = "Fail"
    ROLL_BACK = "RollBack"


class Watchdog(Schema):
    """Failure detection and recovery settings. Setting this field, or the label ciuic.io/watchdog: "true", enables
    the watchdog. Without it, a job restarts only after crashes and lost pods, as a Job does."""

    model_config = with_rules(
        cel(
            "!has(self.exitCodeRules) || self.exitCodeRules.all(a,"
            " a.codes.all(code, self.exitCodeRules.exists_one(b, code in b.codes)))",
            "watchdog.exitCodeRules has the same code in two rules; remove it from one",
        ),
    )

    notify_only: Annotated[tuple[Detector, ...], Field(max_length=len(Detector))] = ()
    """The detectors that only report a failure, instead of restarting the ranks, or `[All]`. `Hang`: no rank makes
    progress within its phase timeout. `LostPod`: neither the operator nor its peers can reach a pod. `GpuFault`: ranks
    stall while one of their GPUs is unusable. `NodeTermination`: a taint announces the termination of a pod's node.
    `NodeSignal`: a health monitor of the cluster flags a pod's node or device. `LogRule`: a log rule with the action
    Restart triggers. Ranks that crash are always restarted."""
    timeouts: Timeouts = Timeouts()
    log_rules: Annotated[tuple[LogRule, ...], Field(max_length=MAX_LOG_RULES, json_schema_extra=keyed_by("name"))] = ()
    """Rules that detect failures in the ranks' logs, in addition to the built-in rules for fatal CUDA, NCCL and CANN
    errors."""
    exit_code_rules: Annotated[tuple[ExitCodeRule, ...], Field(max_length=8)] = ()
    """Rules for the exit codes of ranks. If the ranks run Megatron's training loop, code 16 moves the pod with the
    suspect GPU and code 17 fails the job, unless a rule has that code."""
    on_divergence: DivergenceAction | None = None
    """The action when a script's weights become NaN or its loss stays NaN or infinite, or when skipping steps does not
    help the built-in trainer. `Warn` lets training continue. `Fail` fails the job. `RollBack` restarts from the last
    finite checkpoint, and fails the job if that does not help. The built-in trainer defaults to `RollBack`. By default,
    a script fails if a model still trains with NaN weights after ten minutes, or if its only model ends with them.
    Other cases, such as a sweep, only cause a warning, as do all cases with `notifyOnly: [All]`."""
    replace_stragglers: ReplaceStragglers | None = None
    restarts: Restarts = Restarts()
    spares: Annotated[int, bounded(0, 64)] = 0
    """The number of warm standby pods in addition to `nodes`. A spare has pulled the image, passed the preflight checks
    and done the imports of the built-in trainer, so it can replace a lost pod immediately. It does the imports of a
    `command` only with `hook.prefork: Enabled`. It requests the same resources as a training pod."""

    def find_exit_action(self, exit_code: int) -> ExitAction | None:
        """Return the action of the rule for an exit code, which is negative for a signal, or None if there is no
        rule."""
        code = 128 - exit_code if exit_code < 0 else exit_code
        return next((rule.action for rule in self.exit_code_rules if code in rule.codes), None)

    def restarts_on(self, detector: Detector) -> bool:
        return detector not in self.notify_only and Detector.ALL not in self.notify_only
