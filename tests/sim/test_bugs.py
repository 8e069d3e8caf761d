"""Tests that a job with a bug at one step ends, and that one whose resumes fail does not."""

from dataclasses import replace

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_operator.planner.checkpoints.saved_progress import Progress
from ciuic_operator.planner.recovery import failure_history
from tests.sim.cluster import Cluster, Workload
from tests.sim.faults import break_forks, kill_rank
from tests.sim.pod import Bug, Symptom
from tests.sim.scenarios import Scenario, find_violation


def start(symptom: Symptom, workload: Workload) -> Cluster:
    cluster = Scenario(seed=1, nodes=2, workload=workload, max_restarts=3).start()
    cluster.bug = Bug(15, symptom)
    return cluster


@pytest.mark.parametrize("workload", Workload, ids=lambda workload: workload.name)
@pytest.mark.parametrize("symptom", Symptom, ids=lambda symptom: symptom.name)
def test_job_without_saved_progress_ends(symptom: Symptom, workload: Workload) -> None:
    cluster = start(symptom, workload)
    assert find_violation(cluster) is None
    assert cluster.status.reason == Reason.RESTART_LIMIT_EXCEEDED


def test_endless_restarts_violate_the_invariant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failure_history, "measure_progress", lambda *_: Progress(True, 0, 0))
    assert "and the job goes on" in (find_violation(start(Symptom.KILL, Workload.TRAINER)) or "")


@pytest.mark.parametrize("makes_automatic_saves", [False, True])
def test_script_that_can_load_nothing_completes_within_the_default_limit(makes_automatic_saves: bool) -> None:
    scenario = Scenario(1, 2, Workload.DIRECTORY_SCRIPT, makes_automatic_saves=makes_automatic_saves)
    cluster = replace(scenario, faults=((16.0, kill_rank),)).start()
    cluster.unloadable = {CheckpointId(step, 1) for step in range(scenario.steps)}
    assert find_violation(cluster) is None
    assert (cluster.status.state, cluster.status.restarts.total) == (State.COMPLETE, 4)
    assert any(entry.is_automatic for entry in cluster.status.quarantined) == makes_automatic_saves


def test_script_that_cannot_restart_warm_completes_cold() -> None:
    cluster = Scenario(1, 2, Workload.DIRECTORY_SCRIPT, faults=((16.0, break_forks),)).start()
    assert find_violation(cluster) is None
    assert [entry.start and entry.start.kind for entry in cluster.status.failure_history] == ["Warm", "Cold"]
