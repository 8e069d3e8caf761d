"""Test that losses stay bitwise identical after the failure of a rank, a pod or the operator."""

import math

import pytest

from ciuic_api.wire.agent_config import MEMORY_TIER_PATH
from tests.e2e.conftest import Apply, Operator
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import STEPS, Reference, Run, TrainingJob, restarts, tiny, wait_until
from tests.support.recorded_traces import PodTransitions, assert_matches_trace

pytestmark = [pytest.mark.suite("pods"), pytest.mark.usefixtures("restricted")]
VOCABULARY = 1024


@pytest.mark.suite("slow")
def test_loss_decreases(uninterrupted: Reference) -> None:
    run, status, _ = uninterrupted
    losses = run.by_step()
    assert sorted(losses) == list(range(1, STEPS + 1)), "each step once"
    assert run.repeats == [], "no step of an attempt twice"
    assert losses[1] == pytest.approx(math.log(VOCABULARY), abs=0.5), "the initial prediction is uniform"
    assert losses[1] - losses[STEPS] > 1.0
    assert math.log(VOCABULARY) - run.evaluations[STEPS] > 1.0, "on the held-out part too"
    assert status["attempt"] == 1 and status["restarts"]["total"] == 0
    assert status["checkpoints"]["lastCommitted"]["step"] == STEPS


def assert_same_losses(interrupted: TrainingJob, clean: Run) -> Run:
    """Assert that each step's final loss equals that of the uninterrupted run."""
    run = interrupted.run()
    assert run.by_step() == clean.by_step()
    assert run.repeats == []
    return run


def pause_after_training_event(job: TrainingJob, step: int, slot: int = 0, attempt: int = 1) -> int:
    """Pause training until the operator emits the Training event, which a short attempt could otherwise skip."""
    at = job.ranks(slot).reach(step, "SIGSTOP", attempt)
    expected = {"attempt": attempt, "reason": "Training"}
    job.wait(f"attempt {attempt} trains", lambda status: expected.items() <= status.items())
    wait_until("the Training event", lambda: [reason for reason, _ in job.events()].count("Training") >= attempt)
    return at


def detect_hang(job: TrainingJob, next_attempt: int) -> None:
    """Shorten the timeouts until the operator has restarted a paused job."""
    timeouts = dict.fromkeys(("stepSeconds", "dataSeconds", "checkpointSeconds", "evalSeconds"), 5)
    job.patch({"watchdog": {"timeouts": timeouts}})
    job.wait(f"attempt {next_attempt}", lambda status: status.get("attempt") == next_attempt)
    job.patch({"watchdog": None})  # A slow machine could otherwise trigger a second hang.


@pytest.mark.suite("slow")
def test_losses_are_identical_after_a_killed_rank_a_hang_and_a_lost_pod(
    uninterrupted: Reference, apply: Apply, run_name: str, s3: S3
) -> None:
    """One job takes all faults, because starting its pods costs more than training."""
    job = apply(tiny("tiny", run_name))
    pause_after_training_event(job, 13)
    job.wait_committed(10)
    before = job.uids()
    for slot in (0, 1):
        job.execute(slot, "sh", "-c", f"truncate --size=0 {MEMORY_TIER_PATH}/rank-*/buffer-*")
    job.signal_ranks(1, "SIGKILL")

    pause_after_training_event(job, 16, slot=1, attempt=2)
    assert any(reason == "Restoring" and "from the store" in note for reason, note in job.events()), job.events()
    detect_hang(job, next_attempt=3)

    pause_after_training_event(job, 23, attempt=3)
    job.wait_committed(20)
    assert job.uids() == before, "healthy pods stay"
    job.delete_pod(1, grace_seconds=0)

    status = job.wait_state("Complete")
    killed, hung, lost = status["failureHistory"]
    assert (killed["reason"], killed["rank"], killed["restored"]["step"]) == ("RankKilled", 1, 10), killed
    assert (hung["reason"], hung["rank"]) == ("Hang", 1), hung
    assert lost["slot"] == 1 and lost["restored"]["step"] >= 20, lost
    assert status["restarts"] == restarts(software=2, disruption=1)
    after = job.uids()
    assert after[0] == before[0] and after[1] != before[1]
    assert_same_losses(job, uninterrupted.run)
    assert s3.manifests(run_name)[-1] == (STEPS, 4)
    assert dict(job.events()).get("PodConfigError") is None, "a full quota is not an error"


def test_killed_rank_resumes_from_memory(
    uninterrupted: Reference, apply: Apply, run_name: str, pod_transitions: PodTransitions
) -> None:
    job = apply(tiny("tiny", run_name))
    at = pause_after_training_event(job, 12)
    before = job.uids()
    job.signal_ranks(1, "SIGKILL")
    pause_after_training_event(job, at + 2, attempt=2)
    job.resume_ranks()
    status = job.wait_state("Complete")
    assert job.uids() == before, "healthy pods stay"
    assert status["attempt"] == 2 and status["restarts"] == restarts(software=1)
    assert status["failureHistory"][-1]["reason"] == "RankKilled" and "SIGKILL" in status["failureHistory"][-1]["cause"]
    assert status["failureHistory"][-1]["rank"] == 1 and "recoveredSeconds" in status["failureHistory"][-1]
    assert 0 < float(status["progress"]["ettr"]) < 1, "recovery time lowers the ETTR"
    assert any(reason == "Restoring" and "from memory" in note for reason, note in job.events()), job.events()
    assert_matches_trace("killed", job.all_events(), pod_transitions)
    assert_same_losses(job, uninterrupted.run)


def test_a_deleted_pod_is_replaced(
    uninterrupted: Reference, apply: Apply, run_name: str, pod_transitions: PodTransitions
) -> None:
    job = apply(tiny("tiny", run_name))
    at = pause_after_training_event(job, 12)
    job.wait_committed(10)
    before = job.uids()
    job.delete_pod(1)
    job.wait_reason("Draining")
    job.resume_ranks()
    pause_after_training_event(job, at + 3, attempt=2)
    job.resume_ranks()
    status = job.wait_state("Complete")
    assert status.get("progress", {}).get("lostSteps", 0) == 0, "the drain wrote a final checkpoint"
    after = job.uids()
    assert after[0] == before[0] and after[1] != before[1]
    assert status["attempt"] == 2 and status["restarts"] == restarts(disruption=1)
    assert_matches_trace("deleted", job.all_events(), pod_transitions)
    assert_same_losses(job, uninterrupted.run)


def test_hung_rank_is_identified_and_restarted(
    uninterrupted: Reference,
    apply: Apply,
    run_name: str,
    s3: S3,
    deepseek: Command,
    namespace: str,
    pod_transitions: PodTransitions,
) -> None:
    job = apply(tiny("tiny", run_name))
    at = pause_after_training_event(job, 12, slot=1)
    before = job.uids()
    detect_hang(job, next_attempt=2)
    pause_after_training_event(job, at + 2, attempt=2)
    job.resume_ranks()
    status = job.wait_state("Complete")
    failure = status["failureHistory"][-1]
    assert (failure["reason"], failure["rank"], failure["slot"]) == ("Hang", 1, 1), failure
    assert "stopped by a signal" in failure["cause"], failure
    assert any("/diagnostics/a1/slot-00001" in key for key in s3.keys(run_name))
    assert "/diagnostics/a1/" in failure["diagnosticsURI"]
    kept = deepseek("diagnostics", "tiny", "-n", namespace).stdout
    assert "from 2 pods: s3://" in kept and "rank 1  stopped by a signal" in kept and "rank 0  " in kept, kept
    assert job.uids() == before
    assert_matches_trace("hung", job.all_events(), pod_transitions)
    assert_same_losses(job, uninterrupted.run)


def test_operator_restarts_do_not_affect_training(
    uninterrupted: Reference, apply: Apply, run_name: str, operator: Operator, pod_transitions: PodTransitions
) -> None:
    job = apply(tiny("tiny", run_name))
    pause_after_training_event(job, 5)
    before = job.uids()
    for _ in range(2):
        operator.kill()
        operator.wait()
    job.resume_ranks()
    status = job.wait_state("Complete")
    assert job.uids() == before and status["attempt"] == 1 and status["restarts"]["total"] == 0
    assert_matches_trace("nothing", job.all_events(), pod_transitions)
    assert_same_losses(job, uninterrupted.run)


def test_suspend_and_resume(
    apply: Apply, deepseek: Command, namespace: str, run_name: str, s3: S3, pod_transitions: PodTransitions
) -> None:
    job = apply(tiny("tiny", run_name))
    pause_after_training_event(job, 12)
    deepseek("stop", "tiny", "--timeout=0", "-n", namespace)
    job.wait_reason("Suspending")
    job.resume_ranks()
    status = job.wait_state("Suspended")
    stopped_at = status["checkpoints"]["lastCommitted"]["step"]
    assert s3.manifests(run_name)[-1] == (stopped_at, 1), "a last checkpoint at the very step"
    assert 12 <= stopped_at < STEPS and job.pods() == {}
    job.patch({"training": {"steps": STEPS + 1}})
    deepseek("resume", "tiny", "-n", namespace)
    pause_after_training_event(job, stopped_at + 2, attempt=2)
    job.resume_ranks()
    status = job.wait_state("Complete")
    assert status["attempt"] == 2 and status["restarts"]["total"] == 0
    losses = {step: loss for (attempt, step), loss in job.run().losses.items() if attempt == 2}
    assert min(losses) == stopped_at + 1, "training resumes at the next step"
    assert_matches_trace("suspended", job.all_events(), pod_transitions)
