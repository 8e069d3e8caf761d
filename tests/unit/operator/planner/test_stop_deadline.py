"""Tests of the deadline that the ranks and the agents of a stop share."""

import signal
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

import pytest
from msgspec import structs

from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.messages import AgentState, Report, UploadState
from ciuic_operator import planner
from ciuic_operator.model.plan import DeletePod, Plan
from ciuic_operator.planner.stop import LAST_UPLOAD_SECONDS, STOP_TIMEOUT_SECONDS, UPLOAD_LIMIT_SECONDS
from tests.support.builders import KINDS, NOW, PODS, exited_report, job, status, training_report, world

SCRIPT = KINDS["script with a directory"]
SUSPEND = {"suspend": True, "maxStopSeconds": 1200}
INTERVAL_SECONDS = 10


@dataclass
class Stop:
    spec: dict[str, Any]
    status: JobStatus = field(default_factory=status)
    seconds: int = 0

    def reconcile(self, *reports: Report) -> Plan:
        observed = world(job(self.status, **self.spec), PODS, dict(enumerate(reports)))
        plan = planner.plan(replace(observed, now=NOW + timedelta(seconds=self.seconds)))
        self.status = plan.status
        return plan

    def run_until_killed(self, is_writing: Callable[[int], bool], **fields: Any) -> int:
        """Return when the ranks must be killed. Only those of pod 0 write, and the others wait for them."""
        while True:
            stopping = [structs.replace(training_report(slot), state=AgentState.STOPPING, **fields) for slot in (0, 1)]
            plan = self.reconcile(structs.replace(stopping[0], are_ranks_writing=is_writing(self.seconds)), stopping[1])
            (stop_seconds,) = {directive.stop_seconds for directive in plan.directives.values()}
            if self.seconds >= stop_seconds:
                return self.seconds
            self.seconds += INTERVAL_SECONDS

    def run_until_deleted(self, upload_seconds: int) -> int:
        while True:
            is_uploading = self.seconds < upload_seconds
            upload = UploadState(pending=int(is_uploading))
            plan = self.reconcile(
                *(exited_report(slot, 1, upload=upload, uploads_done=not is_uploading) for slot in (0, 1))
            )
            if any(isinstance(action, DeletePod) for action in plan.actions):
                return self.seconds
            self.seconds += INTERVAL_SECONDS


@pytest.mark.parametrize("kind", [SCRIPT, {}], ids=["script", "trainer"])
@pytest.mark.parametrize(("write_seconds", "earliest", "latest"), [(0, 270, 270), (600, 690, 720), (10**6, 1170, 1170)])
def test_ranks_get_more_time_while_one_writes(
    kind: dict[str, Any], write_seconds: int, earliest: int, latest: int
) -> None:
    stop = Stop(kind | {"runPolicy": SUSPEND})
    assert earliest <= stop.run_until_killed(lambda seconds: seconds < write_seconds) <= latest


def test_uploads_give_no_time_to_ranks_that_ignore_the_stop_but_continue_after_them() -> None:
    stop = Stop(SCRIPT | {"runPolicy": SUSPEND})
    killed_seconds = stop.run_until_killed(lambda _: False, upload=UploadState(pending=1))
    assert killed_seconds == STOP_TIMEOUT_SECONDS - LAST_UPLOAD_SECONDS
    assert stop.run_until_deleted(900) == 900


def test_job_says_that_the_limit_has_ended_a_save() -> None:
    stop = Stop(SCRIPT | {"runPolicy": SUSPEND})
    stop.run_until_killed(lambda _: True)
    plan = stop.reconcile(*(exited_report(slot, -signal.SIGKILL, uploads_done=True) for slot in (0, 1)))
    assert "runPolicy.maxStopSeconds" in plan.message


def test_spec_cannot_extend_a_stop_at_the_time_limit() -> None:
    policy = {"activeDeadlineSeconds": 60, "maxStopSeconds": 86400}
    stop = Stop(SCRIPT | {"runPolicy": policy}, status(allocated_at="2026-11-30T11:00:00Z"))
    assert stop.run_until_killed(lambda _: True) == UPLOAD_LIMIT_SECONDS - LAST_UPLOAD_SECONDS


def test_another_cause_does_not_end_a_long_save() -> None:
    policy = {"activeDeadlineSeconds": 60, "maxStopSeconds": 1200}
    stop = Stop(SCRIPT | {"runPolicy": policy}, status(allocated_at="2026-11-30T11:00:00Z"))

    def suspend_during_save(seconds: int) -> bool:
        if seconds == 600:
            stop.spec = SCRIPT | {"runPolicy": SUSPEND}
        return True

    assert stop.run_until_killed(suspend_during_save) == 1200 - LAST_UPLOAD_SECONDS


@pytest.mark.parametrize(("upload_seconds", "deleted_seconds"), [(900, 900), (10**6, 1200)])
def test_failed_job_keeps_its_pods_while_they_upload(upload_seconds: int, deleted_seconds: int) -> None:
    stop = Stop(SCRIPT | {"runPolicy": {"maxStopSeconds": 1200}, "watchdog": {"restarts": {"max": 0}}})
    assert stop.run_until_deleted(upload_seconds) == deleted_seconds
    assert stop.status.state is State.FAILED
