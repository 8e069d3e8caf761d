"""Follows the uploads of a job whose ranks have all succeeded, until `completion` marks it as Complete.

The success is in `status.internal.success`, so it outlives the pods and the operator's process. A time limit, a
suspension, an eviction or an edit then waits for the uploads. The record is removed only if a pod is lost before its
files are in the store, and the usual rules then run the job again. See docs/design/recovery.md.

A pod that succeeds before the others is recorded in `status.internal.finishedSlots` once its files are stored.
"""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import INACTIVE_STATES, JobStatus
from ciuic_api.wire.messages import AgentState, Publication, Report
from ciuic_operator.model.status import seconds_since, update_status
from ciuic_operator.model.world import Agent, Pod, World
from ciuic_operator.planner.checkpoints.snapshots import STALE_SECONDS
from ciuic_operator.planner.stop import UPLOAD_LIMIT_SECONDS
from ciuic_operator.watchdog.heartbeats import UNREACHABLE_SECONDS, find_lost_pods, is_silent


def have_ranks_succeeded(world: World) -> bool:
    """Return whether the current reports show that all ranks have finished their work."""
    status = world.job.status
    reports = [agent.report for agent in world.working_agents.values()]
    if len(reports) < len(world.working_slots) or not all(_has_succeeded(world, report) for report in reports):
        return False
    # A custom script may exit with code 0 on SIGTERM although its work is unfinished.
    is_stopping = status.stop is not None or any(report.terminating for report in reports)
    return world.job.capabilities.has_managed_loop or not is_stopping


def _has_succeeded(world: World, report: Report) -> bool:
    if report.attempt != world.job.status.attempt or report.state is not AgentState.EXITED or not report.ranks:
        return False
    return all(rank.exit_code == 0 and rank.step >= (world.total_steps or 0) for rank in report.ranks)


def record_finished_slots(world: World) -> JobStatus:
    """Record the pods that have finished before the others. Only the next attempt needs them again."""
    status = world.job.status
    is_working = status.ranks_started and status.state not in INACTIVE_STATES and not (status.stop or status.success)
    if not is_working or have_ranks_succeeded(world):
        return status
    finished = {slot for slot, agent in world.working_agents.items() if _has_finished(world, agent.report)}
    return update_status(status, finished_slots=tuple(sorted(finished | world.finished_slots)))


def _has_finished(world: World, report: Report) -> bool:
    # A script may exit with code 0 on SIGTERM, and the nodes of a Ray job end only while its head reports its success.
    if not _has_succeeded(world, report) or report.terminating or report.ray is not None:
        return False
    if report.failure is not None or report.list_agent_warnings(Reason.OUTPUTS_NOT_SAVED):
        return False
    return report.uploads_done or (report.checkpoint_use is not None and report.checkpoint_use.has_stored_results)


def track_uploads(world: World) -> JobStatus:
    """Record which pods have finished their uploads and what they lack, or remove the success if one never will."""
    status = world.job.status
    success = world.job.status.success
    if success is None or success.uploaded_at is not None:
        return status
    uploaded = set(success.uploaded_slots)
    lost = _find_lost_slots(world)
    for slot in range(world.job.nodes):
        agent = _get_agent(world, slot)
        if agent is None:
            continue
        if not _has_succeeded(world, agent.report):
            lost.add(slot)  # The container has restarted.
        elif agent.report.uploads_done:
            uploaded.add(slot)
            messages = agent.report.list_agent_warnings(Reason.OUTPUTS_NOT_SAVED)
            if messages and success.missing_outputs is None:
                success = success.model_copy(update={"missing_outputs": messages[0], "missing_slot": slot})
        else:
            uploaded.discard(slot)
            if success.missing_slot == slot:
                success = success.model_copy(update={"missing_outputs": None, "missing_slot": None})
    if world.job.has_store and lost - uploaded - world.finished_slots:
        return update_status(status, success=None)
    return update_status(status, success=success.model_copy(update={"uploaded_slots": tuple(sorted(uploaded | lost))}))


def is_completing(world: World) -> bool:
    """Return whether planned stops must wait. Uploads that do not advance get only the time of the stop protocol."""
    success = world.job.status.success
    if success is None:
        return False
    uploading = set(range(world.job.nodes)).difference(success.uploaded_slots)
    if success.uploaded_at is not None or not uploading:
        return True
    if seconds_since(success.at, world.now) > UPLOAD_LIMIT_SECONDS:
        return False
    return not any(_is_upload_stuck(world, slot) for slot in uploading)


def can_record_completion(world: World) -> bool:
    """Return whether slot 0 may still have to write to the store that the run has completed, and is there to do it."""
    if not world.job.has_store or not is_first_pod_available(world):
        return False
    agent = _get_agent(world, 0)
    return agent is None or agent.report.must_record_completion


def is_first_pod_available(world: World) -> bool:
    return 0 not in _find_lost_slots(world) and not _is_unreachable(world, 0)


def get_publication(world: World) -> Publication | None:
    agent = _get_agent(world, 0)
    return None if agent is None else agent.report.publication


def is_completion_recorded(world: World) -> bool:
    agent = _get_agent(world, 0)
    return agent is not None and not agent.report.must_record_completion


def _is_upload_stuck(world: World, slot: int) -> bool:
    agent = _get_agent(world, slot)
    if (
        agent is not None
        and agent.report.upload.failing_seconds > STALE_SECONDS
        and not agent.report.upload.progressing
    ):
        return True
    return _is_unreachable(world, slot)


def _is_unreachable(world: World, slot: int) -> bool:
    agent = _get_agent(world, slot)
    silent_seconds = world.server_uptime_seconds if agent is None else agent.heartbeat_age_seconds
    return silent_seconds >= UNREACHABLE_SECONDS


def _find_lost_slots(world: World) -> set[int]:
    """Return the slots whose agents can upload nothing more. A terminating pod still can."""
    lost = {outage.pod.slot for outage in find_lost_pods(world)}
    for slot in range(world.job.nodes):
        pod = _get_pod(world, slot)
        agent = _get_agent(world, slot)
        if pod is None or pod.has_terminated:
            lost.add(slot)
        elif agent is None or not agent.fresh:
            is_container_down = pod.exit_code is not None or bool(pod.waiting_reason)
            may_leave = pod.deleting or slot in world.finished_slots
            if is_container_down or world.is_gone(pod) or (may_leave and is_silent(world, pod)):
                lost.add(slot)
    return lost


def _get_pod(world: World, slot: int) -> Pod | None:
    return world.current_pods.get(slot) or world.newest_pods.get(slot)


def _get_agent(world: World, slot: int) -> Agent | None:
    pod = _get_pod(world, slot)
    return None if pod is None else world.agents.get(pod.uid)
