"""A job whose nodes fail, driven through the planner."""

from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from ciuic_agent.ranks.exit_cause import recognize_error
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import Node, Pod
from tests.support.builders import (
    NOW,
    AgentFailure,
    JobStatus,
    RestoreFailure,
    State,
    checkpoint,
    exited_report,
    job,
    pod,
    quiesced_report,
    replace,
    status,
    training_report,
    world,
)


def node(name: str, *traits: str) -> Node:
    return Node(name=name, ready=True, unreachable=False, traits=traits)


@dataclass
class Job:
    """A simulated job with slot 0 on node0 and slot 1 on node1, in a cluster with optional free nodes."""

    free: tuple[Node, ...] = (node("spare", "gpu"),)
    status: JobStatus = field(default_factory=lambda: status(State.RUNNING))
    pods: tuple[Pod, ...] = (pod(0), pod(1))
    avoid_nodes: tuple[str, ...] = ()

    def plan_at(self, seconds: float, *reports: Any) -> Plan:
        base = replace(job(self.status), avoid_nodes=self.avoid_nodes)
        observed = world(
            base,
            self.pods,
            dict(enumerate(reports)),
            nodes={name: node(name, "gpu") for name in ("node0", "node1")},
            free_nodes={item.name: item for item in self.free},
        )
        plan = planner.plan(replace(observed, now=NOW + timedelta(seconds=seconds)))
        self.status = JobStatus.model_validate(plan.status.to_json())
        return plan

    def fail_rank(self, seconds: float, slot: int = 1, step: int = 17, exit_code: int = -9, cause: str = "") -> Plan:
        """Fail a rank of the slot and return the resulting plan."""
        number = self.status.attempt
        detail = AgentFailure(
            reason="RankExited",
            message="",
            rank=slot,
            at_seconds_ago=0.1,
            signature=recognize_error([cause]).name,
        )
        dead = exited_report(slot, exit_code, number, step, failure=detail)
        reports = [dead if item == slot else training_report(item, number, step) for item in (0, 1)]
        return self.plan_at(seconds, *reports)

    def fail_restore(self, step: int, *slots: int) -> Plan:
        """Fail the restore of checkpoint `step` in `slots`, by default slot 1. The other slots start training."""
        number = self.status.attempt
        failed = RestoreFailure(checkpoint=checkpoint(step), message="rank-00001 fails its checksum")
        reports = [training_report(item, number, step) for item in (0, 1)]
        for slot in slots or (1,):
            reports[slot] = quiesced_report(slot, number, restore_failed=failed)
        self.start_ranks(0)
        return self.plan_at(100 - step, *reports)

    def quarantined(self) -> list[int]:
        return [bad.step for bad in self.status.quarantined]

    def start_ranks(self, seconds: float) -> None:
        self.status = self.status.model_copy(update={"ranks_started": True, "state": State.RUNNING})

    def fail_repeatedly(self, *slots: int, between: float = 60.0, **how: Any) -> Plan:
        *before, last = slots
        for step, slot in enumerate(before, 17):
            self.fail_rank(0, slot, step=step, **how)
            self.start_ranks(1)
        return self.fail_rank(between, last, step=17 + len(before), **how)

    def exclusions(self) -> dict[str, bool]:
        return {item.node: item.required for item in self.status.excluded_nodes}
