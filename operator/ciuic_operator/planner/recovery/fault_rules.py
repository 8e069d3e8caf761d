"""Planner rules that find a fault and pass it to `failure_policy`.

Specific causes come before the crashes that they lead to.

- A lost pod reaches neither the operator nor its peers. Its replacement does not wait for it to terminate. If it keeps
  running behind a partition, its new checkpoints are not on the lineage, and the agent server rejects it.
- The kubelet reports an eviction for exceeding a storage limit only after the job has restarted for a deleted pod.
  Deletions do not count toward the restart limit, so without a correction the job would be evicted and restarted
  forever.
- A custom command must start one group of workers of the right size. In a single pod, any size works.
- A log rule restarts or fails the job when a line matches, or when an expected line does not appear in time.
"""

from collections.abc import Iterable
from dataclasses import replace

from ciuic_api.launchers import MPI_CAUSE, MPI_LAUNCHERS, MPI_REMEDY, LaunchMode
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.spec.log_rules import BUILTIN_RULES, LogAction
from ciuic_api.spec.watchdog import ExitAction
from ciuic_api.status.job import State
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.wire.messages import Launch
from ciuic_operator.model.plan import (
    Notice,
    Plan,
    build_problem,
    delete_pods,
    fail_job,
    keep_state,
    make_plan,
    next_attempt,
    starting_state,
)
from ciuic_operator.model.status import join_sentences, update_last_failure, update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.resume import find_disagreement, list_evidence
from ciuic_operator.planner.placement.node_exclusion import decide_exclusion
from ciuic_operator.watchdog.faults import DISRUPTIONS, Fault, classify_pod_fault, find_faults, find_gpu_faults
from ciuic_operator.watchdog.heartbeats import SUSPECT_AFTER_SECONDS, find_lost_pods
from ciuic_operator.watchdog.log_rules import LogMatch, find_matches, find_missing_lines, requires_action
from ciuic_operator.watchdog.root_cause import (
    MISSED_HEARTBEAT_SECONDS,
    blame_peer,
    find_root_cause,
    is_root_cause_pending,
    make_lost_pod_fault,
)

from .failure_history import count_failure
from .failure_policy import enforce_restart_limit, fail_without_retry, restart_or_fail
from .hang import attach_diagnostics, blame_hardware, collect_diagnostics, wait_for_diagnostics
from .warm_restart import is_warm

TOPOLOGY_OPTIONS = {
    "torchrun": "--standalone, --nnodes and --nproc-per-node",
    "accelerate launch": "--num_machines and --num_processes",
    "deepspeed": "--hostfile, --include, --num_nodes and --num_gpus",
}


# Crashes


def handle_failure(world: World) -> Plan | None:
    """End the attempt when any rank or pod fails. Every rank holds a shard of the training state.

    This rule runs in every pass while the ranks are started. The death of one rank soon makes the others fail too, so
    it first finds the root cause, for which it may wait a few seconds.
    """
    status = world.job.status
    detected = find_faults(world)
    if not detected:
        return None
    if all(fault.rank is not None for fault in detected):  # No pod is known to have failed.
        if world.has_driver_succeeded:
            return None  # The other Ray nodes have merely lost their head.
        lost = find_lost_pods(world, SUSPECT_AFTER_SECONDS)
        if lost:
            return restart_or_fail(world, status, make_lost_pod_fault(lost))
        if is_root_cause_pending(world, detected):
            return keep_state(world)
    fault = find_root_cause(world, detected)
    has_raised = fault.reason is Reason.RANK_FAILED and fault.exit_action is None
    if has_raised and fault.slot is not None and (load_fault := _find_load_fault(world, [fault.slot])):
        fault = replace(load_fault, rank=fault.rank, output=fault.output, seconds_ago=fault.seconds_ago)
    elif has_raised and fault.signature is None and status.restored is not None and _may_have_read_torn_save(world):
        doubt = f"Checkpoint {status.restored.step} may be incomplete, because a failure came right after it."
        fault = replace(
            fault, reason=Reason.LOAD_FAILED, cause=join_sentences(fault.cause, doubt), checkpoint=status.restored
        )
    return restart_or_fail(world, status, fault)


def _may_have_read_torn_save(world: World) -> bool:
    """Return whether a script has raised an error before it continued from a save that may have been cut off.

    The hook does not see a load such as `pickle.load`. An error with a known cause is no reason to doubt the save.
    """
    evidence = list_evidence(world)
    return any(pod.may_be_torn for pod in evidence) and not any(pod.has_continued for pod in evidence)


# Resumes


def handle_failed_injection(world: World) -> Plan | None:
    """End an attempt in which a load that an adapter has injected has failed, even if the script has caught the
    error."""
    fault = _find_load_fault(world, world.reports)
    if fault is None or not fault.is_injected_load:
        return None
    # A load also fails if a peer or a GPU does.
    if _has_another_cause(world) or any(find_gpu_faults(world)):
        return None
    return _restart_unresumed(world, fault)


def _find_load_fault(world: World, slots: Iterable[int]) -> Fault | None:
    """Return the first exception that one of these pods has seen inside the load of the restored checkpoint."""
    status = world.job.status
    for slot in slots:
        report = world.reports.get(slot)
        if report is None or report.checkpoint_use is None:
            continue
        evidence = report.checkpoint_use.resume
        if evidence is None or evidence.load_failure is None:
            continue
        if (report.attempt, evidence.checkpoint) != (status.attempt, status.restored):
            continue
        failure = evidence.load_failure
        step = evidence.checkpoint.step
        cause = f"The script could not load checkpoint {step}: {failure.error}"
        if failure.is_injected:
            cause = f"DeepSeekJob made the script load checkpoint {step}, which failed: {failure.error}"
        return Fault(
            reason=Reason.LOAD_FAILED,
            slot=slot,
            cause=join_sentences(cause),
            checkpoint=evidence.checkpoint,
            is_injected_load=failure.is_injected,
        )
    return None


def handle_refused_start(world: World) -> Plan | None:
    """Fail a job whose script needs the path of its model, if the agents cannot tell that path."""
    refusal = next((use.refused_start for use in world.checkpoint_uses if use.refused_start), None)
    if refusal is None:
        return None
    return fail_job(world, world.job.status, Reason.RESUME_FAILED, Notice(refusal.cause, remedy=refusal.remedy))


def handle_failed_resume(world: World) -> Plan | None:
    """End an attempt whose ranks have resumed at different steps, or that a warm restart may have kept from
    resuming."""
    status = world.job.status
    resume = world.job.status.resume
    if resume is None or (resume.attempt, resume.outcome) != (status.attempt, ResumeOutcome.FAILED):
        return None
    # A script that has merely started again is healthy, so it must not reach the limit.
    may_repeat_cold = is_warm(status) and status.failures_without_progress < world.job.watchdog_config.restarts.max
    if not may_repeat_cold and find_disagreement(list_evidence(world)) is None:
        return None
    fault = Fault(reason=Reason.RESUME_FAILED, slot=None, cause=resume.cause or "", remedy=resume.remedy)
    return _restart_unresumed(world, fault)


def renew_seed(world: World) -> Plan | None:
    """Restart a script whose next training would repeat the random numbers of one that it has skipped."""
    if not any(use.needs_new_seed for use in world.checkpoint_uses):
        return None
    fault = Fault(
        reason=Reason.NEW_SEED_NEEDED,
        slot=None,
        cause="The script has skipped a finished training, and the next one would repeat its random numbers.",
        exit_action=ExitAction.RESTART_WITHOUT_COUNTING,
    )
    return restart_or_fail(world, world.job.status, fault)


def _restart_unresumed(world: World, fault: Fault) -> Plan:
    """Restart, and leave out of the run whatever this attempt has saved."""
    before = world.job.status
    plan = restart_or_fail(world, before, fault)
    return replace(plan, status=update_status(plan.status, parent=before.parent))


# Lost pods


def handle_lost_pods(world: World) -> Plan | None:
    """End the current attempt if a pod is lost, then delete that pod so that it is recreated."""
    status = world.job.status
    failure = world.job.status.last_failure
    unresponsive = find_lost_pods(world)
    if not unresponsive and failure is not None and failure.reason == Reason.POD_LOST and not status.ranks_started:
        # This pod already caused the restart and has sent no heartbeat since, so a shorter timeout applies.
        unresponsive = tuple(
            entry for entry in find_lost_pods(world, SUSPECT_AFTER_SECONDS) if entry.pod.slot == failure.slot
        )
    if not unresponsive:
        return None
    if status.ranks_started:
        return restart_or_fail(world, status, make_lost_pod_fault(unresponsive))
    actions = delete_pods((entry.pod for entry in unresponsive), "its heartbeats stopped")
    status, _, note = decide_exclusion(world, status, make_lost_pod_fault(unresponsive))
    names = ", ".join(entry.pod.name for entry in unresponsive[:4])
    message = join_sentences(
        f"Replacing {format_count(len(unresponsive), 'pod')} that stopped sending heartbeats: {names}.", note
    )
    return make_plan(world, status, starting_state(status), Reason.POD_LOST, message, actions=actions, urgent=True)


# Evictions


def reclassify_eviction(world: World) -> Plan | None:
    """Count the last pod deletion toward the restart limit if the pod was evicted for its own use of memory or disk."""
    status = world.job.status
    entry = status.last_failure
    if entry is None or entry.reason != Reason.POD_DELETED or status.attempt != entry.attempt + 1:
        return None
    evicted = next((pod for pod in world.pods if pod.phase == "Failed" and pod.incarnation == entry.incarnation), None)
    if evicted is None:
        return None
    fault = classify_pod_fault(world, evicted.slot, evicted)
    if fault.reason is not Reason.RESOURCES_EXCEEDED:
        return None
    notice = fault.to_notice()
    problem = build_problem(world, fault.reason, notice).model_dump(include={"reason", "cause", "remedy"})
    status = update_last_failure(status, **problem, counts_toward_limit=True)
    counts = {"disruption": status.restarts.disruption - 1, "software": status.restarts.software + 1}
    status = count_failure(status)
    plan = enforce_restart_limit(world, status, fault) or make_plan(
        world, status, status.state, fault.reason, notice, urgent=True
    )
    return replace(plan, status=update_status(plan.status, restarts=status.restarts.model_copy(update=counts)))


# Launchers


def check_launch(world: World) -> Plan | None:
    """Switch the launch mode if the command turns out to need the other one, and fail a job with the wrong workers."""
    if world.job.spec.command is None:
        return None
    for slot, report in world.reports.items():
        is_current = report.attempt == world.job.status.attempt
        if report.launch is not None and is_current and (plan := _check_pod_launch(world, slot, report.launch)):
            return plan
    return None


def _check_pod_launch(world: World, slot: int, launch: Launch) -> Plan | None:
    spec = world.job.spec
    mode = world.job.status.launch_mode or spec.initial_launch_mode
    can_switch = spec.launch_mode is LaunchMode.AUTO and mode is spec.initial_launch_mode  # It switches only once.
    has_wrong_size = launch.world_size not in (0, spec.world_size)
    if launch.launcher in MPI_LAUNCHERS and spec.nodes > 1:
        return _fail(world, slot, f"The command runs {launch.launcher}, which {MPI_CAUSE}.", MPI_REMEDY)
    if mode is LaunchMode.PER_RANK and launch.launcher:
        if can_switch:
            return _switch_mode(world, LaunchMode.PER_NODE, f"The command starts its workers with {launch.launcher}")
        if spec.ranks_per_node > 1:
            message = (
                f"The command starts its workers with {launch.launcher}, but it runs once per rank, so each pod would"
                f" run {spec.ranks_per_node} launchers."
            )
            return _fail(world, slot, message, "Set launchMode to PerNode, or run the script without a launcher.")
    may_choose_size = spec.nodes == 1 and not launch.needs_pods
    has_own_group = may_choose_size and launch.world_size > 1
    needs_ranks = (has_wrong_size and not has_own_group) or (launch.needs_rank and not launch.world_size)
    if mode is LaunchMode.PER_NODE and can_switch and needs_ranks and not launch.launcher:
        return _switch_mode(world, LaunchMode.PER_RANK, "The command starts a worker without a launcher")
    if launch.needs_pods and world.local_command is not None:
        remedy = "Start it with one node, or run it on Kubernetes."
        return _fail(world, slot, "The command's launcher waits for other nodes, but a local run has one.", remedy)
    if has_wrong_size and not may_choose_size:
        message = (
            f"The workers have WORLD_SIZE {launch.world_size}, but nodes ({spec.nodes}) x ranksPerNode"
            f" ({spec.ranks_per_node}) is {spec.world_size}."
        )
        return _fail(world, slot, message, _suggest_remedy(launch.launcher, mode))
    return None


def _switch_mode(world: World, mode: LaunchMode, cause: str) -> Plan:
    """Start a new attempt without recording a failure. It has the same parent, because this attempt has not trained."""
    before = world.job.status
    status = update_status(next_attempt(world, before), launch_mode=mode, parent=before.parent)
    unit = "pod" if mode is LaunchMode.PER_NODE else "rank"
    message = (
        f"{cause}, so it is started again, once per {unit}."
        f" This does not count as a restart. Set launchMode to {mode} to skip this step."
    )
    return make_plan(world, status, State.RESTARTING, Reason.LAUNCH_MODE_CHANGED, message, urgent=True)


def _suggest_remedy(launcher: str, mode: LaunchMode) -> str:
    if launcher in TOPOLOGY_OPTIONS:
        return (
            f"Remove {TOPOLOGY_OPTIONS[launcher]} from the options of {launcher} so that it uses the job's values,"
            " or change nodes and ranksPerNode in a new job."
        )
    if mode is LaunchMode.PER_RANK:
        return "Initialize the process group with the RANK and WORLD_SIZE that the job sets."
    return (
        "Start $NPROC_PER_NODE workers on each of $NNODES nodes, or set launchMode to PerRank if the command has no"
        " launcher."
    )


def _fail(world: World, slot: int, cause: str, remedy: str) -> Plan:
    fault = Fault(reason=Reason.WORLD_SIZE_MISMATCH, slot=slot, cause=cause, remedy=remedy)
    return fail_without_retry(world, fault)


# Log rules


def apply_fatal_log_rules(world: World) -> Plan | None:
    """Fail the job when a log rule with the action Fail matches.

    Matches are ignored while a pod is lost or evicted, because its peers may then log misleading errors.
    """
    fatal = [finding for finding in find_matches(world) if finding.rule.action is LogAction.FAIL]
    if fatal and not _has_another_cause(world):
        return _apply_action(world, fatal[0])
    return None


def _has_another_cause(world: World) -> bool:
    is_disrupted = any(fault.reason in (*DISRUPTIONS, Reason.NODE_LOST) for fault in find_faults(world))
    return is_disrupted or bool(find_lost_pods(world, MISSED_HEARTBEAT_SECONDS))


def apply_log_rules(world: World) -> Plan | None:
    """Apply the first triggered log rule that restarts or fails the job.

    Matched lines take precedence over missing ones.
    """
    matches = [finding for finding in find_matches(world) if requires_action(world.job, finding)]
    if matches and not _has_another_cause(world):
        return _apply_action(world, matches[0])
    for finding in find_missing_lines(world):
        if requires_action(world.job, finding):
            return _apply_action(world, finding)
    return None


def _apply_action(world: World, finding: LogMatch) -> Plan:
    """Restart or fail the job for a log rule. A rule that suggests a hang first gets the ranks' stack traces."""
    status = world.job.status
    fault = Fault(
        reason=Reason.LOG_RULE_TRIGGERED,
        slot=finding.slot,
        rank=finding.rank,
        cause=finding.message,
        seconds_ago=finding.seconds_ago,
    )
    if finding.slot is not None:
        fault = replace(fault, node=world.current_pods[finding.slot].node)
    if finding.observation is not None:
        fault = blame_peer(world, fault.with_evidence(finding.observation), _list_logged_errors(world, fault))
    if finding.rule.expects_line or finding.rule in BUILTIN_RULES:
        status, diagnostics = collect_diagnostics(world)
        if diagnostics is None:
            return wait_for_diagnostics(world, status, finding.message)
        if finding.rule.action is LogAction.RESTART:
            fault = blame_hardware(world, fault, diagnostics)
        fault = attach_diagnostics(world, status, fault, diagnostics)
    if finding.rule.action is LogAction.FAIL:
        note = "The job is not restarted because the rule's action is Fail."
        return fail_without_retry(world.with_status(status), fault, note)
    return restart_or_fail(world, status, fault)


def _list_logged_errors(world: World, fault: Fault) -> list[Fault]:
    """Return a fault for each logged error that names a peer, in any pod."""
    return [
        replace(fault, slot=slot, node=world.current_pods[slot].node).with_evidence(observation)
        for slot, report in world.log_reports.items()
        for observation in report.log
        if observation.peer and report.attempt == world.job.status.attempt
    ]
