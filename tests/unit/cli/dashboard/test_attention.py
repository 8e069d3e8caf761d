"""Tests which jobs the list puts first."""

from datetime import UTC, datetime

import pytest

from ciuic_cli.dashboard.attention import Urgency, rate_urgency
from ciuic_cli.dashboard.queries import serialize_job
from deepseekjob.cluster.job_summary import summarize_job

NOW = datetime(2026, 3, 2, 12, tzinfo=UTC)
RECENTLY = "2026-03-02T11:00:00Z"
WARNED = {"warnings": [{"reason": "SlowRank", "since": RECENTLY, "cause": "Rank 1 is slow."}]}
DIVERGED = {"warnings": [{"reason": "Diverged", "since": RECENTLY, "cause": "The loss is NaN."}]}


def summarize(state, reason, **fields):
    status = {"state": state, "reason": reason, "startTime": RECENTLY, **fields}
    return summarize_job({"metadata": {"namespace": "a", "name": "b"}, "spec": {"command": ["a"]}, "status": status})


@pytest.mark.parametrize(
    ("state", "reason", "fields", "expected"),
    [
        ("Pending", "PodConfigError", {}, Urgency.STOPPED),
        ("Pending", "ImageUnavailable", {}, Urgency.STOPPED),
        ("Pending", "Unschedulable", {}, Urgency.STOPPED),
        ("Pending", "InvalidSpec", {}, Urgency.STOPPED),
        ("Pending", "EarlierJobBlocked", {}, Urgency.STOPPED),
        ("Pending", "WaitingForJob", {}, Urgency.WAITING),
        ("Restarting", "Unschedulable", {}, Urgency.STOPPED),
        ("Running", "NoProgress", {}, Urgency.STOPPED),
        ("Failed", "CrashLoop", {"completionTime": RECENTLY}, Urgency.STOPPED),
        ("Restarting", "PodFailed", {"announcesRestart": True}, Urgency.TROUBLED),
        ("Running", "Training", WARNED, Urgency.TROUBLED),
        ("Running", "Training", {}, Urgency.RUNNING),
        ("Pending", "Queued", {}, Urgency.WAITING),
        ("Restarting", "Queued", {}, Urgency.WAITING),
        ("Pending", "WaitingForPods", {}, Urgency.WAITING),
        ("Suspended", "Suspended", {}, Urgency.SUSPENDED),
        ("Suspended", "Queued", {}, Urgency.WAITING),
        ("FromALaterRelease", "AlsoNew", {}, Urgency.WAITING),
        ("Failed", "CrashLoop", {"completionTime": "2026-03-01T11:00:00Z"}, Urgency.FINISHED),
        ("Complete", "Completed", WARNED, Urgency.FINISHED),
        ("Complete", "Completed", DIVERGED | {"completionTime": RECENTLY}, Urgency.TROUBLED),
        ("Complete", "Completed", DIVERGED | {"completionTime": "2026-03-01T11:00:00Z"}, Urgency.FINISHED),
    ],
)
def test_urgency_follows_from_the_status(state, reason, fields, expected) -> None:
    assert rate_urgency(summarize(state, reason, **fields), NOW) is expected


def test_released_job_stays_blocked_while_it_tries_again_except_in_a_queue() -> None:
    release = {"count": 1, "generation": 1, "blocker": {"reason": "ImageUnavailable", "cause": "It was not found."}}
    assert rate_urgency(summarize("Pending", "WaitingForPods", release=release), NOW) is Urgency.STOPPED
    assert rate_urgency(summarize("Pending", "Queued", release=release), NOW) is Urgency.WAITING


@pytest.mark.parametrize(
    ("reason", "retry_time", "is_past"),
    [("PodConfigError", RECENTLY, True), ("WaitingForPods", None, True), ("PodConfigError", None, False)],
)
def test_problem_of_released_pods_is_past_until_new_pods_meet_it(reason, retry_time, is_past) -> None:
    blocker = {"reason": "PodConfigError", "cause": "The Secret was not found."}
    release = {"count": 1, "generation": 1, "blocker": blocker, "retryTime": retry_time}
    shown = serialize_job(summarize("Pending", reason, release=release, problem=blocker))
    assert (shown["is_problem_past"], shown["retry_time"]) == (is_past, retry_time)


def test_job_has_started_only_if_its_ranks_have() -> None:
    assert serialize_job(summarize("Pending", "ImageUnavailable", attempt=1))["started"] is None
    assert serialize_job(summarize("Suspended", "Suspended", attempt=1))["started"] is None
    assert serialize_job(summarize("Suspended", "Suspended", highestStep=5))["started"] == RECENTLY
    assert serialize_job(summarize("Running", "Started"))["started"] == RECENTLY
