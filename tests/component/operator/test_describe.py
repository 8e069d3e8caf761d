"""Tests of what plain kubectl shows about a job."""

import asyncio
import math

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus
from ciuic_api.status.problems import JobWarning
from ciuic_api.stored_status import pack_status
from ciuic_operator.model.status import replace_warning
from tests.support.processes.live_job import LiveJob
from tools.processes.api_server import get_jobs_path
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

SCREEN_ROWS = 60
SCREEN_COLUMNS = 200


@pytest.mark.parametrize(("nodes", "failures"), [(2, 1), pytest.param(128, 3, marks=pytest.mark.suite("components"))])
async def test_description_of_a_minimal_spec_fits_on_two_screens(
    operator: OperatorProcess, job: LiveJob, monkeypatch: pytest.MonkeyPatch, nodes: int, failures: int
) -> None:
    await operator.start()
    job.apply(nodes=nodes)
    await eventually("all pods exist", lambda: len(job.pods()) == nodes, pause=1.0)
    monkeypatch.setattr(job, "pods", job.pods().copy)  # Each agent would list all pods again.
    job.connect()
    for attempt in range(1, failures + 2):
        await job.wait_for_status("it runs", state="Running", attempt=attempt, readyPods=nodes)
        for agent in job.agents.values():
            agent.step += 10
        if attempt <= failures:
            job.agents[f"tiny-{attempt}-{attempt}"].lose_rank()

    description = await asyncio.to_thread(job.kubectl, "describe", "dsj/tiny")
    print(description)
    rows = sum(math.ceil(len(line) / SCREEN_COLUMNS) for line in description.splitlines())
    assert rows <= 2 * SCREEN_ROWS
    ranks = await asyncio.to_thread(job.kubectl, "get", "dsj/tiny", "-o", "jsonpath={.status.recentFailures[*].rank}")
    assert ranks.split() == [str(rank) for rank in range(1, failures + 1)]
    for condition in ("Admitted", "CheckpointHealthy=Unknown", "ResumeVerified=Unknown"):
        await asyncio.to_thread(job.kubectl, "wait", "dsj/tiny", f"--for=condition={condition}", "--timeout=0")


async def test_list_of_jobs_shows_the_most_important_warning(job: LiveJob) -> None:
    job.apply(nodes=2)
    assert job.kubectl("get", "dsj").split()[7:9] == ["AGE", "WARNING"]

    status = JobStatus()
    for reason in (Reason.CHECKPOINT_AT_RISK, Reason.RESUME_UNVERIFIED, Reason.TRAINER_WARNING):
        status = replace_warning(status, reason, JobWarning(reason=reason, cause="", since="2026-11-30T12:00:00Z"))
    job.api.write("PATCH", f"{get_jobs_path(job.namespace)}/tiny/status", {"status": pack_status(status.to_json())})
    assert job.kubectl("get", "dsj").split()[-1] == "ResumeUnverified"
