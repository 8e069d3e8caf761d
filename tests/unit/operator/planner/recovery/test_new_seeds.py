"""A script that needs a new seed is restarted without a count, but not forever."""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.wire.messages import AgentState, CheckpointUse
from ciuic_operator import planner
from ciuic_operator.model.status import update_status
from ciuic_operator.model.world import LocalCommand
from ciuic_operator.planner.recovery.failure_policy import MAX_UNCOUNTED_RESTARTS
from tests.support.builders import PODS, job, report, status, training_report, world
from tests.unit.operator.planner.local_worlds import build_world

USE = CheckpointUse(needs_new_seed=True)
SCRIPT = {"training": None, "command": ["python", "x.py"], "checkpoint": {"path": "s3://ckpt/a"}}


def test_request_of_one_pod_restarts_all_and_counts_only_if_it_recurs():
    current = status(has_trained=True)
    counts = []
    for _ in range(MAX_UNCOUNTED_RESTARTS + 1):
        reports = {0: training_report(0), 1: report(1, 1, AgentState.RUNNING, checkpoint_use=USE)}
        plan = planner.plan(world(job(current, **SCRIPT), PODS, reports))
        assert (plan.status.state, plan.reason, plan.status.attempt) == (State.RESTARTING, Reason.NEW_SEED_NEEDED, 2)
        counts.append(plan.status.failures_without_progress)
        current = update_status(current, failure_history=plan.status.failure_history)
    assert counts == [0] * MAX_UNCOUNTED_RESTARTS + [1]


def test_local_command_is_restarted_although_it_has_not_trained_since_its_start():
    plan = planner.plan(build_world({}, USE, LocalCommand(), AgentState.RUNNING, step=0))
    assert (plan.status.state, plan.status.failures_without_progress) == (State.RESTARTING, 0)
