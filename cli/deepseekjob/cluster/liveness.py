"""Tells whether the operator is running, because a job's status keeps its last value when it is not."""

import enum
import math
import time
from dataclasses import dataclass
from datetime import datetime

from ciuic_api.names import LEASE_NAME, LEASE_NAMESPACE, Resource
from deepseekjob.errors import ClientError, NotFoundError
from deepseekjob.notices import report_hint, report_warning

from .kube import Cluster, Json

LEASE_PATH = Resource("coordination.k8s.io", "v1", "leases").path(LEASE_NAMESPACE, LEASE_NAME)
CHECK_INTERVAL_SECONDS = 5.0


class Liveness(enum.StrEnum):
    ALIVE = "alive"
    NOT_RUNNING = "notRunning"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class OperatorState:
    liveness: Liveness
    evidence: str
    """A phrase that says what was observed."""

    @property
    def warning(self) -> str | None:
        """Return the text to show next to job status, or None if the status is live."""
        if self.liveness is Liveness.NOT_RUNNING:
            return (
                f"the operator is not running ({self.evidence}), so job status is stale. Training continues, but jobs"
                " do not start and failures are not recovered; ask your cluster administrator to check the operator"
            )
        if self.liveness is Liveness.UNKNOWN:
            return f"cannot tell whether the operator is running, so job status may be stale: {self.evidence}"
        return None


def check_operator(cluster: Cluster) -> OperatorState:
    """Judge the operator by its leader Lease.

    Only the API server's clock is used, so a wrong local clock does not matter.
    """
    if cluster.is_local:
        return OperatorState(Liveness.ALIVE, "each local run manages itself")
    try:
        lease, server_time = cluster.get_object_and_time(LEASE_PATH)
    except NotFoundError:
        return OperatorState(Liveness.NOT_RUNNING, "it has never started in this cluster")
    except ClientError as error:
        return OperatorState(Liveness.UNKNOWN, str(error))
    spec = lease.get("spec") or {}
    renewed_at = _find_renewal_time(lease)
    if not spec.get("holderIdentity"):
        return OperatorState(Liveness.NOT_RUNNING, "it has shut down")
    if server_time is None or renewed_at is None:
        return OperatorState(Liveness.UNKNOWN, "the API server did not say when the operator's Lease was renewed")
    if (server_time - renewed_at).total_seconds() > spec.get("leaseDurationSeconds", 0):
        return OperatorState(Liveness.NOT_RUNNING, f"it was last seen at {renewed_at:%Y-%m-%d %H:%M:%S %Z}")
    return OperatorState(Liveness.ALIVE, f"the leader is {spec['holderIdentity']}")


def _find_renewal_time(lease: Json) -> datetime | None:
    """Return when the API server stored the last renewal.

    The value of `spec.renewTime` comes from the operator's clock.
    """
    entries = lease.get("metadata", {}).get("managedFields") or ()
    renewals = (entry for entry in entries if "f:renewTime" in entry.get("fieldsV1", {}).get("f:spec", {}))
    return max((datetime.fromisoformat(entry["time"]) for entry in renewals if "time" in entry), default=None)


class OperatorMonitor:
    """Follows the operator's state for a command that polls, without reading the Lease on every poll."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._checked_at = -math.inf
        self._state = OperatorState(Liveness.ALIVE, "")
        self._printed = Liveness.ALIVE

    def check(self) -> OperatorState:
        if time.monotonic() - self._checked_at >= CHECK_INTERVAL_SECONDS:
            self._state = check_operator(self._cluster)
            self._checked_at = time.monotonic()
        return self._state

    def report_change(self) -> None:
        """Warn on standard error when the operator is no longer known to run, and say when it runs again."""
        state = self.check()
        if state.liveness is self._printed:
            return
        self._printed = state.liveness
        if state.warning is None:
            report_hint("The operator is running again.")
        else:
            report_warning(state.warning)


def warn_unless_operator_runs(cluster: Cluster) -> None:
    OperatorMonitor(cluster).report_change()
