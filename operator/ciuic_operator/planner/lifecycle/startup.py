"""Rules that bring an attempt from its number to `run: true`, once its pods are there: first attempt, quiescence, restore. Pure."""

from ciuic_api.reasons import Reason
from ciuic_api.spec.checkpoint import Resume
from ciuic_api.status.job import MAX_LINEAGE_LINKS, MAX_SKIPS, CheckpointRef, LineageLink, State
from ciuic_api.training.compatibility import contract, difference
from ciuic_api.wire.lineage import Attempt, collect_skips_since, trace_lineage
from ciuic_api.wire.messages import RANKS_REMAIN, AgentState, Report, RunState, StoreState
from ciuic_operator.core.model import DeletePod, Plan, World
from ciuic_operator.core.plan_builders import fail, say, starting_state, waits
from ciuic_operator.core.status import changed, with_link
from ciuic_operator.planner.checkpoints.selection import Verdict, as_skipped, choose, known_attempts
from ciuic_operator.planner.placement.preflight import unfit

from .directives import lacks_takeover_annotation, takeable

SOON_SECONDS = 1
"""Never 0, which would take the pod out of the API server while its processes still hold their devices: a pod made for
the same node would get those. Nobody waits for the old one to end."""


def first_attempt(world: World) -> Plan | None:
    """Attempt 0 has no process. Its successor's number must be higher than any the run has seen."""
    job, status = world.job, world.job.status
    if status.attempt > 0:
        return None
    if job.spec.checkpoint is None or not job.has_store:
        return _number_first(world, run=None)
    agent = world.heard.get(0)
    if agent is None or not agent.connected or agent.report.run is None:
        return None
    run = agent.report.run
    if run.store is StoreState.UNREACHABLE:
        return waits(world, Reason.WAITING_FOR_STORE, f"the checkpoint store does not answer: {run.message}")
    if run.store is StoreState.REFUSED:
        return waits(world, Reason.STORE_REFUSED, run.message)
    refusal = _owned_by_other(world, run)
    if refusal is not None:
        return refusal
    if run.manifests or run.refused:
        if job.spec.checkpoint.resume is Resume.NEVER:
            message = "checkpoint.resume is Never and the run has checkpoints; choose another checkpoint.run"
            return fail(world, status, Reason.RUN_HAS_CHECKPOINTS, message)
        training = job.spec.training
        if run.compatibility_key and training is not None:
            differs = difference(run.compatibility_key, contract(training))
            if differs:
                message = f"the run's checkpoints do not fit this job: {differs}; choose another checkpoint.run"
                return fail(world, status, Reason.CHECKPOINT_INCOMPATIBLE, message)
    return _number_first(world, run)


def _owned_by_other(world: World, run: RunState) -> Plan | None:
    owner = run.owner
    if owner is None or owner.uid == world.job.uid or takeable(world, owner):
        return None
    if lacks_takeover_annotation(world, owner):
        scope = "namespace" if owner.cluster == world.cluster else "cluster"
        message = (
            f"the run belongs to job {owner.namespace}/{owner.name} in another {scope}; choose another checkpoint.run."
            f" To take the run over after that job is deleted, annotate this job with ciuic.io/take-over-run: {owner.uid}."
            " This job's checkpoint.keep then applies to the existing checkpoints"
        )
        return waits(world, Reason.RUN_OWNED_BY_OTHER_CLUSTER, message)
    if world.owner_alive is None:
        message = "looking whether the run's owner still lives"
        status = world.job.status
        return say(world, status, starting_state(status), Reason.SELECTING_CHECKPOINT, message, recheck_after=1.0)
    checkpoint = world.job.spec.checkpoint
    run_name = checkpoint.run if checkpoint is not None else ""
    message = (
        f"the run {run_name} belongs to the living job {owner.namespace}/{owner.name}; choose another"
        " checkpoint.run or delete that job; where this run is a copy of that one, delete OWNER.json in it"
    )
    return waits(world, Reason.RUN_OWNED, message)


def _number_first(world: World, run: RunState | None) -> Plan:
    status = world.job.status
    seen = [report.attempt for report in world.reports.values()]
    parent: int | None = None
    if run is not None:
        wrote = [*(link.attempt for link in run.attempts), *(checkpoint.attempt for checkpoint in run.manifests)]
        seen += [run.owner.attempt if run.owner else 0, run.highest_attempt, *wrote]
        if run.manifests or run.refused:
            # A record is written before an attempt's first manifest: the highest one is the tip of what was committed. Where
            # somebody has copied or deleted a part of the run, what is there speaks for itself.
            # Records alone are no parent: checkpoints that are gone would look like some that were never made.
            parent = max(wrote, default=None)
        # Ranks that train for a status without a number: somebody has removed it. Slot 0 looked before they committed this.
        written = (report.upload.committed for report in world.reports.values())
        parent = max([one.attempt for one in written if one is not None], default=parent)
    status = changed(status, attempt=max([0, *seen]) + 1, parent=parent)
    if run is not None:
        links = trace_lineage(parent, run.attempts)[-MAX_LINEAGE_LINKS:] if parent is not None else []
        status = changed(status, lineage=tuple(_as_link(link) for link in links))
    return say(
        world,
        status,
        State.PENDING,
        Reason.WAITING_FOR_AGENTS,
        f"attempt {status.attempt} is numbered",
        urgent=True,
        recheck_after=0.0,
    )


def _as_link(link: Attempt) -> LineageLink:
    restored = CheckpointRef(step=link.restored.step, attempt=link.restored.attempt) if link.restored else None
    return LineageLink(
        attempt=link.attempt, parent=link.parent, restored=restored, skips=tuple(as_skipped(s) for s in link.skips)
    )


def quiescing(world: World) -> Plan | None:
    """Every agent says that no rank of any attempt runs any more, and that its checks passed."""
    status, reports = world.job.status, world.reports
    if status.attempt == 0:
        message = "slot 0 looks up what the run holds"
        return say(world, status, starting_state(status), Reason.WAITING_FOR_AGENTS, message, recheck_after=5.0)
    stuck = [
        pod
        for slot, pod in world.current.items()
        if (failure := reports[slot].failure) is not None and failure.reason == RANKS_REMAIN
    ]
    if stuck:
        actions = tuple(
            DeletePod(name=pod.name, uid=pod.uid, grace_seconds=SOON_SECONDS, why="ranks remain") for pod in stuck
        )
        message = f"processes of an older attempt can not be ended in pod {stuck[0].name}; it is replaced"
        return say(world, status, starting_state(status), Reason.QUIESCING, message, actions=actions, recheck_after=1.0)
    late = [slot for slot, report in reports.items() if not _is_quiet(report, status.attempt)]
    if not late:
        return unfit(world)
    message = f"attempt {status.attempt}: waiting for slot {late[0]} to end its old ranks and check its pod"
    return say(world, status, starting_state(status), Reason.QUIESCING, message, recheck_after=5.0)


def _is_quiet(report: Report, attempt: int) -> bool:
    return report.attempt == attempt and report.state is AgentState.QUIESCED and report.preflight is not None


def release(world: World) -> Plan:
    """All is quiet: choose where to start, write it down, and let go."""
    job, status, reports = world.job, world.job.status, world.reports
    run = reports[0].run
    if job.has_store and run is not None and run.store is StoreState.OK:
        refusal = _owned_by_other(world, run)
        if refusal is not None:
            return refusal
    if job.has_store and (run is None or run.scanned_attempt != status.attempt):
        message = "slot 0 looks up what the run holds now"
        return say(world, status, starting_state(status), Reason.SELECTING_CHECKPOINT, message, recheck_after=1.0)
    never_ran = not status.lineage or all(link.attempt != status.parent for link in status.lineage)
    if job.has_store and never_ran and run is not None and run.store is not StoreState.OK:
        reason = Reason.STORE_REFUSED if run.store is StoreState.REFUSED else Reason.WAITING_FOR_STORE
        return waits(world, reason, f"the checkpoint store is needed to start: {run.message}")
    if job.has_store and never_ran and (run is None or run.claimed_attempt != status.attempt):
        message = "slot 0 writes down that the run is this job's"
        return say(world, status, starting_state(status), Reason.SELECTING_CHECKPOINT, message, recheck_after=1.0)
    choice = choose(status, dict(reports), job.spec.nodes, job.has_store)
    if choice.verdict == Verdict.FAIL:
        return fail(world, status, choice.reason, choice.message)
    if choice.verdict == Verdict.WAIT:
        return waits(world, choice.reason, choice.message)
    restored = (
        CheckpointRef(step=choice.checkpoint.step, attempt=choice.checkpoint.attempt) if choice.checkpoint else None
    )
    if choice.reason is Reason.NO_CHECKPOINT_YET:
        status = changed(status, highest_step=0)
    elif restored is not None:
        status = changed(status, highest_step=min(status.highest_step, restored.step))
    step = restored.step if restored else 0 if job.spec.training is not None else None
    status = changed(status, ranks_started=True, restored=restored, step=step)
    known = known_attempts(status, run)
    skips = [as_skipped(skip) for skip in collect_skips_since(choice.checkpoint, known)]
    if status.rollback is not None:
        skips += [status.rollback.skip] if status.rollback.skip is not None else []
        status = changed(status, rollback=None)
    if choice.checkpoint is not None:
        # What attempts in between have made is beyond the step that this one starts from. Naming the one that made the
        # checkpoint keeps the chain as short as the run's checkpoints are, however many attempts came to nothing.
        status = changed(status, parent=choice.checkpoint.attempt)
    if status.parent is not None:
        status = changed(status, lineage=tuple(_as_link(link) for link in trace_lineage(status.parent, known)))
    link = LineageLink(attempt=status.attempt, parent=status.parent, restored=restored, skips=tuple(skips)[-MAX_SKIPS:])
    status = with_link(status, link)
    state = State.RESTARTING if status.state is State.RESTARTING else State.STARTING
    warning = choice.reason is Reason.NO_CHECKPOINT_YET
    return say(world, status, state, choice.reason, choice.message, urgent=True, warning=warning, recheck_after=0.0)
