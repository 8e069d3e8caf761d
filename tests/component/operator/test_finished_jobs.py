"""A real operator keeps only a stub of a finished job, and still reacts to everything that can happen to it."""

import json
from dataclasses import replace
from datetime import UTC, datetime

from ciuic_api.names import ANNOTATION_RESTART
from tests.support.processes.live_job import LiveJob
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually


def list_series(operator: OperatorProcess, job: LiveJob) -> list[str]:
    labels = f'name="{job.name}",namespace="{job.namespace}"'
    return [line.partition("{")[0] for line in operator.fetch("/metrics")[1].splitlines() if labels in line]


async def test_retired_jobs_are_retried_cleaned_up_and_expired(operator: OperatorProcess, job: LiveJob) -> None:
    no_restarts = {"restarts": {"max": 0}}
    names = ("restarted", "edited", "cleaned", "expiring")
    jobs = restarted, edited, cleaned, expiring = [replace(job, name=name, agents={}) for name in names]
    await operator.start()
    for each in jobs:
        each.apply(nodes=1, watchdog=no_restarts)
        await each.wait_for_pods(f"{each.name}-0-0")
        each.connect()
        await each.wait_for_status("it runs", state="Running")
        each.agents[f"{each.name}-0-0"].lose_rank()
        await each.wait_for_status("it fails", state="Failed")
        await each.stop_agents()
        each.set_phase(f"{each.name}-0-0", "Succeeded")
    await operator.stop()
    await operator.start()
    await eventually(
        "all are retired",
        lambda: all(list_series(operator, each) == ["deepseekjob_job_state"] for each in jobs),
        pause=0.1,
    )

    job.kubectl("annotate", "dsj", restarted.name, f"{ANNOTATION_RESTART}={datetime.now(UTC).isoformat()}")
    edited.apply(nodes=1, watchdog=no_restarts, image="corrected")
    cleaned.apply(nodes=1, watchdog=no_restarts, runPolicy={"cleanPodPolicy": "All"})
    job.kubectl(
        "patch",
        "dsj",
        expiring.name,
        "--type=merge",
        "-p",
        json.dumps({"spec": {"runPolicy": {"ttlSecondsAfterFinished": 0}}}),
    )
    await restarted.wait_for_pods("restarted-0-1")
    await edited.wait_for_pods("edited-0-1")
    await cleaned.wait_for_pods()
    await eventually("it has expired", lambda: expiring.name not in job.kubectl("get", "dsj"), pause=0.2)
    job.kubectl("delete", "dsj", cleaned.name)
    await eventually("its stub is gone", lambda: not list_series(operator, cleaned), pause=0.1)
    assert not operator.logged_errors()
