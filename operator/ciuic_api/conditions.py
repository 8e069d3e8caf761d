"""The condition types in a job's status, with their descriptions."""

import enum


class ConditionKind(enum.StrEnum):
    def __new__(cls, value: str, meaning: str) -> "ConditionKind":
        member = str.__new__(cls, value)
        member._value_ = value
        member.meaning = meaning
        return member

    meaning: str

    SPEC_VALID = "SpecValid", "The spec passed validation."
    RUNNING = "Running", "All ranks are training."
    RESTARTING = "Restarting", "The job is starting a new attempt after a failure."
    SUSPENDED = "Suspended", "The job is suspended, and all of its pods have been deleted."
    COMPLETE = "Complete", "The final checkpoint is committed, or all ranks of a custom script exited successfully."
    FAILED = "Failed", "The job has failed. It starts again only if you correct or restart it."
    PODS_READY = (
        "PodsReady",
        "The agents of all rank pods are connected. The reason is AgentsConnected or AgentsMissing.",
    )
    CHECKPOINT_STALE = (
        "CheckpointStale",
        "Checkpoint uploads have been failing for a minute (UploadsFailing) or take longer than the checkpoint"
        " interval (UploadsSlow). Training continues. When the condition is False, the reason is UploadsHealthy.",
    )
    REPLICATION_LAGGING = (
        "ReplicationLagging",
        "Snapshots have not reached a peer for a minute, usually because they are overwritten before the transfer ends.",
    )
    CHECKPOINT_UNUSED = (
        "CheckpointUnused",
        "A custom script saves nothing to checkpoint.path. While the script may still be starting, the reason is"
        " NotDetectedYet and no alert is sent.",
    )
    CHECKPOINT_IGNORED = "CheckpointIgnored", "A custom script started from step 0 although a checkpoint was restored."
    GRACE_PERIOD_TOO_SHORT = (
        "GracePeriodTooShort",
        "At the measured upload throughput, the final checkpoint of a drain may not fit in the pod's grace period.",
    )
    STALLED = (
        "Stalled",
        "No rank is making progress, but a hang is not confirmed yet. When the condition is False, the reason is"
        " Progressing.",
    )
    LOG_RULE_TRIGGERED = (
        "LogRuleTriggered",
        "A rule in watchdog.logRules matched a log line, or an expected line did not appear.",
    )
    GPU_FAULT = "GpuFault", "The NVIDIA driver requires a GPU reset or node reboot, or is unresponsive."
    SLOW_RANK = "SlowRank", "One rank (a straggler) is delaying the others. See watchdog.replaceStragglers."
    RESOURCE_PRESSURE = "ResourcePressure", "A pod is running out of memory or disk space."
    STEPS_SKIPPED = (
        "StepsSkipped",
        "Within the last 128 steps, the trainer skipped a step or lowered the learning rate.",
    )
    PRECISION_UNAVAILABLE = "PrecisionUnavailable", "The job is training in a different precision than requested."
    RECORDS_TOO_LONG = "RecordsTooLong", "Some conversations are truncated or skipped because of their length."
    TRANSPORT_DEGRADED = "TransportDegraded", "The job requested RDMA, but its pods communicate over TCP sockets."
    PREFLIGHT_WARNING = "PreflightWarning", "A preflight check found a problem that does not prevent training."
    SPEC_IGNORED = "SpecIgnored", "Part of the spec or an annotation is not applied. The message explains why."
    UNKNOWN_RECEIVER = "UnknownReceiver", "spec.alerts names a receiver that this namespace cannot use."
    SPARE_NOT_READY = (
        "SpareNotReady",
        "Fewer spare pods are ready than watchdog.spares or a planned move requires, and user action is needed.",
    )
    AGENT_UNREACHABLE = (
        "AgentUnreachable",
        "An agent has sent no heartbeat for a minute while ranks are running, so hangs cannot be detected.",
    )
    NETWORK_PARTITION = (
        "NetworkPartition",
        "Two pods can reach the operator but have not reached each other for a minute.",
    )
    OPERATOR_MISMATCH = "OperatorMismatch", "The pods connect to another installation of the operator."


class UploadHealth(enum.StrEnum):
    """The reasons of the CheckpointStale condition."""

    HEALTHY = "UploadsHealthy"
    SLOW = "UploadsSlow"
    FAILING = "UploadsFailing"


NOT_DETECTED_YET = "NotDetectedYet"
"""The reason of the CheckpointUnused condition while it is too early for an alert."""

WARNINGS = (
    ConditionKind.AGENT_UNREACHABLE,
    ConditionKind.OPERATOR_MISMATCH,
    ConditionKind.CHECKPOINT_IGNORED,
    ConditionKind.CHECKPOINT_STALE,
    ConditionKind.CHECKPOINT_UNUSED,
    ConditionKind.GPU_FAULT,
    ConditionKind.GRACE_PERIOD_TOO_SHORT,
    ConditionKind.LOG_RULE_TRIGGERED,
    ConditionKind.NETWORK_PARTITION,
    ConditionKind.PRECISION_UNAVAILABLE,
    ConditionKind.RECORDS_TOO_LONG,
    ConditionKind.REPLICATION_LAGGING,
    ConditionKind.PREFLIGHT_WARNING,
    ConditionKind.RESOURCE_PRESSURE,
    ConditionKind.SPARE_NOT_READY,
    ConditionKind.SLOW_RANK,
    ConditionKind.SPEC_IGNORED,
    ConditionKind.STALLED,
    ConditionKind.STEPS_SKIPPED,
    ConditionKind.TRANSPORT_DEGRADED,
    ConditionKind.UNKNOWN_RECEIVER,
)
"""These conditions are True when a job has a problem that its state does not show."""
