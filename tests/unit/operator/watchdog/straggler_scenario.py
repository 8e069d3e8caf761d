"""Feeds the step times of ranks to the straggler detection."""

from dataclasses import dataclass, field, replace
from datetime import timedelta

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import ReplaceStragglers, Watchdog
from ciuic_api.wire.messages import RankState, Report
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from tests.support.builders import NOW, PODS, JobStatus, get_warning_text, job, status, training_report, world


def make_report(slot: int, *seconds: float, load: float = 0.5) -> Report:
    """Build a report with one rank for each given compute time."""
    first = slot * len(seconds)
    ranks = tuple(
        RankState(rank=first + index, phase=Phase.STEP, step=17, compute_seconds=duration)
        for index, duration in enumerate(seconds)
    )
    return training_report(slot, ranks=ranks, load=load)


@dataclass
class Scenario:
    status: JobStatus = field(default_factory=status)
    policy: ReplaceStragglers | None = None

    def at(self, seconds: float, *reports: Report) -> Plan:
        spec = job().spec.model_copy(
            update={"ranks_per_node": len(reports[0].ranks), "watchdog": Watchdog(replace_stragglers=self.policy)}
        )
        observed = world(replace(job(self.status), spec=spec), PODS, dict(enumerate(reports)))
        plan = planner.plan(replace(observed, now=NOW + timedelta(seconds=seconds)))
        self.status = JobStatus.model_validate(plan.status.to_json())
        assert plan.reason is Reason.TRAINING
        return plan

    @property
    def warning(self) -> str:
        return get_warning_text(self.status, "SlowRank")
