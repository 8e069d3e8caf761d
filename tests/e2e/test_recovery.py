"""Test recovery when checkpoints are missing, corrupt, unreachable or owned by another job."""

import os
from collections.abc import Callable
from signal import Signals

import pytest

from tests.e2e.conftest import Apply, Operator
from tests.support.cluster.bucket import S3
from tests.support.cluster.jobs import ENDLESS_STEPS, STEPS, TrainingJob, counting, counting_forever, wait_until
from tests.support.cluster.ranks import send

pytestmark = pytest.mark.suite("pods")


def test_pod_loss_before_first_commit_restarts_from_step_zero(apply: Apply, run_name: str) -> None:
    rare = {"everySteps": STEPS, "memory": {"everySteps": STEPS}}
    job = apply(counting("tiny", run_name, holds=(4,), checkpoint=rare))
    job.ranks(0).wait_stopped(4)
    job.delete_pod(1, grace_seconds=0)
    status = job.wait_state("Complete")
    assert status["attempt"] == 2
    assert any(reason == "NoCheckpointYet" and "step 0" in note for reason, note in job.events()), job.events()
    assert sorted(step for attempt, step in job.run().losses if attempt == 2) == list(range(1, STEPS + 1))


def test_job_fails_if_committed_checkpoints_disappear(apply: Apply, run_name: str, s3: S3, operator: Operator) -> None:
    job = apply(counting("tiny", run_name, steps=ENDLESS_STEPS))
    job.wait_committed(10)
    pods = [job.pod_name(slot) for slot in (0, 1)]
    operator.scale(0)
    try:
        # After a forced deletion, the container could still commit a checkpoint.
        job.kubectl("delete", "pod", *pods, "-n", job.namespace, "--wait=true")
        s3.delete(*[key for key in s3.keys(run_name) if "/OWNER" not in key])
    finally:
        operator.scale(1)
    status = job.wait_state("Failed")
    assert status["reason"] == "CheckpointsLost", status["message"]
    assert "step 0" in status["message"] and not status["internal"]["ranksStarted"]


def test_job_restores_from_memory_during_s3_outage(apply: Apply, run_name: str, store_down: Callable[[], None]) -> None:
    job = apply(counting("tiny", run_name, holds=(12, 16)))
    at = job.ranks(0).wait_stopped(12)
    job.wait_committed(10)
    paused, killed = job.ranks(0), job.ranks(1)
    store_down()
    paused.send("SIGCONT")
    killed.reach(at + 4, "SIGKILL")
    job.wait("the job resumes from memory", lambda status: status.get("attempt") == 2 and status["state"] == "Running")
    assert int(job.status()["checkpoints"]["restored"]["step"]) > at, "from memory, newer than what S3 has"
    store_down()
    status = job.wait_state("Complete")
    assert status["checkpoints"]["lastCommitted"]["step"] == STEPS


def test_recreated_job_resumes(apply: Apply, run_name: str, s3: S3) -> None:
    body = counting("tiny", run_name, steps=100)
    job = apply(body)
    job.wait_committed(10)
    old = set(job.uids().values())
    job.delete(wait=False)
    wait_until("the object is gone", lambda: not job.get())
    apply(body)
    status = job.wait_state("Complete")
    assert status["attempt"] == 2 and status["internal"]["lineage"][-1]["restored"]["step"] >= 10
    assert not old & set(job.uids().values()), "no dying pod is adopted"


def test_recreated_job_resumes_after_forced_pod_deletion(apply: Apply, run_name: str) -> None:
    body = counting("tiny", run_name, steps=100)
    job = apply(body)
    job.wait_committed(10)
    old, pods = set(job.uids().values()), [job.pod_name(slot) for slot in (0, 1)]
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
    newest, before = s3.manifests(run_name)[-1], s3.manifests(run_name)[-2]
    s3.corrupt_shard(run_name, newest, rank=1)
    job.patch({"runPolicy": {"suspend": False}})
    status = job.wait_state("Complete")
    assert status["checkpoints"]["restored"] == {"step": before[0], "attempt": before[1]}
    damage = "rank-00001 in the store fails its checksum"
    (quarantined,) = status["checkpoints"]["quarantined"]
    assert (quarantined["step"], quarantined["attempt"]) == newest and damage in quarantined["message"]
    assert any(reason == "RestoreFailed" and damage in note for reason, note in job.events()), job.events()


def test_missing_shard_is_reported_and_older_checkpoint_restored(apply: Apply, run_name: str, s3: S3) -> None:
    job = apply(counting("tiny", run_name, holds=(22,)))
    suspend_after_checkpoint(job)
    newest, before = s3.manifests(run_name)[-1], s3.manifests(run_name)[-2]
    s3.delete(*[key for key in s3.keys(run_name) if f"/steps/{newest[0]}.a{newest[1]}." in key and "rank-00001" in key])
    job.patch({"runPolicy": {"suspend": False}})
    status = job.wait_state("Complete")
    assert status["checkpoints"]["restored"] == {"step": before[0], "attempt": before[1]}
    assert any("rank-00001" in note for _, note in job.events()), job.events()


def test_crashes_during_snapshots_do_not_mix_attempts(apply: Apply, run_name: str) -> None:
    """After each of two crashes, all restored shards come from a single attempt."""
    job = apply(counting("tiny", run_name, steps=5 * STEPS, checkpoint={"memory": {"everySteps": 1}}))
    first, second = job.ranks(1), job.ranks(0)
    at = first.reach(15, "SIGKILL")
    second.reach(at + 3, "SIGKILL", attempt=2)
    status = job.wait_state("Complete")
    assert status["attempt"] == 3 and status["restarts"]["total"] == 2
    assert job.run().repeats == []


def test_all_ranks_killed_at_once_cost_one_restart(apply: Apply, run_name: str) -> None:
    job = apply(counting("tiny", run_name, holds=(15,)))
    job.ranks(0).wait_stopped(15)
    send([job.ranks(0), job.ranks(1)], "SIGKILL")
    status = job.wait_state("Complete")
    assert status["attempt"] == 2 and status["restarts"]["total"] == 1


def test_snapshots_survive_an_agent_crash(apply: Apply, run_name: str) -> None:
    """The container restarts, but the pod and its memory tier remain."""
    job = apply(counting("tiny", run_name, holds=(16,)))
    at = job.ranks(0).wait_stopped(16)
    before = job.uids()
    os.kill(job.ranks(1).agent(), Signals.SIGKILL)
    status = job.wait_state("Complete")
    assert status["lastFailure"]["reason"] == "AgentRestarted" and status["lastFailure"]["slot"] == 1
    assert status["attempt"] == 2 and status["checkpoints"]["restored"]["step"] >= at - 2, "newer than what S3 has"
    assert job.uids() == before
