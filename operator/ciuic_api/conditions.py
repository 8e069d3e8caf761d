"""The kinds of condition in a job's status, with what True and False mean. Used by the operator, the tool and the docs."""

import enum


class ConditionKind(enum.StrEnum):
    def __new__(cls, value: str, meaning: str) -> "ConditionKind":
        member = str.__new__(cls, value)
        member._value_ = value
        member.meaning = meaning
        return member

    meaning: str

    SPEC_VALID = "SpecValid", "The spec can be run as it is."
    RUNNING = "Running", "Every rank trains."
    RESTARTING = "Restarting", "Something failed, and another attempt is under way."
    SUSPENDED = "Suspended", "runPolicy.suspend is obeyed: no pod is left."
    COMPLETE = "Complete", "All ranks ended well, and the last checkpoint is in S3."
    FAILED = "Failed", "The job has ended and is not restarted."
    PODS_READY = "PodsReady", "AgentsConnected: the agent of every slot is connected. AgentsMissing: not of every slot."
    CHECKPOINT_STALE = (
        "CheckpointStale",
        "UploadsFailing: S3 has refused or not answered for a minute; training goes on. UploadsSlow: an upload takes longer than"
        " the steps from one checkpoint to the next. UploadsHealthy: neither.",
    )
    STALLED = "Stalled", "Stalled: no rank moves, and it is not sure yet that they hang. Moving: they move."
    LOG_RULE_TRIGGERED = (
        "LogRuleTriggered",
        "A line of a rank, or its absence, is one that watchdog.logRules wants told.",
    )
    GPU_FAULT = "GpuFault", "NVIDIA's driver wants a GPU of a pod reset, or its node rebooted, or does not answer."
    SLOW_RANK = "SlowRank", "One rank works slower than its peers, and all wait for it. Nothing is restarted for that."
    RESOURCE_PRESSURE = "ResourcePressure", "A pod is about to run out of memory or disk."
    STEPS_SKIPPED = "StepsSkipped", "Of the last 128 steps one was skipped, or lowered the learning rate."
    PRECISION_UNAVAILABLE = "PrecisionUnavailable", "The job trains in another precision than it was asked to."
    SPEC_IGNORED = "SpecIgnored", "A part of the spec, or an annotation, is not followed; the message says why."
    UNKNOWN_RECEIVER = "UnknownReceiver", "spec.alerts names a receiver that this namespace cannot use."
    SPARE_NOT_READY = "SpareNotReady", "There are fewer spare pods than watchdog.spares wants, and somebody has to act."
    AGENT_UNREACHABLE = (
        "AgentUnreachable",
        "Ranks run, and the operator has not heard an agent for a minute: nobody would see a hang.",
    )
    NETWORK_PARTITION = "NetworkPartition", "Two pods that the operator hears have not reached each other for a minute."
    OPERATOR_MISMATCH = "OperatorMismatch", "The pods look for another installation of the operator."


class UploadHealth(enum.StrEnum):
    """The reasons of the CheckpointStale condition."""

    HEALTHY = "UploadsHealthy"
    SLOW = "UploadsSlow"
    FAILING = "UploadsFailing"


WARNINGS = (
    ConditionKind.AGENT_UNREACHABLE,
    ConditionKind.OPERATOR_MISMATCH,
    ConditionKind.CHECKPOINT_STALE,
    ConditionKind.GPU_FAULT,
    ConditionKind.LOG_RULE_TRIGGERED,
    ConditionKind.NETWORK_PARTITION,
    ConditionKind.PRECISION_UNAVAILABLE,
    ConditionKind.RESOURCE_PRESSURE,
    ConditionKind.SPARE_NOT_READY,
    ConditionKind.SLOW_RANK,
    ConditionKind.SPEC_IGNORED,
    ConditionKind.STALLED,
    ConditionKind.STEPS_SKIPPED,
    ConditionKind.UNKNOWN_RECEIVER,
)
"""True when something is wrong beside the job's state. Shown by `kubectl deepseek status`."""
