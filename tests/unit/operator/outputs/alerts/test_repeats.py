"""Tests for which alerts are repeated to Alertmanager, and for how long."""

import math
from dataclasses import replace

import pytest

from ciuic_api.reasons import Reason
from ciuic_operator.outputs.alerts.repeats import MAX_ALERTS_PER_NAMESPACE, RepeatedAlerts
from tests.unit.operator.outputs.alerts.samples import COMPLETE, FAILED, RESTARTING, WAITING

WEEK = 7 * 86400.0


def test_blocked_job_is_repeated_after_its_first_minute_and_for_a_week():
    repeats = RepeatedAlerts()
    repeats.put(WAITING, 0.0)
    newest = replace(WAITING, reason="StoreRefused")
    repeats.put(newest, 50.0)
    assert repeats.take(59.0) == []
    assert repeats.take(60.0) == repeats.take(WEEK) == [newest]


@pytest.mark.parametrize(
    ("alert", "seconds"),
    [
        (replace(RESTARTING, resolved=True), 300),
        (COMPLETE, 300),
        (replace(RESTARTING, kind=Reason.LOG_RULE_TRIGGERED), 3000),
    ],
)
def test_resolutions_and_events_are_repeated_for_a_limited_time(alert, seconds):
    repeats = RepeatedAlerts()
    repeats.put(alert, 0.0)
    repeats.set_open("team", "tiny", [], 0.0, math.inf)
    assert repeats.take(seconds - 1) == [alert]
    assert repeats.take(seconds) == []


def test_only_the_same_job_resolves_an_alert():
    repeats = RepeatedAlerts()
    repeats.put(FAILED, 0.0)
    repeats.put(replace(FAILED, job_uid="deleted", resolved=True), 1.0)
    assert repeats.take(2.0) == [FAILED]
    repeats.put(resolution := replace(FAILED, resolved=True), 3.0)
    assert repeats.take(4.0) == [resolution]


def test_open_alerts_follow_the_job_and_keep_their_text():
    repeats = RepeatedAlerts()
    other = replace(RESTARTING, job="other")
    for alert in (RESTARTING, FAILED, other):
        repeats.put(alert, 0.0)
    repeats.set_open("team", "tiny", [replace(FAILED, cause=None)], 10.0, 100.0)
    assert repeats.take(109.0) == [FAILED, other]
    assert repeats.take(110.0) == [other]


def test_flood_displaces_neither_open_alerts_nor_other_namespaces():
    repeats = RepeatedAlerts()
    kept = [replace(COMPLETE, namespace="quiet"), RESTARTING]
    for alert in (*kept, *(replace(COMPLETE, job=str(number)) for number in range(MAX_ALERTS_PER_NAMESPACE + 9))):
        repeats.put(alert, 0.0)
    alerts = repeats.take(1.0)
    assert alerts[:2] == kept and len(alerts) == MAX_ALERTS_PER_NAMESPACE + 1
