"""Test recovery when checkpoints are corrupt or owned by another job, and when a container restarts."""

import os
from signal import Signals

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.bucket import S3
from tests.support.cluster.jobs import TrainingJob, counting, counting_forever, wait_until

pytestmark = pytest.mark.suite("pods")


def test_recreated_job_resumes_after_forced_pod_deletion(apply: Apply, run_name: str) -> None:
    body = counting("tiny", run_name, steps=200)  # It must still train when the status shows its first checkpoint.
    job = apply(body)
    job.wait_committed(10)
    old = set(job.uids().values())
    pods = [job.pod_name(slot) for slot in (0, 1)]
    job.delete(wait=False)
    job.kubectl("delete", "pod", *pods, "-n", job.namespace, "--grace-period=0", "--force", "--wait=false", check=False)
    wait_until("the object is gone", lambda: not job.get())
    apply(body)
    status = job.wait_state("Complete")
    assert status["attempt"] == 2 and status["internal"]["lineage"][-1]["restored"]["step"] >= 10
    assert not old & set(job.uids().values()), "no dying pod is adopted"


def test_second_job_waits_for_an_active_run(apply: Apply, run_name: str) -> None:
    first = apply(counting_forever("first", run_name))
    first.wait_step(2)
    second = apply(counting_forever("second", run_name))
    status = second.wait_reason("RunOwned")
    assert "first" in status["message"] and "checkpoint.run" in status["message"]
    assert status["attempt"] == 0 and first.status()["restarts"]["total"] == 0
    first_attempt = first.status()["attempt"]
    assert first_attempt == 1


def suspend_after_checkpoint(job: TrainingJob) -> None:
    """Suspend the job so that it has a checkpoint at step 20 and a later, final one."""
    job.ranks(0).wait_stopped(22)
    job.wait_committed(20)
    job.patch({"runPolicy": {"suspend": True}})
    job.wait_reason("Suspending")
    job.resume_ranks()
    job.wait_state("Suspended")


def test_corrupt_shard_is_quarantined_and_reported(apply: Apply, run_name: str, s3: S3) -> None:
    job = apply(counting("tiny", run_name, holds=(22,)))
    suspend_after_checkpoint(job)
    newest = s3.manifests(run_name)[-1]
    before = s3.manifests(run_name)[-2]
    s3.corrupt_shard(run_name, newest, rank=1)
    job.patch({"runPolicy": {"suspend": False}})
    status = job.wait_state("Complete")
    assert status["checkpoints"]["restored"] == {"step": before[0], "attempt": before[1]}
    damage = "rank-00001 in the store fails its checksum"
    (quarantined,) = status["internal"]["quarantined"]
    assert (quarantined["step"], quarantined["attempt"]) == newest and damage in quarantined["message"]
    assert any(reason == "RestoreFailed" and damage in note for reason, note in job.events()), job.events()


def test_snapshots_survive_an_agent_crash(apply: Apply, run_name: str) -> None:
    """The container restarts, but the pod and its memory tier remain."""
    job = apply(counting("tiny", run_name, holds=(16,)))
    at = job.ranks(0).wait_stopped(16)
    before = job.uids()
    os.kill(job.ranks(1).agent(), Signals.SIGKILL)
    status = job.wait_state("Complete")
    assert status["failureHistory"][-1]["reason"] == "AgentRestarted" and status["failureHistory"][-1]["slot"] == 1
    assert status["attempt"] == 2 and status["checkpoints"]["restored"]["step"] >= at - 2, "newer than what S3 has"
    assert job.uids() == before
