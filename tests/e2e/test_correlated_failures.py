"""Test that jobs that fail together back off without excluding nodes."""

from typing import Any

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import TrainingJob, script
from tests.support.cluster.ranks import send

pytestmark = pytest.mark.suite("pods")
JOBS = 6
ENDLESS = """
import os, time
from ciuic import progress
progress.step(int(os.environ["CIUIC_ATTEMPT"]))
while True: time.sleep(1)
"""


def test_repeated_correlated_failures_cause_backoff(apply: Apply, deepseek: Command, namespace: str) -> None:
    fleet = [apply(script(f"one-of-{JOBS}-{number}", ENDLESS, nodes=1)) for number in range(JOBS)]
    for job in fleet:
        job.wait("the first step", lambda status: status.get("internal", {}).get("highestStep", 0) > 0)
    attempt = 1
    while running := [job for job in fleet if wait_for_start_or_backoff(job, attempt) == "Running"]:
        # Detection takes a second, and the first correlated failure has no backoff.
        assert attempt < 10, "the jobs never entered backoff"
        send([job.ranks(0) for job in running], "SIGKILL")
        attempt += 1
    for job in fleet:
        status = job.wait_reason("CorrelatedFailure")
        assert f"because {JOBS} of {JOBS} jobs in the namespace failed within a minute." in status["message"]
        assert "SIGKILL" in status["message"], "the message includes the job's own failure"
    restarted, *others = fleet
    before = restarted.status()["attempt"]
    deepseek("restart", restarted.name, "-n", namespace)
    restarted.wait(
        "a manual restart skips the backoff",
        lambda status: (status["attempt"], status["state"]) == (before + 1, "Running"),
    )
    for job in others:
        status = job.status()
        assert (status["reason"], status["excludedNodes"]) == ("CorrelatedFailure", []), (
            "they wait, and no node is blamed"
        )


def wait_for_start_or_backoff(job: TrainingJob, attempt: int) -> str:
    """Wait until the attempt has made its step or is in backoff, and return the job's state."""

    def settled(status: dict[str, Any]) -> bool:
        # A kill before the step would be blamed on the warm restart, and would not count as a failure of the job.
        position = status["attempt"], status["internal"].get("highestStep", 0), status["state"]
        return bool(position == (attempt, attempt, "Running") or status["reason"] == "CorrelatedFailure")

    return str(job.wait(f"attempt {attempt} runs or waits", settled)["state"])
