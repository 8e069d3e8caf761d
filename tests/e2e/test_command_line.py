"""Test `kubectl deepseek` with real pods. `run -f` is covered in test_admission.py."""

from functools import partial
from typing import Any

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import counting_forever, restarts, script, wait_until

pytestmark = pytest.mark.suite("pods")

TALK = (
    "import os, time\nfrom ciuic import progress\nfor line in range(5):\n"
    "    print('line', line, 'of', os.environ['RANK'], flush=True)\n    progress.step(line + 1, loss=5.5 - line)\n"
    "    time.sleep(0.3)"
)
FAIL = (
    "import os, sys\nrank = os.environ['RANK']\nprint('here is', rank, flush=True)\nsys.exit(3 if rank == '1' else 0)"
)


def test_following_a_rank_ends_with_the_job(apply: Apply, deepseek: Command, namespace: str) -> None:
    job = apply(script("talk", TALK))
    followed = deepseek("logs", "talk", "-n", namespace, "--rank", "1", "--follow")
    assert followed.stdout.splitlines() == [f"[rank 1] line {line} of 1" for line in range(5)]
    watched = deepseek("status", "talk", "-n", namespace, "--watch")
    assert "Complete" in watched.stdout.splitlines()[-1]
    assert job.status()["progress"]["step"] == 5 and job.status()["progress"]["loss"] == "1.5000", (
        "the status shows what the script reported"
    )
    every = deepseek("logs", "talk", "-n", namespace, "--rank", "all").stdout
    assert "[rank 0] line 4 of 0" in every and "[rank 1] line 4 of 1" in every and "[pod 1] [agent]" in every


def test_failed_job_shows_cause_and_remedy(apply: Apply, deepseek: Command, namespace: str) -> None:
    apply(script("fail", FAIL, watchdog={"restarts": {"max": 0}}))
    watched = deepseek("status", "fail", "-n", namespace, "--watch", check=False)
    assert watched.returncode == 1 and "Failed" in watched.stdout.splitlines()[-1]
    shown = deepseek("status", "fail", "-n", namespace).stdout
    assert "RankFailed" in shown and "exited with code 3" in " ".join(shown.split())
    assert "watchdog.restarts.max" in shown
    failed = deepseek("logs", "fail", "-n", namespace, "--rank", "failed")
    assert failed.stdout.splitlines() == ["[rank 1] here is 1"]
    assert failed.stderr.startswith("rank 1, RankFailed: ")


def test_manual_restart_keeps_pods(apply: Apply, deepseek: Command, namespace: str) -> None:
    body = script("again", "import time\ntime.sleep(3600)")
    del body["metadata"]["labels"]
    job = apply(body)
    job.wait_state("Running")
    uids = job.uids()
    for _ in range(2):
        before = job.status()["attempt"]
        deepseek("restart", "again", "-n", namespace)
        status = job.wait("the next attempt runs", partial(_is_running_attempt, before + 1))
    assert job.uids() == uids and status["restarts"] == restarts(disruption=2)
    assert "RestartRequested" in deepseek("status", "again", "--history", "-n", namespace).stdout


def test_chaos_injects_the_requested_fault(apply: Apply, deepseek: Command, namespace: str, run_name: str) -> None:
    body = counting_forever("target", run_name)
    body["spec"]["podTemplate"]["spec"]["containers"][0]["resources"] = {"limits": {"memory": "1Gi"}}
    job = apply(body)
    job.wait_step(1)  # A fault that is injected before the fork point would be inherited by every warm restart.
    uids = job.uids()
    deepseek("chaos", "disk", "target", "--rank", "1", "-n", namespace)
    # The condition can already be set if the host's disk is nearly full.
    status = job.wait("/dev/shm is reported", lambda status: "left in /dev/shm" in str(status.get("warnings")))
    (short,) = (item for item in status["warnings"] if item["reason"] == "ResourcePressure")
    assert " of 64 MiB left in /dev/shm; raise or remove memory.shm" in short["cause"] and short["pod"] == job.pod_name(
        1
    )
    output = deepseek("chaos", "memory", "target", "--rank", "1", "-n", namespace).stdout
    assert output == f"Injected a fault into rank 1 (pod {job.pod_name(1)}, node node1): memory\n"
    status = job.wait("the next attempt runs", partial(_is_running_attempt, 2))
    assert (status["failureHistory"][-1]["reason"], status["failureHistory"][-1]["rank"]) == ("RankKilled", 1)
    # The limit includes the 16 MiB memory tier.
    assert "Out of memory at the container's limit of 1.016 GiB" in status["failureHistory"][-1]["cause"]
    assert job.uids() == uids
    deepseek("chaos", "evict-pod", "target", "-n", namespace)
    status = job.wait("the next attempt runs", partial(_is_running_attempt, 3))
    assert status["restarts"] == restarts(software=1, disruption=1)
    assert status["failureHistory"][-1]["reason"] == "PodEvicted" and job.uids()[1] == uids[1]
    refused = deepseek("chaos", "kill", "target", "--rank", "2", "-n", namespace, check=False)
    assert refused.stderr == "error: target has no rank 2; its ranks are 0 to 1\n"


def _is_running_attempt(attempt: int, status: dict[str, Any]) -> bool:
    return (status["attempt"], status["state"]) == (attempt, "Running")


RULES = [
    {"name": "boom", "pattern": "^boom"},
    {"name": "beats", "pattern": "^beat", "recurEverySeconds": 5},
    {"name": "curious", "pattern": "^[a-z]+ 3", "action": "Notify"},
]
BEAT = """
import os, time
attempt, beats = int(os.environ["CIUIC_ATTEMPT"]), 0
while True:
    time.sleep(0.3)
    beats += 1
    if beats == 8 and os.environ["RANK"] == "1" and attempt == 1:
        print("boom", flush=True)
    if beats < 20 or attempt != 2:
        print("beat" if attempt == 2 else "hum", beats, flush=True)
"""
"""Only attempt 2 prints the recurring line, so a slow machine cannot trigger that rule in other attempts."""


def test_log_rules_detect_matching_and_missing_lines(apply: Apply, deepseek: Command, namespace: str) -> None:
    """Rank 1 prints a fatal line in attempt 1, and all ranks stop printing in attempt 2."""
    job = apply(script("beats", BEAT, watchdog={"logRules": RULES}))
    job.wait_state("Running")
    uids = job.uids()
    job.wait("the Notify rule triggers", lambda status: _has_warning(status, "LogRuleTriggered"))
    status = job.wait("attempt 3", partial(_is_running_attempt, 3))
    assert job.uids() == uids and status["restarts"] == restarts(software=2)
    first, second = (entry["cause"] for entry in status["failureHistory"])
    assert "boom" in first and "beats" in second
    assert "recurEverySeconds" in status["failureHistory"][-1]["cause"]
    shown = " ".join(deepseek("status", "beats", "--history", "-n", namespace).stdout.split())
    assert "LogRuleTriggered" in shown and "rank 1" in shown

    def read_diagnostics() -> str:
        return deepseek("diagnostics", "beats", "-n", namespace, check=False).stdout

    wait_until(
        "the operator has recorded them", lambda: "from 2 pods: the summary" in read_diagnostics(), read_diagnostics
    )


def _has_warning(status: dict[str, Any], kind: str) -> bool:
    return any(item["reason"] == kind for item in status.get("warnings", ()))


def test_missing_job_is_reported(deepseek: Command, chart: None) -> None:
    result = deepseek("status", "nowhere", check=False)
    assert result.returncode == 1
    assert result.stderr.startswith("error: there is no DeepSeekJob nowhere in namespace default;")
