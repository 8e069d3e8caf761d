"""The policy of the product: World -> Plan. Pure; called by `reconcile` and by the simulation.

RULES is read top to bottom and the first rule that answers wins. Each decision carries its reason.
"""

from dataclasses import replace

from ..model import Plan, World
from ..status_limits import fit_to_schema
from . import (
    accounting,
    admission,
    ending,
    explaining,
    failing,
    hanging,
    logged,
    losing,
    parting,
    pods,
    progress,
    rolling_back,
    saving,
    spares,
    starting,
    suspending,
)
from .directives import directives
from .warnings import with_warnings

RULES = (
    ending.deleting,
    ending.finished,
    suspending.suspended,
    suspending.resumed,
    admission.impossible,
    ending.past_deadline,
    pods.surplus_pods,
    ending.succeeded,
    rolling_back.diverged,
    losing.lost,
    logged.hopeless,
    explaining.explained,
    failing.failed,
    failing.asked,
    parting.leaving,
    logged.logged,
    hanging.hanging,
    progress.running,
    pods.old_pods,
    pods.pods_elsewhere,
    saving.ending_pods,
    pods.avoided_pods,
    spares.takes_over,
    pods.missing_pods,
    starting.first_attempt,
    pods.waiting_pods,
    starting.quiescing,
    starting.release,
)


def plan(world: World) -> Plan:
    seen = world.with_status(progress.observed(world))
    decided = next(answer for rule in RULES if (answer := rule(seen)) is not None)
    if world.job.deleting:
        return replace(decided, status=fit_to_schema(decided.status))
    decided = progress.speed_of_now(decided)
    decided = spares.kept(seen, decided)
    decided = admission.update_admitted_condition(seen, decided)
    decided = with_warnings(world, decided)
    decided = accounting.accounted(world, decided)
    status = fit_to_schema(decided.status, persisted=world.job.status)
    return replace(decided, status=status, directives=directives(seen, status))
