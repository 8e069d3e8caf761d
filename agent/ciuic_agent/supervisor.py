"""The agent's pure state machine, which compares the operator's directive with the pod's state and returns effects.

It is level-triggered: the same inputs produce the same effects, and every effect is idempotent. A pod starts the ranks
of an attempt at most once, even across agent restarts, because `SupervisorState.started_attempt` is persisted.

A restart after a failure goes through these states and effects:

    RUNNING or EXITED  -- a directive with a higher attempt number -->  KILLING    Kill
    KILLING            -- no old process is left -------------------->  QUIESCED   Adopt
    QUIESCED           -- a directive with `run` -------------------->  RESTORING  Restore
    RESTORING          -- the checkpoint is in the pod -------------->  RUNNING    Start
"""

from dataclasses import dataclass, replace

from ciuic.protocol.records import CheckpointId, StopSave
from ciuic_api.wire.messages import TERMINATED_EXIT_CODE, AgentState, Directive

KILL_TIMEOUT_SECONDS = 60.0
"""The pod is reported as unusable if rank processes survive SIGKILL for this long.

The timeout is generous, because freeing hundreds of GiB takes tens of seconds and replacing the pod loses its
snapshots.
"""
UPLOAD_REQUEST_WAIT_SECONDS = 2.0
"""A terminating agent waits this long for the operator to request the upload of a memory-only snapshot."""
RESTART_UPLOAD_SECONDS = 5.0
"""Logs and diagnostics get this long before a container restart. The next agent resumes the uploads of checkpoints."""
RESTART_EXIT_CODE = 1
"""The kubelet restarts a container only after an error."""
DEFAULT_GRACE_SECONDS = 30.0
"""The time allowed for a final checkpoint if the pod terminates before it has received a directive."""


@dataclass(frozen=True, kw_only=True)
class Facts:
    """The state of the pod, observed just before a step of the supervisor."""

    ranks_alive: int = 0
    leftovers: int = 0
    """The number of live processes that ranks have started, including orphans."""
    adopting: bool = False
    """Whether the pod is still cleaning up after the previous attempt, verifying its checkpoints or preparing its
    code."""
    restored: CheckpointId | None = None
    """The requested checkpoint, once it has been loaded into this pod's memory tier."""
    prepared: bool = True
    """Whether the script's checkpoint directory, if any, is ready. It needs preparation even without a checkpoint."""
    restore_failed: bool = False
    """Whether the requested restore has failed, in which case no rank is started."""
    uploads_done: bool = True
    idle_seconds: float = 0.0
    """The time since the pod last received a directive or had a shard of its own to upload."""
    upload_seconds: float = 0.0
    """The duration of this pod's last checkpoint upload."""
    unsaved: bool = False
    """Whether the newest snapshot is memory-only, so that it is uploaded only if the operator requests it."""
    stop_save: StopSave | None = None
    """The state of the script's save before a stop, or None if no process in this pod takes part in it."""
    checking: bool = False
    """Whether the preflight checks, which provide variables for the ranks, are still running."""
    must_restart: bool = False
    """Whether the operator has ordered a restart of this container."""
    is_replaced: bool = False
    """Whether the operator has said that the job continues without this pod."""
    importing: bool = False
    """Whether the parents of the next ranks are still importing modules."""


@dataclass(frozen=True, kw_only=True)
class SupervisorState:
    """The state that the agent's supervisor carries from one step to the next."""

    attempt: int = 0
    state: AgentState = AgentState.QUIESCED
    started_attempt: int = 0
    """The highest attempt whose ranks were started in this pod. It is persisted in the memory tier."""
    since: float = 0.0
    """The monotonic time at which the current state was entered."""
    terminated_at: float | None = None
    """The monotonic time at which the agent received SIGTERM, if it has."""
    signaled_at: float | None = None
    """The monotonic time at which the ranks of this attempt were first sent SIGTERM."""
    finishing_since: float | None = None
    """The monotonic time at which the agent began waiting for the last uploads of a finished job."""
    ranks_remain: bool = False


@dataclass(frozen=True)
class Kill:
    """Send SIGKILL to all ranks and their descendants."""


@dataclass(frozen=True)
class RequestSave:
    """Ask the script to save at its next step boundary, and then to wait for SIGTERM."""


@dataclass(frozen=True)
class Terminate:
    """Send SIGTERM to the ranks, so that they write a final checkpoint and exit."""


@dataclass(frozen=True)
class Adopt:
    """Prepare the pod for a new attempt: choose a rendezvous port, scan the run, prepare the code and run the
    checks."""

    attempt: int


@dataclass(frozen=True)
class Restore:
    """Load the checkpoint into the memory tier and discard snapshots that are not on the lineage."""

    directive: Directive


@dataclass(frozen=True)
class Start:
    """Persist the attempt number in the memory tier, then start the attempt's ranks."""

    directive: Directive


@dataclass(frozen=True)
class Exit:
    """Exit the agent process with the given code."""

    code: int = 0


Effect = Kill | RequestSave | Terminate | Adopt | Restore | Start | Exit
Transition = tuple[SupervisorState, tuple[Effect, ...]]
"""The supervisor's next state, and the effects to execute."""


def boot(started_attempt: int, now: float) -> SupervisorState:
    """Return the initial state of an agent. An attempt started before a container restart is treated as exited."""
    state = AgentState.EXITED if started_attempt else AgentState.QUIESCED
    return SupervisorState(attempt=started_attempt, state=state, started_attempt=started_attempt, since=now)


def step(local: SupervisorState, directive: Directive | None, facts: Facts, now: float) -> Transition:
    """Return the supervisor's next state and the effects to execute. A directive for an earlier attempt is ignored."""
    if facts.is_replaced and (facts.ranks_alive or facts.leftovers):
        return local, (Kill(),)  # A save after SIGTERM could overwrite the files of the new ranks.
    if local.terminated_at is not None:
        return _drain_pod(local, directive, facts, now)
    if facts.is_replaced or directive is None or directive.attempt < local.attempt:
        return _detect_exit(local, facts, now), ()
    if directive.attempt > local.attempt:
        return _change_attempt(local, directive, facts, now)
    if directive.finish:
        return _finish_job(local, directive, facts, now)
    if facts.must_restart:
        return _restart_container(local, facts, now)
    if directive.stop:
        return _stop_ranks(local, directive, facts, now)
    if directive.run:
        return _run_attempt(local, directive, facts, now)
    # After the start, `run: false` can only be a delayed directive, which must not stop healthy ranks.
    return _detect_exit(local, facts, now), ()


def terminate(local: SupervisorState, now: float) -> SupervisorState:
    """Record the time of the first SIGTERM, which means that the pod is being deleted or drained."""
    if local.terminated_at is None:
        return replace(local, terminated_at=now)
    return local


def _enter_state(local: SupervisorState, state: AgentState, now: float) -> SupervisorState:
    return local if local.state is state else replace(local, state=state, since=now)


def _detect_exit(local: SupervisorState, facts: Facts, now: float) -> SupervisorState:
    """Move to the exited state if all ranks have exited, without taking any action."""
    if local.state in (AgentState.RUNNING, AgentState.STOPPING) and not facts.ranks_alive:
        return _enter_state(local, AgentState.EXITED, now)
    return local


def _change_attempt(local: SupervisorState, directive: Directive, facts: Facts, now: float) -> Transition:
    """Kill the old ranks and adopt the new attempt once they are gone.

    Under ZeRO-3 they cannot do useful work alone.
    """
    if facts.ranks_alive or facts.leftovers:
        local = _enter_state(local, AgentState.KILLING, now)
        return replace(local, ranks_remain=now - local.since > KILL_TIMEOUT_SECONDS), (Kill(),)
    local = replace(
        local, attempt=directive.attempt, state=AgentState.QUIESCED, since=now, ranks_remain=False, signaled_at=None
    )
    return local, (Adopt(directive.attempt),)


def _finish_job(local: SupervisorState, directive: Directive, facts: Facts, now: float) -> Transition:
    """Shut down after the job has finished, waiting up to the grace period for the last checkpoint to reach the
    store."""
    if facts.ranks_alive or facts.leftovers:
        return _enter_state(local, AgentState.KILLING, now), (Kill(),)
    finishing_since = now if local.finishing_since is None else local.finishing_since
    local = replace(local, finishing_since=finishing_since)
    if facts.uploads_done or now - finishing_since > directive.grace_seconds:
        return local, (Exit(),)
    return local, ()


def _restart_container(local: SupervisorState, facts: Facts, now: float) -> Transition:
    """Exit so that the kubelet restarts the container, after a short wait for the uploads."""
    if facts.uploads_done or now - local.since > RESTART_UPLOAD_SECONDS:
        return local, (Exit(code=RESTART_EXIT_CODE),)
    return local, ()


def _stop_ranks(local: SupervisorState, directive: Directive, facts: Facts, now: float) -> Transition:
    """Carry out a planned stop: end the ranks gracefully, and then kill whatever they have left behind."""
    if facts.ranks_alive:
        return _end_ranks(local, directive, facts, now)
    local = _detect_exit(local, facts, now)
    if facts.leftovers:
        return local, (Kill(),)
    return local, ()


def _end_ranks(local: SupervisorState, directive: Directive | None, facts: Facts, now: float) -> Transition:
    """Let running ranks save if they can, then send SIGTERM, and kill them once their time has passed."""
    local = _enter_state(local, AgentState.STOPPING, now)
    elapsed_seconds = now - local.since
    # A terminating pod cannot wait for the operator's deadline, because the kubelet has its own.
    stop_seconds = directive.stop_seconds if directive is not None and local.terminated_at is None else 0
    if stop_seconds and elapsed_seconds > stop_seconds:
        return local, (Kill(),)
    if local.signaled_at is None and directive is not None and elapsed_seconds < _limit_save(directive, facts):
        return local, (RequestSave(),)
    signaled_at = now if local.signaled_at is None else local.signaled_at
    local = replace(local, signaled_at=signaled_at)
    if not stop_seconds and now - max(signaled_at, local.terminated_at or 0.0) > _get_grace_seconds(directive):
        return local, (Kill(),)
    return local, (Terminate(),)


def _get_grace_seconds(directive: Directive | None) -> float:
    return DEFAULT_GRACE_SECONDS if directive is None else directive.grace_seconds


def _limit_save(directive: Directive, facts: Facts) -> int:
    """Return the seconds for which a stop waits for a requested save. In a Ray job, another pod may be making it."""
    if facts.stop_save is StopSave.POSSIBLE:
        return min(directive.stop_seconds // 2 or directive.grace_seconds, directive.save_seconds)
    if facts.stop_save in (StopSave.SAVING, None):
        return directive.save_seconds
    return 0


def _run_attempt(local: SupervisorState, directive: Directive, facts: Facts, now: float) -> Transition:
    """Restore the checkpoint that the operator has selected, and start the ranks once the pod is ready."""
    if local.started_attempt >= local.attempt:
        return _detect_exit(local, facts, now), ()
    if facts.adopting:
        return local, ()
    if facts.restore_failed:
        return _enter_state(local, AgentState.QUIESCED, now), ()
    lacks_checkpoint = directive.restore is not None and facts.restored != directive.restore.checkpoint
    if lacks_checkpoint or not facts.prepared:
        return _enter_state(local, AgentState.RESTORING, now), (Restore(directive),)
    if not directive.rendezvous:
        return local, ()  # a restarted operator has no report from slot 0 yet
    if facts.importing or facts.checking:
        return local, ()
    local = _enter_state(local, AgentState.RUNNING, now)
    return replace(local, started_attempt=local.attempt), (Start(directive),)


def _drain_pod(local: SupervisorState, directive: Directive | None, facts: Facts, now: float) -> Transition:
    """Drain a terminating pod: let the ranks write a final checkpoint, then upload it until the kubelet sends
    SIGKILL."""
    if facts.ranks_alive:
        return _end_ranks(local, directive, facts, now)
    if facts.leftovers:
        return local, (Kill(),)
    local = _detect_exit(local, facts, now)
    waited_seconds = now - max(local.since, local.terminated_at or 0.0)
    if min(waited_seconds, facts.idle_seconds) > 2 * (_get_grace_seconds(directive) + facts.upload_seconds):
        # The missing shards of other pods are not coming, and the rest of the grace period can be an hour.
        return local, (Exit(code=TERMINATED_EXIT_CODE),)
    if directive is not None and directive.wait_for_peers:
        return local, ()
    # The operator requests an upload only after it learns that the ranks have exited.
    expects_upload_request = facts.unsaved and waited_seconds < UPLOAD_REQUEST_WAIT_SECONDS
    if facts.uploads_done and not expects_upload_request:
        return local, (Exit(code=TERMINATED_EXIT_CODE),)
    return local, ()
