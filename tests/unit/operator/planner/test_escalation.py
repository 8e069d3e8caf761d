"""Tests which of the processes, the container, the pod and the node a failure replaces."""

from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.signatures import SIGNATURES, Scope
from ciuic_api.status.job import State
from ciuic_api.wire.messages import AgentFailure, Report
from ciuic_operator.model.plan import Plan
from tests.support.builders import committed, exited_report, pod, quiesced_report, status, training_report
from tests.unit.operator.planner.test_node_exclusion import Job, deleted, node

FREE = (node("spare", "gpu"),)


def get_signature(scope: Scope | None) -> str:
    return next((entry.name for entry in SIGNATURES if entry.scope is scope and not entry.xids), "")


class FailingJob(Job):
    """A job in which the kubelet carries out each repair at once."""

    seconds, generation = 0, 0

    def fail(self, scope: Scope | None, step: int = 17, slots: tuple[int, ...] = (1,)) -> Plan:
        attempt = self.status.attempt
        reports = [training_report(slot, attempt, step, **self._identify(slot)) for slot in (0, 1)]
        for slot in slots:
            failure = AgentFailure(reason="", message="", rank=slot, fingerprint="x", signature=get_signature(scope))
            reports[slot] = exited_report(slot, 1, attempt, step, failure=failure, **self._identify(slot))
        while (plan := self.plan_at(self.seconds, *reports)).status.backoff is not None:
            self.seconds += 30
        return plan

    def recover(self, plan: Plan) -> str:
        """Prepare the next attempt, and return what was replaced in slot 1."""
        if plan.status.state is State.FAILED:
            return plan.reason
        plan = self.plan_at(self.seconds, *self.list_quiesced())
        replaced = "processes"
        if deleted(plan):
            replaced = "node" if self.exclusions() else "pod"
            self.pods = (pod(0), pod(1, self.pods[1].incarnation + 1))
        elif plan.directives[self.pods[1].uid].restart_boot == self._identify(1)["boot"]:
            assert plan.reason is Reason.WAITING_FOR_AGENTS and not plan.status.ranks_started
            replaced = "container"
        self.generation += replaced != "processes"
        self.start_ranks(self.seconds)
        return replaced

    def list_quiesced(self) -> list[Report]:
        return [quiesced_report(slot, self.status.attempt, **self._identify(slot)) for slot in (0, 1)]

    def _identify(self, slot: int) -> dict[str, Any]:
        return {"boot": f"boot-{slot}-{self.generation}", "incarnation": self.pods[slot].incarnation}


@pytest.mark.parametrize(
    ("scope", "free", "steps"),
    [
        (None, (), ["processes", "container", "pod", *["processes"] * 3, "RestartLimitExceeded"]),
        (None, FREE, ["processes", "node"]),
        (Scope.CONTAINER, (), ["container", "pod", "processes"]),
        (Scope.CONTAINER, FREE, ["container", "pod", "node"]),
        (Scope.NODE, FREE, ["node"]),
        (Scope.NODE, (), ["processes", "processes", "processes"]),
        (Scope.LINK, (), ["processes", "pod", "processes"]),
        (Scope.SPEC, FREE, ["processes", "processes", "processes"]),
    ],
)
def test_repeated_failure_takes_only_the_steps_that_can_help(scope: Scope | None, free: Any, steps: list[str]) -> None:
    job = FailingJob(free=free)
    assert [job.recover(job.fail(scope)) for _ in steps] == steps


def test_job_that_has_never_trained_blames_no_container() -> None:
    job = FailingJob(free=(), status=status(highest_step=0))
    assert [job.recover(job.fail(None, step=0)) for _ in range(3)] == ["processes", "processes", "processes"]
    assert job.seconds == 0


def test_error_of_all_ranks_blames_no_container() -> None:
    job = FailingJob(free=())
    assert [job.recover(job.fail(None, slots=(0, 1))) for _ in range(3)] == ["processes", "processes", "processes"]
    assert not job.status.repairs


def test_progress_starts_the_steps_again() -> None:
    job = FailingJob()
    for step in (17, 30, 45):
        job.status = job.status.model_copy(update={"last_committed": committed(step, job.status.attempt)})
        assert job.recover(job.fail(Scope.CONTAINER, step)) == "container"
    assert not job.exclusions()


def test_all_containers_with_the_error_restart_together() -> None:
    job = FailingJob()
    job.fail(Scope.CONTAINER, slots=(0, 1))
    directives = job.plan_at(0, *job.list_quiesced()).directives
    assert sorted(directive.restart_boot for directive in directives.values()) == ["boot-0-0", "boot-1-0"]


def test_node_error_on_every_node_excludes_none() -> None:
    job = FailingJob()
    job.fail(Scope.NODE, slots=(0, 1))
    assert not job.exclusions()
