"""Planner rules that start an attempt: assign its number, wait for old ranks to exit, select a checkpoint and start
ranks."""

import zlib

from ciuic.protocol.records import CheckpointId
from ciuic_api.names import MAX_JOB_NAME, default_run
from ciuic_api.reasons import Reason, suggest_run_choices
from ciuic_api.status.job import MAX_LINEAGE_LINKS, JobStatus, State
from ciuic_api.status.waits import WaitKind
from ciuic_api.training.compatibility import build_compatibility_key, describe_key_difference
from ciuic_api.wire.lineage import MAX_SKIPS, Attempt, collect_skips_since, select_run_id, trace_lineage
from ciuic_api.wire.messages import RANKS_REMAIN, AgentState, Owner, Preparation, Report, RunState, StoreState
from ciuic_operator.model.plan import (
    KEEP,
    Detection,
    Notice,
    Plan,
    delete_pods,
    fail_job,
    make_blocked_plan,
    make_plan,
    make_wait_plan,
    set_warning,
    starting_state,
)
from ciuic_operator.model.status import append_lineage_link, join_sentences, timestamp, update_status
from ciuic_operator.model.world import Job, World
from ciuic_operator.planner.checkpoints.resume import begin_resume
from ciuic_operator.planner.checkpoints.saved_progress import record_restored_step
from ciuic_operator.planner.checkpoints.selection import (
    CheckpointSelection,
    StartDecision,
    get_store_reason,
    merge_attempts,
)
from ciuic_operator.planner.preflight.gate import handle_unhealthy_pods, record_failed_checks, run_preflight
from ciuic_operator.planner.recovery.divergence import refuse_start_after_nan_weights
from ciuic_operator.planner.recovery.load_fallback import select_with_fallback
from ciuic_operator.planner.recovery.local_restarts import refuse_start_without_checkpoint
from ciuic_operator.planner.recovery.warm_restart import choose_start

from .directives import get_takeover_uid, lacks_takeover_annotation

NO_CREATE_IF_ABSENT = (
    "The store has no create-if-absent. If jobs in two clusters or namespaces claim this run at the same moment, both"
    " may have to wait until you choose one. Neither can overwrite the other's checkpoints."
    " If it is a mounted bucket, pods can also read outdated files; use the bucket's s3:// address as checkpoint.path."
)
STUCK_POD_GRACE_SECONDS = 1
"""This is the grace period for deleting a pod whose processes cannot be killed. A value of 0 would remove the pod
object immediately, and a replacement on the same node could be assigned GPUs that are still in use."""


def prepare_first_attempt(world: World) -> Plan | None:
    """Check that a new job may use its checkpoint run, and number its first attempt above all earlier ones of that
    run."""
    job = world.job
    status = world.job.status
    if status.attempt > 0:
        return None
    if job.spec.checkpoint is None or not job.has_store:
        return _number_first_attempt(world, run=None)
    agent = world.slot_agents.get(0)
    if agent is None or not agent.connected or agent.report.run is None:
        return None
    run = agent.report.run
    if run.store is StoreState.UNREACHABLE:
        return make_blocked_plan(
            world, Reason.WAITING_FOR_STORE, join_sentences(f"Checkpoint storage is unreachable: {run.message}")
        )
    if run.store is StoreState.REFUSED:
        return make_blocked_plan(world, Reason.STORE_REFUSED, join_sentences(run.message))
    refusal = _check_run_owner(world, run)
    if refusal is not None:
        return refusal
    if world.run_holder is not None:
        message = (
            f"The run {job.spec.checkpoint.run} is granted to the existing job {job.namespace}/{world.run_holder}."
        )
        return make_blocked_plan(
            world, Reason.RUN_OWNED, Notice(message, remedy="Choose another checkpoint.run or delete that job.")
        )
    is_own_run = run.owner is not None and run.owner.uid == job.uid  # The job was edited, or its status was deleted.
    if not is_own_run and _needs_new_run(job, run):
        return _start_new_run(world, run, "An earlier job had this name, and checkpoint.run is not set")
    if status.run_start:
        return _start_new_run(world, run, "The restart has the option --new-run")
    if is_own_run and status.superseded_attempt and _has_superseded_save(run):
        return _start_new_run(world, run, "A save with the old settings began before the edit was applied")
    if run.manifests or run.refused:
        training = job.spec.training
        if run.compatibility_key and training is not None:
            mismatch = describe_key_difference(run.compatibility_key, build_compatibility_key(training))
            if mismatch:
                message = f"The run's checkpoints are incompatible with this job: {mismatch}."
                return fail_job(world, status, Reason.CHECKPOINT_INCOMPATIBLE, Notice(message))
        if run.changed_settings and not job.has_explicit_run and not is_own_run:
            return _offer_run_choices(world, run)
    return _number_first_attempt(world, run)


def _needs_new_run(job: Job, run: RunState) -> bool:
    """Return whether an earlier job has left a run that this one must not continue."""
    if job.has_explicit_run:
        return False
    if job.capabilities.has_managed_loop:  # All of its settings are in the spec, so they can be compared.
        return run.has_completed
    if run.owner is not None and run.owner.uid == job.take_over:  # The annotation names the run, too.
        return run.has_completed
    return run.owner is not None or bool(run.manifests or run.refused)


def _has_superseded_save(run: RunState) -> bool:
    """Return whether the ranks from before an edit have left a save that the job cannot continue from."""
    if run.manifests or run.refused:
        return bool(run.changed_settings)
    return bool(run.attempts)  # The save was interrupted.


def _start_new_run(world: World, run: RunState, cause: str) -> Plan:
    """Leave the earlier run as it is. Data, code or configuration files may have changed, which no spec shows."""
    attempt = _find_unused_attempt(world, run)
    message = (
        f"{cause}, so this job starts a new run. The earlier"
        f" checkpoints and outputs are kept, with attempts below {attempt}."
    )
    status = update_status(world.job.status, attempt=attempt, run_start=attempt)
    if run.manifests and not run.has_completed:
        notice = _describe_unfinished_run(world, run.manifests[0])
        status = set_warning(world, status, Reason.RUN_NOT_CONTINUED, notice)
    return make_plan(world, status, State.PENDING, Reason.STARTING_NEW_RUN, message, urgent=True)


def _describe_unfinished_run(world: World, newest: CheckpointId) -> Notice:
    """Advise a fork, because the default name of the run refers to the new run from now on."""
    job = world.job
    suffix = f"-a{newest.attempt}"
    name = job.name[: MAX_JOB_NAME - len(suffix)] + suffix
    run = default_run(job.namespace, name)
    cause = (
        "An earlier run with this name did not finish, and this job does not continue from its checkpoint"
        f" {newest.step}."
    )
    remedy = (
        f"To continue from it, run `kubectl deepseek checkpoints fork {job.name} {run} --step {newest} -n"
        f" {job.namespace}`. Then delete this job, and submit it again with `checkpoint.run: {run}`"
    )
    if world.is_started_by_command:
        remedy += f", or with `run --name {name} --resume {name}`"
    remedy += "."
    return Notice(cause, remedy=remedy)


def _offer_run_choices(world: World, run: RunState) -> Plan:
    job = world.job
    new_run, same_run = suggest_run_choices(job.namespace, job.name)
    cause = f"An earlier job with this name saved checkpoints with other settings ({'; '.join(run.changed_settings)})."
    remedy = f"To start from step 0 and keep them, run `{new_run}`. To resume from them, run `{same_run}`."
    return fail_job(world, job.status, Reason.RUN_HAS_OTHER_SETTINGS, Notice(cause, remedy=remedy))


def _check_changed_settings(world: World, run: RunState | None, restored: CheckpointId | None) -> Detection:
    """Warn about a resume across changed settings.

    The warning outlasts the stored fingerprint, which is now rewritten.
    """
    job = world.job
    if restored is None:
        return None
    if run is None:
        return KEEP
    # The user who has edited a job that has trained knows about the change.
    if not run.changed_settings or job.status.goodput is not None:
        return KEEP
    changes = "; ".join(run.changed_settings)
    cause = f"The restored checkpoint was saved with other settings ({changes})."
    return Notice(cause, findings=(f"{zlib.crc32(changes.encode()):08x}",))


def needs_run_grant(world: World) -> bool:
    """Return whether a new job has found its checkpoint run to be unclaimed, or may take it over."""
    agent = world.slot_agents.get(0)
    if world.job.status.attempt > 0 or not world.job.has_store or agent is None or not agent.connected:
        return False
    run = agent.report.run
    if run is None or run.store is not StoreState.OK:
        return False
    return run.owner is None or _may_take_over(world, run.owner)


def _may_take_over(world: World, owner: Owner) -> bool:
    # The directive does not name a released owner, because only the store knows whether that job has started again.
    is_new_job = world.job.status.last_start_time is None
    continues_released_run = owner.is_released and is_new_job and world.job.has_explicit_run
    return continues_released_run or bool(get_takeover_uid(world, owner))


def _check_run_owner(world: World, run: RunState) -> Plan | None:
    """Return a plan that waits if another job owns the checkpoint run and this job may not take it over."""
    owner = run.owner
    if owner is None or owner.uid == world.job.uid or _may_take_over(world, owner):
        return None
    if lacks_takeover_annotation(world, owner):
        scope = "namespace" if owner.cluster == world.cluster else "cluster"
        cause = f"The run belongs to job {owner.namespace}/{owner.name} in another {scope}."
        remedy = (
            "Choose another checkpoint.run. To take the run over after that job is deleted, annotate this job with"
            f" ciuic.io/take-over-run: {owner.uid}."
            " This job's checkpoint.keep then applies to the existing checkpoints."
        )
        return make_blocked_plan(world, Reason.RUN_OWNED, Notice(cause, remedy=remedy))
    if world.owner_alive is None:
        message = "Checking whether the job that owns this checkpoint run still exists."
        return make_wait_plan(world, WaitKind.OPERATOR, Reason.PREPARING_PODS, message, recheck_after=1.0)
    checkpoint = world.job.spec.checkpoint
    run_name = checkpoint.run if checkpoint is not None else ""
    cause = f"The run {run_name} belongs to the existing job {owner.namespace}/{owner.name}."
    remedy = (
        "Choose another checkpoint.run or delete that job."
        " If you copied this run from that job, delete claims/ in the copy."
    )
    return make_blocked_plan(world, Reason.RUN_OWNED, Notice(cause, remedy=remedy))


def _list_writers(run: RunState) -> list[int]:
    return [*(link.attempt for link in run.attempts), *(checkpoint.attempt for checkpoint in run.manifests)]


def _find_unused_attempt(world: World, run: RunState | None) -> int:
    used_numbers = [world.job.status.superseded_attempt, *(report.attempt for report in world.reports.values())]
    if run is not None:
        used_numbers += [run.highest_attempt, run.run_start - 1, *_list_writers(run)]
        if run.owner is not None:
            used_numbers.append(run.owner.attempt)
    return max(used_numbers) + 1


def _number_first_attempt(world: World, run: RunState | None) -> Plan:
    status = update_status(world.job.status, attempt=_find_unused_attempt(world, run), parent=None)
    if run is not None:
        parent = _find_first_parent(world, run)
        links = trace_lineage(parent, run.attempts)[-MAX_LINEAGE_LINKS:] if parent is not None else []
        status = update_status(status, parent=parent, lineage=tuple(links), run_start=run.run_start or None)
    return make_plan(
        world, status, State.PENDING, Reason.WAITING_FOR_AGENTS, f"Preparing attempt {status.attempt}.", urgent=True
    )


def _find_first_parent(world: World, run: RunState) -> int | None:
    """Return the newest earlier attempt that has written to the run, or None if the run has no checkpoints."""
    # If the status was deleted during training, the ranks may have committed checkpoints since slot 0 scanned the run.
    committed = [report.upload.committed for report in world.reports.values()]
    if any(committed):
        return max(commit.attempt for commit in committed if commit is not None)
    if not run.manifests and not run.refused:
        return None  # With a parent, deleted checkpoints would look as if they had never been written.
    # Manifests count as well as attempt records, because a partially copied run may lack some records.
    return max(_list_writers(run), default=None)


def _list_preparations(world: World) -> dict[int, Preparation]:
    """Return the state of each slot that is preparing.

    Others may report a failure because their agent has killed pip.
    """
    attempt = world.job.status.attempt
    return {
        slot: report.preparation
        for slot, report in world.reports.items()
        if report.preparation is not None and report.attempt == attempt and not report.terminating
    }


def report_failed_preparation(world: World) -> Plan | None:
    """Fail a job whose code or packages are unusable, or wait if that may pass. Other pods may be pending."""
    preparations = _list_preparations(world)
    for slot in sorted(preparations, key=lambda slot: not preparations[slot].is_permanent):
        preparation = preparations[slot]
        if preparation.problem is None:
            continue
        notice = Notice(preparation.problem.cause, slot, remedy=preparation.problem.remedy or None)
        if preparation.is_permanent:
            return fail_job(world, world.job.status, Reason.PREPARATION_FAILED, notice)
        return make_blocked_plan(world, Reason.PREPARATION_FAILED, notice)
    return None


def wait_for_code(world: World) -> Plan | None:
    """Say what the pods are doing while they get the code. An installation may take far longer than any other wait."""
    preparations = _list_preparations(world)
    if not preparations:
        return None
    first = preparations[min(preparations)]
    message = first.message
    if first.detail:
        message += f": {first.detail}"
    pods = [world.current_pods[slot] for slot in preparations]
    return make_wait_plan(world, WaitKind.CODE, Reason.PREPARING_CODE, f"{message}.", pods=pods, recheck_after=2.0)


def wait_for_quiescence(world: World) -> Plan | None:
    """Wait until every agent reports that its old ranks have exited and its preflight checks have passed.

    An agent kills its ranks when a directive has a new attempt number. Until all have done so, a rank could still write
    a snapshot, so no checkpoint can be selected yet.
    """
    status = world.job.status
    reports = world.reports
    if status.attempt == 0:
        message = "Waiting for pod 0 to scan the store for existing checkpoints."
        return _wait_for_store(world, Reason.WAITING_FOR_AGENTS, message)
    stuck = []
    for slot, pod in world.current_pods.items():
        failure = reports[slot].failure
        if failure is not None and failure.reason == RANKS_REMAIN:
            stuck.append(pod)
    if stuck:
        actions = delete_pods(stuck, "its old ranks cannot be killed", grace_seconds=STUCK_POD_GRACE_SECONDS)
        message = f"Replacing pod {stuck[0].name} because processes from an earlier attempt cannot be killed."
        return make_plan(world, status, starting_state(status), Reason.PREPARING_PODS, message, actions=actions)
    pending_slots = [slot for slot, report in reports.items() if not is_quiesced(report, slot, status.attempt)]
    if not pending_slots:
        return handle_unhealthy_pods(record_failed_checks(world))
    pods = [world.current_pods[slot] for slot in pending_slots]
    message = (
        f"Waiting for pod {pods[0].name} to stop any old ranks, verify its checkpoints and run preflight checks for"
        f" attempt {status.attempt}."
    )
    return make_wait_plan(world, WaitKind.QUIESCENCE, Reason.PREPARING_PODS, message, pods=pods)


def _wait_for_store(world: World, reason: Reason, message: str) -> Plan:
    """Wait for slot 0 to use the store. It reports errors itself, so a long silence means that it is blocked."""
    return make_wait_plan(world, WaitKind.STORE, reason, message, pods=(world.current_pods[0],), recheck_after=1.0)


def is_quiesced(report: Report, slot: int, attempt: int) -> bool:
    if report.handoff_slot not in (None, slot):
        return False  # This former spare still holds and reports the shards of another slot.
    return report.attempt == attempt and report.state is AgentState.QUIESCED and report.preflight is not None


def start_ranks(world: World) -> Plan:
    """Select the checkpoint to restore, record it in the lineage and allow the agents to start their ranks.

    This is the last rule before an attempt runs, so every slot has a connected agent without ranks. The agents start
    theirs when they receive the directives that follow from `ranksStarted`.
    """
    checked = run_preflight(world)
    if isinstance(checked, Plan):
        return checked
    world = checked
    job = world.job
    status = world.job.status
    run = world.reports[0].run
    if job.has_store and (plan := _wait_for_claimed_run(world, run)) is not None:
        return plan
    if run is not None and run.store is StoreState.OK:
        limitation = None if run.has_create_if_absent else NO_CREATE_IF_ABSENT
        status = update_status(status, store_limitation=limitation)

    status, selection = select_with_fallback(world, status)
    if selection.verdict == StartDecision.FAIL:
        return fail_job(world, status, selection.reason, Notice(selection.message))
    if selection.verdict == StartDecision.WAIT:
        return make_blocked_plan(world, selection.reason, selection.message)
    if (refusal := refuse_start_after_nan_weights(world, selection.checkpoint)) is not None:
        return refusal
    if selection.checkpoint is None and (refusal := refuse_start_without_checkpoint(world)) is not None:
        return refusal

    status = _mark_started(job, status, selection)
    status = update_status(status, last_start_time=timestamp(world.now), next_start_time=None, failed_starts=0)
    status = record_restored_step(status)
    status = begin_resume(world, status, selection)
    status = choose_start(world, status)
    status = set_warning(world, status, Reason.SETTINGS_CHANGED, _check_changed_settings(world, run, status.restored))
    if job.spec.command is not None and status.launch_mode is None:
        status = update_status(status, launch_mode=job.spec.initial_launch_mode)
    status = _extend_lineage(job, status, run)
    state = State.RESTARTING if status.state is State.RESTARTING else State.STARTING
    return make_plan(world, status, state, selection.reason, selection.message, urgent=True)


def _wait_for_claimed_run(world: World, run: RunState | None) -> Plan | None:
    """Wait until slot 0 has scanned the store in this attempt and, if the job is new to the run, has claimed it."""
    status = world.job.status
    if run is not None and run.store is StoreState.OK:
        refusal = _check_run_owner(world, run)
        if refusal is not None:
            return refusal
    if run is None or run.scanned_attempt != status.attempt:
        return _wait_for_store(world, Reason.PREPARING_PODS, "Scanning the store for the latest checkpoints.")
    never_ran = all(link.attempt != status.parent for link in status.lineage)
    if never_ran and run.store is not StoreState.OK:
        message = join_sentences(f"Training cannot start until checkpoint storage is available: {run.message}")
        return make_blocked_plan(world, get_store_reason(run), message)
    is_taking_over = run.owner is not None and run.owner.uid != world.job.uid
    if (never_ran or is_taking_over) and run.claimed_attempt != status.attempt:
        message = "Recording in the store that this job owns the checkpoint run."
        return _wait_for_store(world, Reason.PREPARING_PODS, message)
    return None


def _mark_started(job: Job, status: JobStatus, selection: CheckpointSelection) -> JobStatus:
    """Record that the ranks may start, and set the job's step back to that of the selected checkpoint."""
    restored = selection.checkpoint
    if selection.reason in (Reason.NO_CHECKPOINT_YET, Reason.CHECKPOINT_NOT_KEPT, Reason.RESUME_ABANDONED):
        status = update_status(status, highest_step=0, last_checkpoint=None)
    elif restored is not None:
        status = update_status(status, highest_step=min(status.highest_step, restored.step))
    status = update_status(status, ranks_started=True, restored=restored)
    step = None  # A custom script may never report steps.
    if restored is not None and not status.counts_saves:
        step = status.restored_step
    elif job.capabilities.has_managed_loop:
        step = 0
    is_approximate = step is not None and not job.capabilities.has_managed_loop
    return update_status(status, step=step, approximate_step=is_approximate or None, stage=None, stage_step=None)


def _extend_lineage(job: Job, status: JobStatus, run: RunState | None) -> JobStatus:
    """Add the starting attempt to the lineage, with the samples that rollbacks have told it to skip."""
    restored = status.restored
    attempts = merge_attempts(status, run)
    skips = list(collect_skips_since(restored, attempts))
    if status.rollback is not None and status.rollback.skip is not None:
        skips.append(status.rollback.skip)
    if restored is not None:
        # Linking directly to the attempt that wrote the checkpoint keeps the lineage short, however many attempts have
        # failed since. Their work is discarded anyway.
        status = update_status(status, parent=restored.attempt)
    if status.parent is not None:
        status = update_status(status, lineage=tuple(trace_lineage(status.parent, attempts)))
    link = Attempt(
        attempt=status.attempt,
        parent=status.parent,
        restored=restored,
        skipped_samples=tuple(skips)[-MAX_SKIPS:],
        run_id=select_run_id(job.uid, restored, attempts),
    )
    return append_lineage_link(update_status(status, rollback=None), link)
