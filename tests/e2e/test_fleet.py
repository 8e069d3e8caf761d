"""Jobs that fail together have one cause: none of them is blamed, and whoever fails again waits for it to pass."""

from typing import Any

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import TrainingJob, script
from tests.support.cluster.ranks import send

pytestmark = pytest.mark.e2e
JOBS = 6
ENDLESS = """
import os, time
from ciuic_trainer import progress
progress.step(int(os.environ["CIUIC_ATTEMPT"]))
while True: time.sleep(1)
"""


def test_many_jobs_fail_together_again_and_again(apply: Apply, deepseek: Command, namespace: str) -> None:
    fleet = [apply(script(f"one-of-{JOBS}-{number}", ENDLESS, nodes=1)) for number in range(JOBS)]
    for job in fleet:
        job.wait("the first step", lambda status: status.get("progress", {}).get("highestStep", 0) > 0)
    attempt = 1
    while trains := [job for job in fleet if is_over(job, attempt) == "Running"]:
        # That many fail is known a second later, and the first failure that is the site's costs no wait.
        assert attempt < 10, "nobody ever waits"
        send([job.ranks(0) for job in trains], "SIGKILL")
        attempt += 1
    for job in fleet:
        status = job.wait_reason("CorrelatedFailure")
        assert f"because {JOBS} of {JOBS} jobs in the namespace failed within a minute." in status["message"]
        assert "SIGKILL" in status["message"], "its own failure is said, too"
    asked, *others = fleet
    before = asked.status()["attempt"]
    deepseek("restart", asked.name, "-n", namespace)
    asked.wait(
        "nobody waits who is asked", lambda status: (status["attempt"], status["state"]) == (before + 1, "Running")
    )
    for job in others:
        status = job.status()
        assert (status["reason"], status["excludedNodes"]) == ("CorrelatedFailure", []), (
            "they wait, and no node is blamed"
        )


def is_over(job: TrainingJob, attempt: int) -> str:
    """The start of this attempt. The state that the job has then: it trains, or waits."""

    def settled(status: dict[str, Any]) -> bool:
        return (status["attempt"], status["state"]) == (attempt, "Running") or status["reason"] == "CorrelatedFailure"

    return str(job.wait(f"attempt {attempt} runs or waits", settled)["state"])
