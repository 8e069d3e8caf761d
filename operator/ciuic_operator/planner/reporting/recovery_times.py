"""What each plan adds to the job's accounts: the time it kept, the steps it lost, the stages of the newest recovery. Pure.

Not a rule: `plan` calls it with what the rules decided. Levels only; what it needs of earlier passes is in the status.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.status.goodput import STAGES, Goodput, Stages
from ciuic_api.status.job import TERMINAL, FailureRecord, JobStatus, State
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import LOADING_PHASES, AgentState, Tier
from ciuic_operator.core import goodput as accounts
from ciuic_operator.core.model import Plan, World, completed_step
from ciuic_operator.core.status import changed
from ciuic_operator.diagnosis.faults import JUDGED
from ciuic_operator.planner.checkpoints.selection import tier

LAUNCHED = (AgentState.RUNNING, AgentState.EXITED)


def accounted(world: World, decided: Plan) -> Plan:
    """The plan with the accounts in its status. A stage that is over is written at once, or it would seem to last longer."""
    before, after = world.job.status, decided.status
    if before.state in TERMINAL:
        return decided
    after = _with_mistake(world, after)
    lost = _lost(world, before, after)
    after = _with_recovery(world, after, lost)
    if world.job.spec.training is not None:
        after = _with_account(world, before, after)
    after = changed(after, lost_steps=before.lost_steps + (lost or 0))
    passed = _newest_stages(after) != _newest_stages(decided.status) or _trains_again(before, after)
    return replace(decided, status=after, urgent=decided.urgent or passed)


# ---- recoveries


def _lost(world: World, before: JobStatus, after: JobStatus) -> int | None:
    """Steps to be done again, in the plan that lets ranks go; None in all others, and of a command."""
    if before.ranks_started or not after.ranks_started or world.job.spec.training is None:
        return None
    step = after.restored.step if after.restored is not None else 0
    return accounts.lost_steps(before.goodput, step) if before.goodput is not None else 0


def _with_mistake(world: World, after: JobStatus) -> JobStatus:
    """Ranks that do not move are restarted on a judgement. That it was wrong is proven by a step of theirs after it.

    Not so after PodLost, nor GpuFault, beside which ranks often have failed: there a late report tells of a step that was made
    before, and a restart that was right would be called a mistake.
    """
    entry = after.failure_history[-1] if after.failure_history else None
    if entry is None or entry.false_positive or entry.reason not in JUDGED or after.attempt != entry.attempt + 1:
        return after
    if entry.reason == Reason.LOG_RULE_TRIGGERED and entry.slot is not None:
        return after  # for a line that was printed there: ranks may well move beside such a fault
    reports = [report for report in world.reports.values() if report.attempt == entry.attempt]
    if len(reports) < world.job.spec.nodes or (completed_step(reports) or 0) <= entry.step:
        return after
    counts = after.restarts.model_copy(update={"false_positive": after.restarts.false_positive + 1})
    return changed(
        after,
        restarts=counts,
        failure_history=(*after.failure_history[:-1], entry.model_copy(update={"false_positive": True})),
    )


def _with_recovery(world: World, after: JobStatus, lost: int | None) -> JobStatus:
    """The newest failure with what is known of its recovery by now."""
    entry = after.failure_history[-1] if after.failure_history else None
    if entry is None or entry.recovered or (known := entry.stages) is None or (failed_at := entry.failed_at) is None:
        return after
    if after.attempt != entry.attempt + 1:
        return after  # nothing is restarted, or a suspension came between
    if lost is not None:
        start = {"restored": after.restored, "tier": _tier(world, after), "lost_steps": lost}
        entry = entry.model_copy(update=start)
    over = _stages_over(world, after)
    stages = _stages(known, over, accounts.milliseconds_since(failed_at, world.now))
    entry = entry.model_copy(update={"stages": stages, "recovered": over == len(STAGES)})
    return changed(after, failure_history=(*after.failure_history[:-1], entry))


def _tier(world: World, after: JobStatus) -> Tier:
    if after.restored is None:
        return Tier.NONE
    checkpoint = CheckpointId(after.restored.step, after.restored.attempt)
    nodes = world.job.spec.nodes
    tiers = {tier(checkpoint, slot, world.reports, nodes) for slot in range(nodes)}
    return next(farthest for farthest in (Tier.S3, Tier.PEER, Tier.MEMORY) if farthest in tiers)


def _stages_over(world: World, after: JobStatus) -> int:
    """How many of STAGES are over. Each of them implies those before it."""
    reports = world.reports.values()
    if after.state in (State.RUNNING, State.COMPLETE) and after.ranks_started:
        return len(STAGES)
    if any(report.attempt != after.attempt or report.state is AgentState.KILLING for report in reports):
        return STAGES.index("kill")
    if not after.ranks_started:
        return STAGES.index("pods")
    if len(reports) < world.job.spec.nodes or any(report.state not in LAUNCHED for report in reports):
        return STAGES.index("restore")
    if any(rank.phase in LOADING_PHASES for report in reports for rank in report.ranks):
        return STAGES.index("start")
    return STAGES.index("first_step")


def _stages(known: Stages, over: int, since_failure: int) -> Stages:
    """What has ended since the last look ended now, the first of it after all the time since then, the others after none."""
    times = {name: getattr(known, name) for name in STAGES}
    for name in STAGES[:over]:
        if times[name] is None:
            times[name] = max(0, since_failure - sum(time for time in times.values() if time is not None))
    return known.model_copy(update=times)


def _newest_stages(status: JobStatus) -> Stages | None:
    return status.failure_history[-1].stages if status.failure_history else None


# ---- time


def _trains_again(before: JobStatus, after: JobStatus) -> bool:
    """The first step of an attempt is seen: from here on time is kept."""
    if before.goodput is None or after.goodput is None:
        return False
    return before.goodput.attempt != after.goodput.attempt == after.attempt


def _with_account(world: World, before: JobStatus, after: JobStatus) -> JobStatus:
    account, completed = before.goodput, world.completed or 0
    if account is None:
        if not after.ranks_started:
            return after
        start = after.restored.step if after.restored is not None else 0
        account = accounts.opened(world.now, max(start, completed))
    failure = _failure_of_this_pass(before, after)
    until = accounts.parse_moment(failure.failed_at) if failure is not None and failure.failed_at else world.now
    account = accounts.stepped(account, before.attempt, completed, until)
    if after.ranks_started and not before.ranks_started:
        account = accounts.resumed(account, world.now)
        account = accounts.rolled_back(account, after.restored.step if after.restored is not None else 0)
    if after.state is State.SUSPENDED:
        account = accounts.suspended(account, world.now)
    if after.state is State.COMPLETE and len(account.marks) == 1:  # there was nothing left to train
        return changed(after, goodput=account)
    at = account.marks[-1].elapsed_milliseconds if _is_training(account, after) else accounts.clock(account, world.now)
    return changed(
        after, goodput=account, ettr=accounts.ettr(account, at), ettr_last_hour=accounts.ettr_last_hour(account, at)
    )


def _failure_of_this_pass(before: JobStatus, after: JobStatus) -> FailureRecord | None:
    """Each failure has an attempt of its own."""
    newest = after.failure_history[-1] if after.failure_history else None
    known = before.failure_history[-1].attempt if before.failure_history else 0
    return newest if newest is not None and newest.attempt > known else None


def _is_training(account: Goodput, after: JobStatus) -> bool:
    """Between two steps the share is the one at the last of them: time that may yet be kept is not called lost."""
    steps_on = after.state in (State.RUNNING, State.COMPLETE) and after.diagnostics_request_time is None
    return steps_on and account.attempt == after.attempt
