"""Tests of the alert for a grace period that is too short."""

from msgspec.structs import replace

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from ciuic_operator.planner import plan
from tests.support.builders import job, pod, status, training_report, world


def test_alert_is_resolved_only_by_a_faster_upload() -> None:
    before = status(State.RUNNING)
    resolved = []
    for size_bytes in (400, 0, 1):
        upload = replace(training_report(0).upload, size_bytes=size_bytes, bytes_per_second=1.0)
        current = world(
            job(before), (pod(0), pod(1)), {slot: training_report(slot, upload=upload) for slot in range(2)}
        )
        after = plan(current).status
        alerts = detect_alerts(job(after), before, current.now)
        resolved.append([alert.resolved for alert in alerts if alert.kind is Reason.GRACE_PERIOD_TOO_SHORT])
        before = after
    assert resolved == [[False], [], [True]]
