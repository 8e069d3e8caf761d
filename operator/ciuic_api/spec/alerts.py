"""`spec.alerts`: who is told of what. Receivers themselves are defined in the chart, never by a job."""

import enum
from typing import Annotated

from pydantic import Field

from ciuic_api.schema import Schema, cel, rules

RECEIVER_NAME_MAX = 40


class AlertKind(enum.StrEnum):
    RESTARTING = "Restarting"
    """Something failed and the job restarts."""
    RECOVERED = "Recovered"
    """All ranks train again after a restart."""
    NO_CHECKPOINT_YET = "NoCheckpointYet"
    """A failure came before the first checkpoint: the job starts at step 0 again."""
    WAITING = "Waiting"
    """The job has waited for a minute for something that somebody has to change."""
    CHECKPOINT_STALE = "CheckpointStale"
    """Uploads of checkpoints fail, or succeed again."""
    STALLED = "Stalled"
    """Steps have stopped moving, or move again."""
    LOG_RULE_TRIGGERED = "LogRuleTriggered"
    """A rank has printed, or has not printed, what a log rule wants told."""
    GPU_FAULT = "GpuFault"
    """The driver of a GPU says that it is broken or must be reset, or does not answer."""
    SLOW_RANK = "SlowRank"
    """One rank works slower than its peers, and all wait for it; or does so no more."""
    RESOURCE_PRESSURE = "ResourcePressure"
    """A pod is about to run out of memory or disk, or has enough again."""
    PRECISION_UNAVAILABLE = "PrecisionUnavailable"
    """The devices can not do the precision that was asked for, and the job trains in another."""
    SPARE_NOT_READY = "SpareNotReady"
    """There are fewer spare pods than asked for, and somebody has to act; or all are ready again."""
    AGENT_UNREACHABLE = "AgentUnreachable"
    """Ranks run where the operator hears nothing, and nobody would see a hang; or it hears all again."""
    OPERATOR_MISMATCH = "OperatorMismatch"
    """Ranks run for another installation of the operator, and this one does not see them fail; or they do no more."""
    NETWORK_PARTITION = "NetworkPartition"
    """Two pods have not reached each other for a minute, though the operator hears both; or they do again."""
    FAILED = "Failed"
    """The job has failed for good."""
    COMPLETE = "Complete"


class AlertRoute(Schema):
    """One receiver, and what it is told of."""

    receiver: Annotated[
        str,
        Field(
            max_length=RECEIVER_NAME_MAX,
            json_schema_extra=rules(
                cel(
                    "self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')",
                    "alerts[].receiver may hold lower-case letters, digits and dashes; name a receiver of the chart's"
                    " alerts.receivers, for example oncall",
                )
            ),
        ),
    ]
    """Name of a receiver in the chart's `alerts.receivers`. If it does not exist or is restricted to other
    namespaces, it gets no alerts and the job has the condition `UnknownReceiver`."""
    when: Annotated[tuple[AlertKind, ...] | None, Field(min_length=1, max_length=len(AlertKind))] = None
    """What it is told of; absent: everything. (Not `on`, which YAML 1.1, and so kubectl, reads as `true`.)"""

    def wants(self, kind: AlertKind) -> bool:
        return self.when is None or kind in self.when
