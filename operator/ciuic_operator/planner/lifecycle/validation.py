"""Reports spec errors that the API server's validation cannot detect."""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.schedulers.kueue import KUEUE, LABEL_QUEUE
from ciuic_api.spec.validation import find_missing_store_error
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.status.waits import WaitKind
from ciuic_api.training import memory_estimate
from ciuic_api.training.deepspeed_conflicts import find_deepspeed_error
from ciuic_operator.model.plan import Notice, Plan, make_wait_plan
from ciuic_operator.model.revision import list_outdated_fields
from ciuic_operator.model.status import update_status
from ciuic_operator.model.world import Job, World


def reject_invalid_spec(world: World) -> Plan | None:
    """Keep a job Pending while its spec cannot run."""
    error = find_spec_error(world)
    if error is None:
        return None
    reason, message = error
    seconds = 5.0 if world.job.claims.error else 3600.0  # Claims are not watched.
    plan = make_wait_plan(world, WaitKind.INTERVENTION, reason, message, state=State.PENDING, recheck_after=seconds)
    return replace(plan, status=update_status(plan.status, start_time=None))  # Deadlines start once the job can run.


def check_spec(world: World, status: JobStatus) -> Notice | None:
    """Warn about an invalid spec that the job's state does not show yet, because the job is suspended or queued."""
    error = find_spec_error(world)
    if error is None or status.reason == error[0] or status.state in TERMINAL:
        return None
    return Notice(error[1])


def find_spec_error(world: World) -> tuple[Reason, str] | None:
    """Return the first problem that prevents the job from starting. A job that has active pods is never refused."""
    job = world.job
    status = world.job.status
    if not world.active_pods and job.claims.error:
        return Reason.POD_CONFIG_ERROR, job.claims.error
    if not world.active_pods and world.requires_queue and KUEUE not in job.schedulers:
        return Reason.INVALID_SPEC, (
            f"Namespace {job.namespace} requires a queue, but neither the job nor its class has the label"
            f" {LABEL_QUEUE}. Set it to one of `kubectl get localqueues -n {job.namespace}`."
        )
    if not world.active_pods and list_outdated_fields(job):  # No pod may be built from an invalid edit.
        return find_spec_problem(job)
    if world.pods or (status.attempt > 0 and not job.pod_error and not _has_deepspeed_error(job)):
        return None
    return find_spec_problem(job)


def _has_deepspeed_error(job: Job) -> bool:
    """Return whether the ranks would reject the DeepSpeed configuration, which can be edited after the job has
    started."""
    return job.spec.training is not None and find_deepspeed_error(job.spec.training, job.spec.world_size) is not None


def find_spec_problem(job: Job) -> tuple[Reason, str] | None:
    """Return the reason and message of the first problem with a job's spec, labels or annotations."""
    if job.problems:
        return job.problems[0]
    if (missing_store := find_missing_store_error(job.spec)) is not None:
        return Reason.INVALID_SPEC, missing_store
    if job.spec.training is not None:
        training = job.spec.training.resolve(job.spec.world_size)
        if (too_large := memory_estimate.find_model_size_error(training, job.spec.min_world_size)) is not None:
            return Reason.INVALID_SPEC, too_large
    return None
