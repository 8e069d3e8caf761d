"""Models for `spec.alerts`, which routes a job's alerts to receivers defined in the Helm chart."""

import enum
from typing import Annotated

from pydantic import Field

from ciuic_api.schema import Schema, cel, rules

RECEIVER_NAME_MAX = 40


class AlertKind(enum.StrEnum):
    RESTARTING = "Restarting"
    """The job is restarting after a failure."""
    RECOVERED = "Recovered"
    """All ranks are training again after a restart."""
    NO_CHECKPOINT_YET = "NoCheckpointYet"
    """The job failed before its first checkpoint and restarts from step 0."""
    WAITING = "Waiting"
    """The job has been blocked for a minute by a problem that needs manual action."""
    CHECKPOINT_STALE = "CheckpointStale"
    """Checkpoint uploads are failing, or have recovered."""
    CHECKPOINT_UNUSED = "CheckpointUnused"
    """A custom script saves nothing to the job's checkpoint path."""
    CHECKPOINT_IGNORED = "CheckpointIgnored"
    """A custom script started from step 0 although a checkpoint was restored."""
    TRANSPORT_DEGRADED = "TransportDegraded"
    """The job requested RDMA but uses TCP sockets, or uses RDMA again."""
    GRACE_PERIOD_TOO_SHORT = "GracePeriodTooShort"
    """A final checkpoint would not fit in the pods' grace period, or fits again."""
    STALLED = "Stalled"
    """Training has stopped making progress, or has resumed."""
    LOG_RULE_TRIGGERED = "LogRuleTriggered"
    """A log rule was triggered by a matching or missing line in the ranks' output."""
    GPU_FAULT = "GpuFault"
    """The GPU driver reports that a GPU is faulty or needs a reset, or the driver is unresponsive."""
    SLOW_RANK = "SlowRank"
    """A straggler rank is slowing down the job, or has recovered."""
    RESOURCE_PRESSURE = "ResourcePressure"
    """A pod is about to run out of memory or disk space, or has recovered."""
    PRECISION_UNAVAILABLE = "PrecisionUnavailable"
    """The devices do not support the requested precision, so the job trains in a different one."""
    SPARE_NOT_READY = "SpareNotReady"
    """Fewer spare pods are ready than requested and manual action is needed, or all spares are ready again."""
    AGENT_UNREACHABLE = "AgentUnreachable"
    """The operator has lost contact with a running pod's agent and cannot detect hangs, or contact is restored."""
    OPERATOR_MISMATCH = "OperatorMismatch"
    """The job's pods report to another operator installation, so this one cannot detect failures, or this is resolved."""
    NETWORK_PARTITION = "NetworkPartition"
    """Two pods can reach the operator but have been unable to reach each other for a minute, or they have reconnected."""
    FAILED = "Failed"
    """The job has failed permanently."""
    COMPLETE = "Complete"


class AlertRoute(Schema):
    """Selects the alerts that are sent to one receiver."""

    receiver: Annotated[
        str,
        Field(
            max_length=RECEIVER_NAME_MAX,
            json_schema_extra=rules(
                cel(
                    "self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')",
                    "alerts[].receiver may contain only lowercase letters, digits and dashes; use a name from the chart's"
                    " alerts.receivers, for example oncall",
                )
            ),
        ),
    ]
    """Name of a receiver in the chart's `alerts.receivers`. If it does not exist or is restricted to other
    namespaces, it gets no alerts and the job has the condition `UnknownReceiver`."""
    # This field is not named `on`, because kubectl parses that key as the boolean true (YAML 1.1).
    when: Annotated[tuple[AlertKind, ...] | None, Field(min_length=1, max_length=len(AlertKind))] = None
    """The kinds of alerts to send to this receiver. Defaults to all kinds."""

    def accepts(self, kind: AlertKind) -> bool:
        return self.when is None or kind in self.when
