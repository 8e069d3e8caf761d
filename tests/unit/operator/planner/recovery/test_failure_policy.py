"""Tests the restart policy over whole series of failures. `test_load_fallback` has the part about checkpoints."""

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ciuic.protocol.records import CheckpointId
from ciuic.system.cgroup_memory import MemoryStats, detect_oom_kill
from ciuic_agent.ranks.exit_cause import describe_failure
from ciuic_api.reasons import Reason
from ciuic_api.signatures import SIGNATURES
from ciuic_api.status.job import MAX_FAILURE_HISTORY, PendingRollback
from ciuic_api.status.resume import ResumeOutcome, ResumeStatus
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE, CheckpointUse, ResumeEvidence, ScriptCheckpoint
from ciuic_operator import planner
from ciuic_operator.model.plan import StopPod
from ciuic_operator.model.status import find_warning, update_status
from tests.support import builders
from tests.support.builders import NOW, PODS, State
from tests.support.failing_job import BARE_SCRIPT, BUG, SCRIPT, SLOTS, TRAINER, FailingJob
from tests.unit.operator.planner_cases.fixtures import make_history

LOOP = Reason.CRASH_LOOP
FORKED = {"hook": {"prefork": "Enabled"}}
LIMIT = Reason.RESTART_LIMIT_EXCEEDED
OVER_MEMORY = (
    "The node was low on resource: memory. Threshold quantity: 100Mi, available: 40Mi. "
    "Container trainer was using {}, request is 8Gi, has larger consumption of memory. "
)
TYPO = "NameError: name 'modle' is not defined"
BROKEN_NODE = "RuntimeError: Error 802: system not yet initialized"
BROKEN_CONTAINER = "RuntimeError: Failed to initialize NVML: Unknown Error"


def with_limit(limit: int) -> dict[str, Any]:
    return SCRIPT | {"watchdog": {"restarts": {"max": limit}}}


# The counter


@pytest.mark.parametrize(
    ("spec", "limit"),
    [
        (TRAINER, 6),
        (SCRIPT, 6),
        (BARE_SCRIPT, 6),
        (SCRIPT | {"watchdog": False}, 6),
        *((with_limit(limit), limit) for limit in (0, 2, 20)),
    ],
)
def test_job_gets_exactly_its_limit_and_the_same_again_after_a_retry(spec: dict[str, Any], limit: int) -> None:
    job = FailingJob(spec)
    assert job.crash_until_failed(step=1500) == (LIMIT, limit)
    job.pods = {}
    job.restart_request = "retry"
    job.seconds = job.seconds + 60
    job.prepare()
    assert job.restart().crash_until_failed(step=1500) == (LIMIT, 2 * limit)


@pytest.mark.parametrize("watchdog", [True, False])
@pytest.mark.parametrize(
    ("reason", "message", "counts"),
    [
        ("DeletionByPodGC", "", True),
        ("Evicted", OVER_MEMORY.format("950Gi"), True),
        ("Evicted", OVER_MEMORY.format("8200Mi"), False),
        ("PreemptionByScheduler", "", False),
    ],
    ids=["lost node", "own eviction", "eviction caused by others", "preemption"],
)
def test_lost_nodes_count_and_disruptions_do_not(reason: str, message: str, counts: bool, watchdog: bool) -> None:
    job = FailingJob(SCRIPT | {"watchdog": watchdog})
    for _ in range(7):
        assert not job.has_failed
        job.lose_pod(reason, message)
    assert (job.has_failed, job.seconds > 60) == (counts, counts)


@pytest.mark.parametrize("evidence", ["checkpoint", "first step"])
def test_newer_checkpoint_starts_the_count_again(evidence: str) -> None:
    job = FailingJob()
    for step in range(10, 110, 10):
        if evidence == "checkpoint":
            job.train(step, step)
        else:
            job.rank = {"first_step": step}
        job.crash(step=step + 2)
    assert (job.status.restarts.total, job.status.failures_without_progress, job.seconds) == (10, 1, 10)


def test_save_that_is_seen_after_the_failure_adds_no_restart() -> None:
    job = FailingJob(with_limit(2) | FORKED).train(25, 10)
    job.end_attempt(step=25)
    job.saved.append(CheckpointId(20, 1))
    assert job.restart().crash_until_failed(step=25) == (LIMIT, 2)
    assert [directive.is_warm for directive in job.directives] == [True, False]


def test_rising_numbers_of_a_script_that_starts_over_are_no_progress() -> None:
    job = FailingJob(rank={"relative_step": True})
    for attempt in range(1, 8):
        resume = ResumeStatus(attempt=attempt, outcome=ResumeOutcome.UNVERIFIED, cause="Not read.", remedy="Load it.")
        job.status = update_status(job.status, resume=resume)
        job.train(25, 20 * attempt).crash(step=25)
    assert job.status.reason == LIMIT


@pytest.mark.parametrize(("setback", "failures"), [("PodEvicted", 1), ("NodeLost", 4)])
def test_saving_steps_again_is_progress_only_after_a_disruption(setback: str, failures: int) -> None:
    history = make_history(1000, reason=setback)
    restored = CheckpointId(500, 1)
    before = builders.status(
        attempt=2, failure_history=history, restored=restored, saved_step=1000, failures_without_progress=3
    )
    assert (
        FailingJob(TRAINER, status=before).train(700, 690).crash(step=700).status.failures_without_progress == failures
    )


def test_rollbacks_stay_in_the_history_after_many_other_failures() -> None:
    rollbacks = make_history(17, 17, reason="RolledBack")
    job = FailingJob(TRAINER, status=builders.status(attempt=3, failure_history=rollbacks))
    for step in range(20, 40):
        job.train(step, step).crash(step=step)
    assert [entry.reason for entry in job.status.failure_history[:2]] == ["RolledBack"] * 2


@pytest.mark.parametrize(("limit", "min_seconds"), [(1, 10), (6, 1800)])
def test_failed_init_containers_count_once_for_all_pods(limit: int, min_seconds: int) -> None:
    spec = with_limit(limit) | {"scheduling": {"releaseAfterSeconds": 0}}
    job = FailingJob(spec, status=builders.status(State.PENDING, 0, ranks_started=False))
    for tries in range(1, 20):
        for slot in SLOTS:
            job.seconds += 1
            failure: dict[str, Any] = {"failed_starts": tries, "start_failed_at": NOW + timedelta(seconds=job.seconds)}
            job.pods[slot] = builders.pod(
                slot, phase="Pending", init_container="fetch", init_error="no data", **failure
            )
            job.reconcile()
            job.reconcile()
        if job.has_failed:
            break
        assert f"of {limit}." in job.status.message
        job.seconds += min(300, 5 * 2**tries)  # This is the kubelet's backoff.
    assert (job.status.reason, job.status.restarts.total) == (LIMIT, limit)
    assert "container fetch of pod tiny-0-0 failed: no data" in job.status.message
    assert min_seconds < job.seconds < 2 * min_seconds
    assert "`kubectl logs tiny-0-0 -n team -c fetch`" in job.status.message
    job.seconds += 600
    assert [type(action) for action in job.reconcile().actions] == [StopPod, StopPod], "the logs must stay"


# Spacing


def test_first_restart_is_immediate_and_warm_and_the_last_follows_an_outage_of_30_minutes() -> None:
    job = FailingJob(SCRIPT | FORKED)
    job.crash_until_failed()
    assert job.start_seconds == [1, 11, 71, 371, 971, 1871]
    assert [directive.is_warm for directive in job.directives] == [True, *[False] * 5]
    assert Reason.WAIT_OVERDUE not in job.alerts


def test_attempt_that_ran_for_longer_than_its_spacing_does_not_wait() -> None:
    job = FailingJob(attempt_seconds=1000)
    job.crash_until_failed()
    assert job.seconds == 7000


def begin_waiting() -> FailingJob:
    job = FailingJob().crash()
    job.end_attempt()
    assert job.prepare().reason is Reason.BACK_OFF
    return job


def test_waiting_job_shows_the_error_the_count_and_the_time() -> None:
    status = begin_waiting().status
    assert status.message.startswith(BUG)
    assert "Restart 2 of 6, next start at 2026-11-30T12:00:11Z." in status.message
    assert ["train.py" in entry.output for entry in status.failure_history] == [False, True]


@pytest.mark.parametrize("change", [{"restart_request": "now"}, {"seconds": -3600}], ids=["request", "clock set back"])
def test_wait_ends_early(change: dict[str, Any]) -> None:
    assert replace(begin_waiting(), **change).prepare().status.ranks_started


def fail_four_times(attempt_seconds: float = 1) -> FailingJob:
    job = FailingJob(attempt_seconds=attempt_seconds).crash().crash().crash()
    job.end_attempt()
    return job


@pytest.mark.parametrize(("remaining_seconds", "pods"), [(60, 2), (61, 0)])
def test_job_has_no_pods_during_a_wait_of_over_a_minute(remaining_seconds: int, pods: int) -> None:
    job = fail_four_times(300 - remaining_seconds)
    for _ in range(remaining_seconds):
        assert (job.prepare().reason, len(job.pods)) == (Reason.BACK_OFF, pods)
        assert job.status.message.startswith(BUG)
        job.seconds += 1
    job.prepare()
    assert len(job.pods) == 2


@pytest.mark.parametrize("passes", range(4))
def test_request_ends_the_wait_at_any_stage_of_the_release(passes: int) -> None:
    job = fail_four_times()
    for _ in range(passes):
        job.prepare()
    job.restart_request = "now"
    requested_at = job.seconds
    assert job.restart().seconds == requested_at and job.directives[-1].run


def test_pods_stay_until_every_agent_has_reported_its_last_save() -> None:
    job = fail_four_times()
    job.reconcile(job.report(0), job.report(1, step=5))
    job.reconcile(job.report(0))
    assert len(job.pods) == 2


@pytest.mark.parametrize("fields", [{"unprotected_save": "/tmp/model.pt"}, {"rollback": PendingRollback(to_step=5)}])
def test_pods_stay_with_a_save_that_no_stop_uploads(fields: dict[str, Any]) -> None:
    job = fail_four_times()
    job.status = update_status(job.status, **fields)
    assert "keeps its pods" in job.prepare().message and len(job.pods) == 2


# The early end


@pytest.mark.parametrize(
    ("error", "code", "result"),
    [
        (TYPO, 1, (LOOP, 1)),
        ("IndentationError: unexpected indent", 1, (LOOP, 1)),
        ("TypeError: the request timed out", 1, (LOOP, 1)),
        ("ModuleNotFoundError: No module named 'trl'", 1, (LOOP, 1)),
        ("torch.OutOfMemoryError: CUDA out of memory", 1, (LOOP, 1)),
        ("usage: train.py [-h]\ntrain.py: error: unrecognized arguments: --lr", 2, (LOOP, 1)),
        ("sh: 1: pyton: not found", 127, (Reason.RANK_FAILED, 0)),
        ("ImportError: Stale file handle", 1, (LIMIT, 6)),
        ("ray.exceptions.OutOfMemoryError: Task was killed", 1, (LIMIT, 6)),
        ("FileNotFoundError: hf://datasets/corpus", 1, (LIMIT, 6)),
    ],
)
def test_mistake_ends_only_a_job_that_has_never_trained(error: str, code: int, result: tuple[str, int]) -> None:
    assert FailingJob().crash_until_failed(error, code=code) == result
    assert FailingJob().train(1).crash_until_failed(error, code=code) == (LIMIT, 6)
    saved = CheckpointUse(newest=ScriptCheckpoint(path="/out/last.pt"))
    assert FailingJob(use=saved).train(0, 1).crash_until_failed(error, code=code) == (LIMIT, 6)


def test_exit_code_rule_turns_the_early_end_off() -> None:
    spec = SCRIPT | {"watchdog": {"exitCodeRules": [{"codes": [1], "action": "Restart"}]}}
    assert FailingJob(spec).crash_until_failed(TYPO) == (LIMIT, 6)


def test_configuration_error_ends_only_the_built_in_trainer_at_once() -> None:
    assert FailingJob(TRAINER).crash_until_failed(code=CONFIGURATION_EXIT_CODE) == (Reason.RANK_FAILED, 0)
    assert FailingJob(SCRIPT).crash_until_failed(code=CONFIGURATION_EXIT_CODE) == (LIMIT, 6)


def test_preemptions_do_not_hide_a_mistake() -> None:
    job = FailingJob().crash(TYPO)
    for _ in range(MAX_FAILURE_HISTORY + 1):
        job.lose_pod("PreemptionByScheduler")
    assert job.crash(TYPO).status.reason == LOOP


def exhaust_gpu(job: FailingJob) -> None:
    job.crash("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB")


def kill_rank(job: FailingJob) -> None:
    killed = detect_oom_kill(MemoryStats(kills=0), MemoryStats(kills=1))
    job.crash("", code=-9, failure=describe_failure(1, -9, [], 0.5, killed))


def kill_container(job: FailingJob) -> None:
    job.pods[1] = replace(job.pods[1], exit_message="OOMKilled", oom_killed=True, waiting_reason="CrashLoopBackOff")
    job.reconcile(job.report(0, 0))
    job.pods[1] = builders.PODS[1]
    job.restart()


@pytest.mark.parametrize("run_out_of_memory", [exhaust_gpu, kill_rank, kill_container])
def test_all_attempts_after_running_out_of_memory_are_told(run_out_of_memory: Callable[[FailingJob], None]) -> None:
    job = FailingJob(TRAINER).train(10, 10).crash()
    run_out_of_memory(job)
    assert job.status.failures_without_progress == 2
    for step in range(20, 20 + MAX_FAILURE_HISTORY):
        job.train(step, step).crash(step=step)
    assert [directive.has_lacked_memory for directive in job.directives] == [False] + [True] * (MAX_FAILURE_HISTORY + 1)


def test_local_run_that_failed_for_lack_of_memory_is_told_when_it_is_repeated() -> None:
    job = FailingJob(TRAINER, is_attended=True)
    exhaust_gpu(job)
    assert job.has_failed
    job.seconds += 60
    job.restart_request = "again"
    job.pods.clear()
    job.prepare()
    assert job.restart().directives[-1].has_lacked_memory


KNOWN_TEXTS = [text for entry in SIGNATURES for text in (entry.symptom or "").split("`")[1::2]]
WORDINGS = st.lists(st.sampled_from(KNOWN_TEXTS) | st.text(max_size=20), min_size=1, max_size=3).map("\n".join)


@settings(max_examples=40, deadline=None)
@given(
    error_type=st.sampled_from(["TypeError", "RuntimeError", "OSError", "KeyError", "team.Oops"]),
    wordings=st.lists(WORDINGS, min_size=7, max_size=7),
    place=st.sampled_from(["first start", "restart", "step", "load"]),
)
def test_rewording_changes_neither_the_restarts_nor_the_checkpoint(
    error_type: str, wordings: list[str], place: str
) -> None:
    def follow(messages: list[str]) -> tuple[str, list[int], list[float]]:
        job = FailingJob(free_nodes=3)
        if place != "first start":
            job.train(35, 10, 20, 30).crash(step=35)
        for message in messages:
            if job.has_failed:
                break
            if place == "load" and job.status.restored is not None:
                job.fail_to_load(f"{error_type}: {message}")
            else:
                job.crash(f"{error_type}: {message}", 33 if place == "step" else 0)
        return job.status.reason, job.restored_steps, job.start_seconds

    assert follow(wordings) == follow(["failed"] * len(wordings))


# Blame


def list_replacements(job: FailingJob, error: str, count: int, slots: tuple[int, ...] = (1,)) -> list[str]:
    """Crash several times, and return the most that was replaced after each crash."""
    replacements = []
    for _ in range(count):
        pods = dict(job.pods)
        boots = dict(job.boots)
        job.crash(error, slots=slots)
        changes = {
            "all pods": job.pods[0] != pods[0],
            "node": job.pods[1].node != pods[1].node,
            "pod": job.pods[1] != pods[1],
            "container": job.boots != boots,
        }
        replacements.append(next((name for name, has_changed in changes.items() if has_changed), ""))
    return replacements


@pytest.mark.parametrize(
    ("error", "free_nodes", "slots", "replacements"),
    [
        (BUG, 3, (1,), ["", "node", "all pods", "", "", ""]),
        (BUG, 0, (1,), ["", "", "all pods", "", "", ""]),
        (BUG, 3, SLOTS, ["", "", "all pods", "", "", ""]),
        (BROKEN_NODE, 3, (1,), ["node"]),
        (BROKEN_NODE, 3, SLOTS, ["", ""]),
        (BROKEN_CONTAINER, 3, (1,), ["container", "pod", "node"]),
    ],
)
def test_each_remedy_is_tried_once(
    error: str, free_nodes: int, slots: tuple[int, ...], replacements: list[str]
) -> None:
    job = FailingJob(free_nodes=free_nodes, attempt_seconds=1000).train(10, 10)
    assert list_replacements(job, error, len(replacements), slots) == replacements


@pytest.mark.parametrize("saves_between", [False, True])
def test_error_that_follows_the_move_lifts_the_exclusion_and_blames_no_other_node(saves_between: bool) -> None:
    job = FailingJob(with_limit(20), free_nodes=3).train(1, 1)
    for step in range(2, 22):
        if saves_between:
            job.train(step, step)
        job.crash(step=step)
    assert (job.blamed_nodes, job.status.excluded_nodes) == ({"node1"}, ())


def test_rare_failures_of_a_job_that_saves_blame_no_node() -> None:
    job = FailingJob(free_nodes=1, attempt_seconds=3601).train(10, 10).crash().train(20, 20).crash()
    assert not job.blamed_nodes


def test_move_that_has_helped_stays() -> None:
    job = FailingJob(free_nodes=1).crash().crash().train(10, 10).crash(slots=(0,))
    assert [entry.node for entry in job.status.excluded_nodes] == ["node1"]


def test_newer_checkpoint_allows_the_remedies_again() -> None:
    job = FailingJob(attempt_seconds=1000)
    for step in (10, 20):
        assert list_replacements(job.train(step, step), BUG, 3) == ["", "", "all pods"]
        assert list_replacements(job, BROKEN_CONTAINER, 1) == ["container"]


def test_all_containers_with_the_error_restart_together() -> None:
    assert FailingJob().crash(BROKEN_CONTAINER, slots=SLOTS).boots == {0: 1, 1: 1}


def mount(volume_type: str) -> dict[str, Any]:
    container = {"name": "trainer", "volumeMounts": [{"name": "out", "mountPath": "/out"}]}
    source = {"claimName": "out"} if volume_type == "persistentVolumeClaim" else {}
    return {"podTemplate": {"spec": {"volumes": [{"name": "out", volume_type: source}], "containers": [container]}}}


@pytest.mark.parametrize(
    ("spec", "keeps_pods"),
    [
        (SCRIPT | mount("emptyDir"), False),
        (BARE_SCRIPT | mount("emptyDir") | {"checkpoint": {"directory": "/out"}}, True),
        (BARE_SCRIPT, True),
        (BARE_SCRIPT | mount("persistentVolumeClaim"), False),
        (BARE_SCRIPT | mount("persistentVolumeClaim") | {"checkpoint": {"directory": "/tmp/out"}}, True),
        (BARE_SCRIPT | mount("persistentVolumeClaim") | {"checkpoint": {"directory": "/out"}}, False),
    ],
)
def test_pods_stay_with_the_only_copy_of_files(spec: dict[str, Any], keeps_pods: bool) -> None:
    job = FailingJob(spec, free_nodes=1).train(10)
    if spec.get("checkpoint"):
        job.train(10, 10)
    assert list_replacements(job, BUG, 4) == ([""] * 4 if keeps_pods else ["", "node", "all pods", "all pods"])
    assert any("keeps its pods" in message for message in job.messages) == keeps_pods


def test_named_directory_without_a_store_keeps_its_pods_before_any_checkpoint() -> None:
    job = FailingJob(BARE_SCRIPT | {"checkpoint": {"directory": "/tmp/out"}}, free_nodes=1)
    assert list_replacements(job, BUG, 4) == [""] * 4


def test_job_without_the_watchdog_gives_up_its_pods_only_for_a_long_wait() -> None:
    job = FailingJob(SCRIPT | {"watchdog": False}, free_nodes=1)
    assert list_replacements(job, BUG, 4) == ["", "", "", "all pods"]


def test_automatic_save_without_a_store_keeps_its_pods_until_the_last_restart() -> None:
    job = FailingJob(BARE_SCRIPT | mount("persistentVolumeClaim") | {"checkpoint": {"directory": "/out"}})
    assert list_replacements(job.train(10, 10, is_automatic=True), BUG, 6) == [*[""] * 5, "all pods"]


@pytest.mark.parametrize(
    ("has_run_long", "replacements"), [(False, ["", "", "all pods", "all pods"]), (True, [""] * 4)]
)
def test_script_with_an_empty_store_keeps_its_pods_only_if_it_has_run_for_long(
    has_run_long: bool, replacements: list[str]
) -> None:
    job = FailingJob().train(5)
    job.status = update_status(job.status, min_uptime_reached=has_run_long)
    assert list_replacements(job, BUG, 4) == replacements
    assert any("keeps its pods" in message for message in job.messages) == has_run_long


def test_local_run_keeps_its_agent() -> None:
    job = FailingJob(is_attended=True).train(10, 10)
    assert list_replacements(job, BUG, 5) == [""] * 5
    assert not any("its pods" in message for message in job.messages)


@pytest.mark.parametrize("was_read", [False, None, True])
def test_restart_that_exits_without_a_load_or_a_step_warns(was_read: bool | None) -> None:
    restored = CheckpointId(120, 1)
    before = builders.status(
        attempt=2,
        failure_history=make_history(130),
        restored=restored,
        resume=ResumeStatus(attempt=2, checkpoint=restored),
    )
    use = CheckpointUse(detected=True, resume=ResumeEvidence(checkpoint=restored, was_read=was_read))
    fields: dict[str, Any] = {"uploads_done": True, "checkpoint_use": use}
    reports = {slot: builders.exited_report(slot, 0, 2, 0, **fields) for slot in (0, 1)}
    after = planner.plan(builders.world(builders.job(before, **SCRIPT), PODS, reports)).status
    assert after.state is State.COMPLETE and ("No step or save was seen" in after.message) == bool(was_read)
    assert (find_warning(after, Reason.EXITED_WITHOUT_TRAINING) is None) == bool(was_read)
