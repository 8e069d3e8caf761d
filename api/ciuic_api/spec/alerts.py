"""Models for `spec.alerts`, which routes a job's alerts to receivers defined in the Helm chart."""

import enum
from typing import Annotated, Literal

from pydantic import Field

from ciuic_api.reasons import WARNINGS, Alerting, Reason
from ciuic_api.schema import Schema, checked

RECEIVER_NAME_MAX = 40


class AlertKind(enum.StrEnum):
    """The alerts about a job's lifecycle. In addition, each warning has an alert with the name of its reason."""

    RESTARTING = "Restarting"
    """The job is restarting after a failure."""
    RECOVERED = "Recovered"
    """All ranks are training again after a restart."""
    NO_CHECKPOINT_YET = "NoCheckpointYet"
    """The job failed before its first checkpoint and restarts from step 0."""
    WAITING = "Waiting"
    """The job has been blocked for a minute by a problem that needs manual action."""
    FAILED = "Failed"
    """The job has failed permanently."""
    COMPLETE = "Complete"


ALERT_NAMES = tuple(str(kind) for kind in (*AlertKind, *WARNINGS))
AlertName = Literal[ALERT_NAMES]  # type: ignore[valid-type]


class AlertRoute(Schema):
    """Selects the alerts that are sent to one receiver."""

    receiver: Annotated[
        str,
        checked(
            "self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')",
            "alerts[].receiver may contain only lowercase letters, digits and dashes; use a name from the chart's"
            " alerts.receivers, for example oncall. A webhook URL belongs in the Secret of that receiver",
            max_length=512,  # The API server skips the rule for a longer value, so a URL must fit.
        ),
    ]
    """Name of a receiver in the chart's `alerts.receivers`. If it does not exist or is restricted to other
    namespaces, it gets no alerts and the job has the warning `SpecIgnored`."""
    # This field is not named `on`, because kubectl parses that key as the boolean true (YAML 1.1).
    when: Annotated[tuple[AlertName, ...] | None, Field(min_length=1, max_length=len(ALERT_NAMES))] = None
    """The alerts to send to this receiver. Defaults to all, except for the warnings that healthy jobs also have. See
    docs/reference/reasons.md."""

    def accepts(self, kind: AlertKind | Reason) -> bool:
        if self.when is not None:
            return kind in self.when
        return isinstance(kind, AlertKind) or kind.entry.alert is not Alerting.ON_REQUEST
