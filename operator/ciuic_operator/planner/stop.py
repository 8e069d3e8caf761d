"""The stop protocol, which saves a job's progress before its ranks or pods are taken away on purpose.

Lifecycle
---------
1. A rule detects its trigger and calls `assess_checkpoint` with its cause, in every pass until the stop ends.
2. While the answer is PENDING, the rule returns `wait_for_checkpoint`, which persists `status.internal.stop`. The
   directives follow from that record: a script is first asked to save, running ranks then get SIGTERM, and once they
   have exited, agents upload the newest snapshot.
3. When the answer is SAVED or IMPOSSIBLE, the rule takes its next step.
4. The record is removed when the attempt ends or the job is suspended. A stop of idle pods can also be abandoned.

Cause        Trigger                              After SAVED           After IMPOSSIBLE
Drain        a pod terminates or must move        restart               restart from an older checkpoint
Replacement  an idle pod must be deleted          delete the pod        keep it if it works or the store may recover
Suspension   runPolicy.suspend                    delete all pods       the same, with a warning
Update       the pods have an older spec          delete all pods       the same, but deferred while uploads fail
Preemption   a scheduler withdraws the admission  delete all pods       the same, with a warning
Growth       more pods are ready                  restart on more pods  restart on the same pods
Shortage     the job lacks pods for too long      shrink or release     keep the pods and alert
Backoff      the job has failed repeatedly        delete all pods       keep the pods
Restart      a user requests a restart            restart               restart from an older checkpoint
Deadline     the job reaches its time limit       fail                  fail, and say so
Finish       the job has completed or failed      clean up              clean up

Invariants
----------
- Ranks that were asked to stop never continue, because some of them may already have exited. Their record therefore
  outlives its trigger, and only a new attempt removes it. It also outlives the pod that caused a drain, and the
  operator's process.
- SAVED needs evidence. After an operator restart, the answer is PENDING until the agents have had time to reconnect.
- PENDING is bounded. Ranks and agents share one deadline. It moves only while a save or uploads are active, and never
  beyond the limit of the cause. Only a drain gives the ranks a fixed time, which is a part of the grace period.
- The deadline only turns PENDING into IMPOSSIBLE. A rule that keeps its pods gets SAVED whenever the store recovers.

Failures do not use the protocol: a collective save cannot finish without all ranks, so they are killed at once. Neither
does the deletion of a job, where the pods get SIGTERM from Kubernetes and the agents save on their own. See
docs/design/recovery.md.
"""

import enum
import signal
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from datetime import timedelta

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.status.waits import DrainedPod, Stop, StopCause, WaitKind
from ciuic_api.wire.messages import AgentState
from ciuic_operator.model.plan import Plan, make_wait_plan
from ciuic_operator.model.status import join_sentences, parse_time, seconds_since, timestamp, update_status
from ciuic_operator.model.world import RECONNECT_SECONDS, Agent, Pod, World
from ciuic_operator.pods.sizing import GRACE_SECONDS, drain_timeout_seconds, grace_seconds, termination_grace_seconds
from ciuic_operator.watchdog.heartbeats import FIRST_CONNECT_TIMEOUT_SECONDS

from .checkpoints.requests import can_save_before_stop, is_saving_for_stop, saves_on_request
from .checkpoints.snapshots import (
    are_uploads_failing,
    find_final_snapshot,
    find_snapshot_to_save,
    is_handoff_complete,
    would_lose_snapshot,
)

STOP_TIMEOUT_SECONDS = 300
"""A stop gets this long, and more only while a save or an upload advances."""
UPLOAD_LIMIT_SECONDS = 3600
"""A job cannot hold resources that it has lost the right to for longer, whatever its spec says."""
SAVE_PAUSE_SECONDS = 120.0
"""A save may write nothing for this long, for example while it gathers a model. So long may the operator be away."""
COMMIT_SECONDS = 15.0
"""Slot 0 commits a checkpoint within this time after its last shard was uploaded."""
LAST_UPLOAD_SECONDS = 30
"""Ranks are killed this long before the deadline, so that their pods' uploads begin in time to extend it."""
STEPS_PER_STOP = 3
"""Ranks should get the time of this many steps to agree on a stop, finish their step and take a snapshot."""
STARTUP_PHASES = (Phase.INIT, Phase.RESTORE)
"""Ranks in these phases have no training state to save yet."""
STATES_WITH_RANKS = (AgentState.RUNNING, AgentState.STOPPING, AgentState.KILLING)


class StopResult(enum.Enum):
    SAVED = enum.auto()
    """Nothing more can be saved by waiting, and nothing that was saved is lost with the pods that leave."""
    PENDING = enum.auto()
    IMPOSSIBLE = enum.auto()


class Obstacle(enum.Enum):
    """The reason why a checkpoint is impossible."""

    RANKS_CANNOT_SAVE = enum.auto()
    AGENT_UNREACHABLE = enum.auto()
    SHARDS_MISSING = enum.auto()
    STORE_FAILING = enum.auto()
    DEADLINE = enum.auto()


@dataclass(frozen=True)
class Assessment:
    stop: Stop
    """The record to persist if the rule waits."""
    outcome: StopResult
    message: str
    """A sentence that says what is awaited, or why the checkpoint is impossible."""
    obstacle: Obstacle | None = None


# The time for a stop


@dataclass(frozen=True)
class Timeouts:
    """The durations of a stop in seconds, counted from its beginning."""

    initial: int
    limit: int
    """Active saves and uploads extend the deadline from `initial` up to this."""


def get_step_seconds(world: World) -> float:
    """Return the measured duration of a training step, or 0 if it is unknown.

    Slot 0 reports it even while terminating.
    """
    leader = world.newest_pods.get(0)
    if leader is None or leader.uid not in world.agents:
        return 0.0
    metrics = world.agents[leader.uid].report.metrics
    if metrics is None or not metrics.steps_per_second:
        return 0.0
    return 1 / metrics.steps_per_second


def rank_grace_seconds(world: World) -> int:
    """Return the time that ranks get in a drain.

    Those that save after a slow step get half of the pod's grace period.
    """
    job = world.job
    grace = grace_seconds(world.job)
    if saves_on_request(world) and STEPS_PER_STOP * get_step_seconds(world) > grace:
        return max(grace, termination_grace_seconds(job) // 2)
    return grace


def requested_save_seconds(world: World) -> int:
    """Return the time that a script gets for a save before SIGTERM, or 0 if it cannot make one.

    A drain keeps half of its time for uploads.
    """
    if not can_save_before_stop(world):
        return 0
    stop = world.job.status.stop
    if stop is None or stop.cause is StopCause.DRAIN:
        return _get_drain_timeouts(world).limit // 2
    return POLICIES[stop.cause].get_timeouts(world).limit


def planned_stop_seconds(stop: Stop) -> int:
    """Return when ranks are killed, counted from the beginning of a stop, or 0 if the grace period decides that."""
    if stop.cause is StopCause.DRAIN:
        return 0
    return max(1, int(seconds_since(stop.since, parse_time(stop.deadline))) - LAST_UPLOAD_SECONDS)


def final_upload_seconds(world: World) -> int:
    """Return how long agents may keep uploading after the job finishes. Idle ones lose their pods earlier."""
    return _get_finish_timeouts(world).limit


def _get_job_timeouts(world: World) -> Timeouts:
    limit = world.job.spec.run_policy.max_stop_seconds
    return Timeouts(initial=min(STOP_TIMEOUT_SECONDS, limit), limit=limit)


def _get_imposed_timeouts(world: World) -> Timeouts:
    timeouts = _get_job_timeouts(world)
    return replace(timeouts, limit=min(timeouts.limit, UPLOAD_LIMIT_SECONDS))


def _get_drain_timeouts(world: World) -> Timeouts:
    ranks = rank_grace_seconds(world)
    return Timeouts(initial=2 * ranks, limit=ranks + max(ranks, drain_timeout_seconds(world.job)))


def _get_replacement_timeouts(world: World) -> Timeouts:
    seconds = max(int(FIRST_CONNECT_TIMEOUT_SECONDS), termination_grace_seconds(world.job))
    return Timeouts(initial=seconds, limit=seconds)


def _get_finish_timeouts(world: World) -> Timeouts:
    if world.job.status.state is State.FAILED:
        return _get_job_timeouts(world)
    return Timeouts(initial=GRACE_SECONDS, limit=GRACE_SECONDS)  # The results are already in the store.


# The causes


@dataclass(frozen=True)
class Policy:
    reason: Reason
    """The job's reason while it waits."""
    get_timeouts: Callable[[World], Timeouts]
    can_keep_pods: bool = False
    """Whether giving up loses nothing. Such a stop does not wait for a failing store; the others try until their
    deadline."""


POLICIES = {
    StopCause.DRAIN: Policy(Reason.DRAINING, _get_drain_timeouts),
    StopCause.REPLACEMENT: Policy(Reason.SAVING_CHECKPOINT, _get_replacement_timeouts, can_keep_pods=True),
    StopCause.SUSPENSION: Policy(Reason.SUSPENDING, _get_job_timeouts),
    StopCause.UPDATE: Policy(Reason.UPDATING, _get_job_timeouts),
    StopCause.PREEMPTION: Policy(Reason.REQUEUING, _get_imposed_timeouts),
    StopCause.GROWTH: Policy(Reason.GROWING, _get_job_timeouts, can_keep_pods=True),
    StopCause.SHORTAGE: Policy(Reason.SAVING_CHECKPOINT, _get_job_timeouts, can_keep_pods=True),
    StopCause.BACKOFF: Policy(Reason.SAVING_CHECKPOINT, _get_job_timeouts, can_keep_pods=True),
    StopCause.RESTART: Policy(Reason.SAVING_CHECKPOINT, _get_job_timeouts),
    StopCause.DEADLINE: Policy(Reason.SAVING_CHECKPOINT, _get_imposed_timeouts),
    StopCause.FINISH: Policy(Reason.COMPLETED, _get_finish_timeouts),
}
IDLE_CAUSES = (StopCause.REPLACEMENT, StopCause.SHORTAGE, StopCause.BACKOFF)
"""These stops happen between attempts, so they send no signal to any rank and can be abandoned."""


# The protocol


def assess_checkpoint(world: World, cause: StopCause, leaving: Collection[Pod] = ()) -> Assessment:
    """Return whether the job's progress is safe from a stop, which begins now unless the status already records it.

    `leaving` are the pods that a Replacement deletes.
    """
    timeouts = POLICIES[cause].get_timeouts(world)
    pods = list_attempt_pods(world)
    stop = _renew_record(world, cause, timeouts, pods)
    if cause is StopCause.REPLACEMENT and not would_lose_snapshot(world, leaving):
        return Assessment(stop, StopResult.SAVED, "The latest checkpoint can be restored without these pods.")
    if cause is StopCause.DRAIN and is_handoff_complete(world):
        return Assessment(stop, StopResult.SAVED, "Other pods have the final checkpoint.")
    is_restart = cause in (StopCause.DRAIN, StopCause.RESTART)
    if is_restart and (problem := _find_problem_with_ranks(world, pods, timeouts)) is not None:
        return Assessment(stop, StopResult.IMPOSSIBLE, problem, Obstacle.RANKS_CANNOT_SAVE)
    if _is_reconnecting(world, pods):
        return Assessment(stop, StopResult.PENDING, "Waiting for all agents to reconnect.")
    assessment = _assess_ranks(world, stop, pods) or _assess_uploads(world, stop, pods)
    if assessment.outcome is StopResult.PENDING and world.now >= parse_time(stop.deadline):
        message = f"The final checkpoint was not saved within {int(seconds_since(stop.since, world.now))} s."
        return Assessment(stop, StopResult.IMPOSSIBLE, message, Obstacle.DEADLINE)
    if assessment.outcome is StopResult.SAVED and _were_ranks_cut_off(world, stop, pods, timeouts):
        message = (
            f"The ranks were killed before they had finished, because the stop may take only {timeouts.limit} s"
            " (runPolicy.maxStopSeconds)."
        )
        return Assessment(stop, StopResult.IMPOSSIBLE, message, Obstacle.DEADLINE)
    return assessment


def wait_for_checkpoint(
    world: World,
    assessment: Assessment,
    summary: str,
    *,
    state: State | None = None,
    reason: Reason | None = None,
    pod: DrainedPod | None = None,
) -> Plan:
    """Build the plan that persists a stop and waits for its checkpoint. `summary` is a sentence about the cause."""
    stop = assessment.stop
    if pod is not None:
        stop = stop.model_copy(update={"pod": pod})
    return make_wait_plan(
        world,
        WaitKind.FINAL_CHECKPOINT,
        reason or POLICIES[stop.cause].reason,
        join_sentences(summary, assessment.message),
        status=update_status(world.job.status, stop=stop),
        state=state,
        deadline=parse_time(stop.deadline),
        urgent=stop != world.job.status.stop,
        recheck_after=1.0,
    )


def is_stopping_for(status: JobStatus, cause: StopCause) -> bool:
    return status.stop is not None and status.stop.cause is cause


def remove_ended_stop(world: World, plan: Plan) -> Plan:
    """Remove the record of a stop that has ended without a new attempt."""
    status = plan.status
    stop = plan.status.stop
    if stop is None:
        return plan
    has_ended = status.state in (*TERMINAL, State.SUSPENDED)
    if stop.cause is StopCause.BACKOFF:  # The start of the ranks and a user's request both end the wait.
        has_ended = has_ended or status.next_start_time is None
    elif stop.cause in IDLE_CAUSES and not plan.is_waiting_for(WaitKind.FINAL_CHECKPOINT):
        # The record of a stop that has timed out is kept while it is unsaved, or the next pass would begin it again.
        has_timed_out = world.now >= parse_time(stop.deadline) and find_snapshot_to_save(world) is not None
        has_ended = has_ended or status.ranks_started or not has_timed_out
    if not has_ended:
        return plan
    return replace(plan, status=update_status(status, stop=None))


def list_attempt_pods(world: World) -> list[Pod]:
    """Return the pod of each slot in the current attempt, even if it is terminating or has just terminated."""
    replaced = {entry.incarnation for entry in world.job.status.failure_history}
    pods = []
    for slot in range(world.job.nodes):
        pod = world.current_pods.get(slot) or world.newest_pods.get(slot)
        if slot in world.finished_slots and (slot in world.stale_agents or slot in world.unreported_pods):
            continue  # It has nothing that is worth a wait.
        if pod is not None and (pod.active or pod.deleting or pod.incarnation not in replaced):
            pods.append(pod)
    return pods


def _renew_record(world: World, cause: StopCause, timeouts: Timeouts, pods: list[Pod]) -> Stop:
    """Return the persisted record with its deadline extended for active saves and uploads, or a new record."""
    status = world.job.status
    stop = world.job.status.stop
    now = timestamp(world.now)
    if cause is StopCause.FINISH:  # The completion time is all that this stop has to persist.
        stop = _make_record(cause, status.completion_time or now, timeouts)
    elif stop is None or seconds_since(stop.since, world.now) < -timeouts.initial:
        return _make_record(cause, now, timeouts)  # In the last case, the clock was set back.
    elif stop.cause is not cause:
        # Agents count the time of their ranks from the first request to stop.
        keeps_start = cause is not StopCause.DRAIN and any(_is_stopping(agent) for agent in _list_agents(world, pods))
        return _make_record(cause, now, timeouts).model_copy(update={"since": stop.since if keeps_start else now})
    extension_seconds = _choose_extension_seconds(world, cause, timeouts, pods)
    remaining_seconds = -seconds_since(stop.deadline, world.now)
    if not extension_seconds or remaining_seconds > extension_seconds - COMMIT_SECONDS:
        return stop
    limit = parse_time(stop.since) + timedelta(seconds=timeouts.limit)
    deadline = max(parse_time(stop.deadline), min(world.now + timedelta(seconds=extension_seconds), limit))
    return stop.model_copy(update={"deadline": timestamp(deadline)})


def _choose_extension_seconds(world: World, cause: StopCause, timeouts: Timeouts, pods: list[Pod]) -> float:
    """Return how much time the current activity justifies, counted from now."""
    is_saving = is_saving_for_stop(world)
    is_writing = any(agent.fresh and agent.report.are_ranks_writing for agent in _list_agents(world, pods))
    if (is_saving or is_writing) and cause is not StopCause.DRAIN:
        return SAVE_PAUSE_SECONDS + LAST_UPLOAD_SECONDS
    if is_saving or _is_reconnecting(world, pods) or any(_is_uploading(world, pod, timeouts) for pod in pods):
        return 2 * COMMIT_SECONDS
    return 0.0


def _make_record(cause: StopCause, since: str, timeouts: Timeouts) -> Stop:
    return Stop(cause=cause, since=since, deadline=timestamp(parse_time(since) + timedelta(seconds=timeouts.initial)))


def _is_stopping(agent: Agent) -> bool:
    return agent.report.state is AgentState.STOPPING


def _is_reconnecting(world: World, pods: list[Pod]) -> bool:
    """Return whether any running pod, including a terminating one, has yet to reconnect after an operator restart."""
    if world.server_uptime_seconds >= RECONNECT_SECONDS:
        return False
    return any(pod.phase == "Running" and pod.uid not in world.agents for pod in pods)


def _get_agent(world: World, pod: Pod) -> Agent | None:
    """Return a pod's agent, unless it has left with its pod.

    An active pod that is silent may only have lost its connection.
    """
    agent = world.agents.get(pod.uid)
    if agent is not None and (pod.active or agent.is_present):
        return agent
    return None


def _list_agents(world: World, pods: list[Pod]) -> list[Agent]:
    return [agent for pod in pods if (agent := _get_agent(world, pod)) is not None]


# Ranks


def _find_problem_with_ranks(world: World, pods: list[Pod], timeouts: Timeouts) -> str | None:
    """Return why ranks that stop together are not going to save a checkpoint, if that is already known.

    Only a drain and a manual restart ask, because the next attempt still protects the older snapshots. The exit codes
    of ranks that stop independently mean nothing, so these always get their time.
    """
    if not world.job.capabilities.has_managed_loop:
        return None
    if world.stale_agents or (world.unreported_pods and not world.reconnecting):
        return "An agent is unreachable."
    reports = [agent.report for agent in _list_agents(world, pods)]
    ranks = [rank for report in reports for rank in report.ranks]
    if any(report.attempt != world.job.status.attempt or not report.ranks for report in reports):
        return "Some ranks have not started."
    if any(rank.phase in STARTUP_PHASES for rank in ranks):
        return "Some ranks have nothing to save yet."
    has_crashed = any(rank.exit_code not in (None, STOPPED_EXIT_CODE) for rank in ranks)
    if has_crashed or any(report.failure for report in reports):
        return "A rank has failed."
    running = [rank for rank in ranks if rank.exit_code is None]
    is_writing = any(report.are_ranks_writing for report in reports)
    if not is_writing and any(rank.stalled_seconds > timeouts.initial / 2 for rank in running):
        return "A rank is stalled."
    departed = [pod for pod in pods if pod.uid in world.agents and _get_agent(world, pod) is None]
    has_lost_ranks = any(may_have_ranks(world, pod) for pod in departed)
    lacks_pod = len(reports) < world.job.nodes and not _is_reconnecting(world, pods)
    if has_lost_ranks or (running and lacks_pod):
        return "A pod left before the ranks had stopped."
    return None


def _assess_ranks(world: World, stop: Stop, pods: list[Pod]) -> Assessment | None:
    """Wait for the ranks to exit. Return None once they have, or if no checkpoint depends on them."""
    job = world.job
    if not job.status.ranks_started or stop.cause is StopCause.FINISH:
        return None
    if world.other_operator_pods:  # They get no directives. SIGTERM makes them save instead.
        message = "The pods are bound to another installation of the operator."
        return Assessment(stop, StopResult.IMPOSSIBLE, message, Obstacle.AGENT_UNREACHABLE)
    # Without a report, ranks are assumed to be gone by the time at which their agent would have killed them.
    rank_seconds = planned_stop_seconds(stop) or rank_grace_seconds(world)
    is_in_time = seconds_since(stop.since, world.now) <= rank_seconds
    if not any(_should_wait_for_ranks(world, pod, is_in_time) for pod in pods):
        return None
    if job.capabilities.has_managed_loop or can_save_before_stop(world):
        return Assessment(stop, StopResult.PENDING, "All ranks are stopping after the same step to save a checkpoint.")
    if world.local_command is not None:
        return Assessment(stop, StopResult.PENDING, f"The command gets SIGTERM and {rank_seconds} s to exit.")
    message = (
        f"The program of each rank gets SIGTERM and {rank_seconds} s to exit."
        " A shell that started it, such as sh -c, gets the signal only if it has a trap."
    )
    return Assessment(stop, StopResult.PENDING, message)


def _were_ranks_cut_off(world: World, stop: Stop, pods: list[Pod], timeouts: Timeouts) -> bool:
    """Return whether a planned stop has reached its limit, and has killed ranks."""
    is_planned = stop.cause not in (StopCause.DRAIN, StopCause.FINISH, *IDLE_CAUSES)
    if not is_planned or seconds_since(stop.since, world.now) < timeouts.limit - LAST_UPLOAD_SECONDS:
        return False
    ranks = [rank for agent in _list_agents(world, pods) for rank in agent.report.ranks]
    return any(rank.exit_code == -signal.SIGKILL for rank in ranks)


def _should_wait_for_ranks(world: World, pod: Pod, is_in_time: bool) -> bool:
    if not may_have_ranks(world, pod):
        return False
    agent = world.agents.get(pod.uid)
    if agent is not None and agent.fresh:
        return True
    if not pod.active and world.job.capabilities.has_managed_loop:
        return False  # The pod has left. Its ranks exited no later than those of the other pods.
    return is_in_time


def may_have_ranks(world: World, pod: Pod) -> bool:
    """Return whether a pod's container runs and its latest report, if there is one, shows ranks."""
    if pod.phase != "Running" or pod.exit_code is not None:
        return False
    agent = world.agents.get(pod.uid)
    if (agent is None or not agent.fresh) and world.is_gone(pod):
        return False
    return agent is None or agent.report.state in STATES_WITH_RANKS


# Uploads


def _assess_uploads(world: World, stop: Stop, pods: list[Pod]) -> Assessment:
    """Wait until the store has the newest snapshot, and everything else that could still become a checkpoint."""
    job = world.job
    has_checkpoints = job.has_store or job.capabilities.has_checkpoint_directory
    if not has_checkpoints or stop.cause is StopCause.RESTART:  # After a restart, the same pods continue to upload.
        return Assessment(stop, StopResult.SAVED, "No ranks are running.")
    agents = _list_agents(world, pods)
    has_all_shards = job.status.ranks_started and len(agents) == job.nodes
    is_busy = any(_has_useful_upload(world, agent, has_all_shards) for agent in agents)
    snapshot = find_snapshot_to_save(world)
    if not is_busy and snapshot is not None and find_final_snapshot(world) is None:
        message = f"Checkpoint {snapshot.step} cannot be uploaded because some of its shards are unavailable."
        return Assessment(stop, StopResult.IMPOSSIBLE, message, Obstacle.SHARDS_MISSING)
    if not is_busy and snapshot is None:
        unknown = [pod for pod in pods if pod.active and pod.uid not in world.agents and may_have_ranks(world, pod)]
        if unknown and job.status.ranks_started:
            message = f"The agent of pod {unknown[0].name} is unreachable."
            return Assessment(stop, StopResult.IMPOSSIBLE, message, Obstacle.AGENT_UNREACHABLE)
        return Assessment(stop, StopResult.SAVED, "No ranks are running.")
    if POLICIES[stop.cause].can_keep_pods and are_uploads_failing(world):
        return Assessment(stop, StopResult.IMPOSSIBLE, "Uploads to the store are failing.", Obstacle.STORE_FAILING)
    if snapshot is None:
        return Assessment(stop, StopResult.PENDING, "Waiting for uploads to finish.")
    return Assessment(stop, StopResult.PENDING, f"Uploading checkpoint {snapshot.step}, which exists only in the pods.")


def _has_useful_upload(world: World, agent: Agent, has_all_shards: bool) -> bool:
    """Return whether an agent has work left that can lead to a commit.

    Slot 0 also waits for shards that will never arrive. After a failure or the loss of a pod, only the work on a pod's
    own shards therefore counts.
    """
    report = agent.report
    if report.uploads_done:
        return False
    if has_all_shards or _has_own_upload(world, agent):
        return True
    # It may not have seen the snapshot yet.
    return world.job.status.ranks_started and report.upload_idle_seconds is None


def _has_own_upload(world: World, agent: Agent) -> bool:
    """Return whether a pod is uploading its part of a checkpoint, or finished so recently that a commit may follow."""
    report = agent.report
    if world.job.capabilities.has_checkpoint_directory and report.upload.pending:
        return True
    return report.upload_idle_seconds is not None and report.upload_idle_seconds < COMMIT_SECONDS


def _is_uploading(world: World, pod: Pod, timeouts: Timeouts) -> bool:
    """Return whether a pod's uploads justify more time. A short outage does not end a long upload."""
    agent = _get_agent(world, pod)
    if agent is None or agent.heartbeat_age_seconds > timeouts.initial:
        return False
    upload = agent.report.upload
    if pod.deleting or agent.report.terminating:
        # It gets no later chance. With a checkpoint directory, it also waits for the parts of other pods.
        return world.job.capabilities.has_checkpoint_directory or _has_own_upload(world, agent)
    is_stuck = upload.failing_seconds > timeouts.initial and not upload.progressing
    return not is_stuck and _has_own_upload(world, agent)
