"""Plans a stalled script second by second, while its agents answer each request for stacks."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

from ciuic.protocol.phases import Phase
from ciuic_api.spec.watchdog import Watchdog
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.messages import Diagnostics, PhaseTime, RankState, Stack
from ciuic_operator.model.status import find_warning
from ciuic_operator.planner import plan
from tests.support.builders import NOW, job, pod, status, training_report, world
from tests.unit.operator.planner.worlds import FAST_STEPS

TICK_SECONDS = 5


@dataclass
class Outcome:
    status: JobStatus
    restart_seconds: int | None = None
    read_seconds: list[int] = field(default_factory=list)
    warnings: dict[int, str] = field(default_factory=dict)
    """Each text of the NoProgress warning, by the second at which it appeared."""


def run_stall(
    read: Callable[[int], Sequence[Stack]],
    *,
    until: int = 1800,
    rank: dict[str, Any] | None = None,
    report: Callable[[int, int], dict[str, Any]] = lambda slot, seconds: {},
    times: tuple[PhaseTime, ...] = (FAST_STEPS,),
    **watchdog: Any,
) -> Outcome:
    """Run pods of one rank each. `read` returns the stacks at a second of the stall, and `report` a pod's fields."""
    slots = range(len(read(0)))
    pods = tuple(map(pod, slots))
    outcome = Outcome(status(next_incarnation=len(slots)))
    script = job(command=["python", "train.py"], nodes=len(slots))
    script = replace(script, spec=script.spec.model_copy(update={"watchdog": Watchdog.model_validate(watchdog)}))
    fields = {"phase": Phase.STEP, "step": 17, "instrumented": True} | (rank or {})
    answers: dict[int, Diagnostics] = {}

    def reconcile(seconds: int) -> None:
        reports = {
            slot: training_report(
                slot,
                ranks=(RankState(rank=slot, stalled_seconds=seconds, **fields),),
                diagnostics=answers.get(slot),
                phase_times=times,
                **report(slot, seconds),
            )
            for slot in slots
        }
        observed = world(replace(script, status=outcome.status), pods, reports)
        outcome.status = plan(replace(observed, now=NOW + timedelta(seconds=seconds))).status

    for seconds in range(TICK_SECONDS, until + 1, TICK_SECONDS):
        reconcile(seconds)
        if (number := outcome.status.diagnostics_request_id) > len(outcome.read_seconds):
            outcome.read_seconds.append(seconds)
            answers |= {each.rank: Diagnostics(attempt=1, request_id=number, stacks=(each,)) for each in read(seconds)}
            reconcile(seconds)
        if outcome.status.attempt > 1:
            outcome.restart_seconds = seconds
            break
        warning = find_warning(outcome.status, "NoProgress")
        if warning is not None and warning.describe() not in outcome.warnings.values():
            outcome.warnings[seconds] = warning.describe()
    return outcome
