"""Tests that a job with a bug at one step ends, and that the simulation notices if it does not."""

import pytest

from ciuic_api.reasons import Reason
from ciuic_operator.planner.checkpoints.saved_progress import Progress
from ciuic_operator.planner.recovery import failure_policy
from tests.sim.cluster import Cluster, Workload
from tests.sim.pod import Bug, Symptom
from tests.sim.scenarios import Scenario, find_violation


def start(symptom: Symptom, workload: Workload) -> Cluster:
    cluster = Scenario(seed=1, nodes=2, workload=workload).start()
    cluster.bug = Bug(15, symptom)
    return cluster


@pytest.mark.parametrize("workload", Workload, ids=lambda workload: workload.name)
@pytest.mark.parametrize("symptom", Symptom, ids=lambda symptom: symptom.name)
def test_job_without_saved_progress_ends(symptom: Symptom, workload: Workload) -> None:
    cluster = start(symptom, workload)
    assert find_violation(cluster) is None
    is_recognized = symptom in (Symptom.EXCEPTION, Symptom.DEADLOCK)
    assert cluster.status.reason == (Reason.CRASH_LOOP if is_recognized else Reason.RESTART_LIMIT_EXCEEDED)


def test_endless_restarts_violate_the_invariant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failure_policy, "measure_progress", lambda *_: Progress(True, 0, 0))
    assert "and the job goes on" in (find_violation(start(Symptom.KILL, Workload.TRAINER)) or "")
