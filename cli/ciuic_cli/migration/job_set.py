"""Reads a JobSet. The runtime of a TrainJob has the same spec."""

from pydantic import Field

from ciuic_api.spec.pod.validation import find_template_errors
from deepseekjob.errors import ClientError

from .source import Count, Json, Metadata, Role, Section, Source, Template

RESTART_AGENT_VARIABLES = {"JOBSET_NAME", "POD_NAME"}
"""JobSet's agent for in-place restarts requires these. Users choose the name and the image of its container."""


class JobSpec(Section):
    parallelism: Count = 1
    completions: Count | None = None
    completion_mode: str = "Indexed"
    active_deadline_seconds: int | None = None
    template: Template


class JobTemplate(Section):
    spec: JobSpec


class ReplicatedJob(Section):
    name: str
    replicas: Count = 1
    depends_on: list[Json] = Field(default_factory=list)
    template: JobTemplate


class FailurePolicy(Section):
    max_restarts: Count | None = None
    restart_strategy: str = ""


class Spec(Section):
    replicated_jobs: list[ReplicatedJob]
    failure_policy: FailurePolicy = FailurePolicy()
    suspend: bool | None = None
    active_deadline_seconds: int | None = None
    ttl_seconds_after_finished: int | None = None


class JobSet(Section):
    metadata: Metadata = Metadata()
    spec: Spec


def read_job_set(job_set: JobSet, path: str, notes: list[str]) -> Source:
    """Return the pods of all Jobs as one training. `path` is the place of the spec. Raises ClientError."""
    spec = job_set.spec
    jobs = spec.replicated_jobs
    roles = [_read_role(job, f"{path}.replicatedJobs[{index}]", notes) for index, job in enumerate(jobs)]
    if spec.failure_policy.max_restarts is not None:
        notes.append(
            f"{path}.failurePolicy.maxRestarts became watchdog.restarts.max, which counts restarts without progress."
        )
    if spec.failure_policy.restart_strategy:
        notes.append(
            f"{path}.failurePolicy.restartStrategy was not converted: the watchdog restarts all ranks in place."
        )
    if spec.failure_policy.restart_strategy == "InPlaceRestart":
        for role in roles:
            _remove_restart_agent(role, notes)
    deadlines = [spec.active_deadline_seconds, *(job.template.spec.active_deadline_seconds for job in jobs)]
    return Source(
        metadata=job_set.metadata,
        roles=roles,
        has_unique_indexes=all(job.replicas <= 1 for job in jobs),
        run_policy={
            "suspend": spec.suspend,
            "ttlSecondsAfterFinished": spec.ttl_seconds_after_finished,
            "activeDeadlineSeconds": min(filter(None, deadlines), default=None),
        },
        restarts=spec.failure_policy.max_restarts,
        omissions=list(spec.list_other_fields(path)),
    )


def _read_role(job: ReplicatedJob, path: str, notes: list[str]) -> Role:
    spec = job.template.spec
    if any(dependency.get("status") == "Complete" for dependency in job.depends_on):
        raise ClientError(
            f"{path}.dependsOn waits for another Job to complete, but all pods of a DeepSeekJob run together;"
            " move the earlier step to an init container or to a Job of its own"
        )
    if job.depends_on:
        notes.append(f"{path}.dependsOn was not converted: all pods start together.")
    pods = min(spec.parallelism, spec.completions or spec.parallelism)
    if (spec.completions or 0) > pods:
        raise ClientError(
            f"{path} has {spec.completions} completions and a parallelism of {pods}, but all pods of a DeepSeekJob run"
            " together; set both to the number of pods"
        )
    if job.replicas > 1:
        notes.append(
            f"The {job.replicas} replicas of {path} became one training. If they are independent, use one job for each."
        )
    return Role(job.name, job.replicas * pods, spec.template, f"{path}.template.spec.template")


def _remove_restart_agent(role: Role, notes: list[str]) -> None:
    """Remove the agent, which would wait for JobSet's controller forever, and the rules that restart the containers.

    Raises ClientError if the template is invalid, or if the agent starts the training.
    """
    pod = role.template.spec
    if error := next(find_template_errors({"spec": pod}, role.path), None):
        raise ClientError(error)
    for container in list(pod.get("initContainers", ())):
        is_barrier = container.get("restartPolicy") == "Always" and "startupProbe" in container
        if is_barrier and _list_variables(container) >= RESTART_AGENT_VARIABLES:
            pod["initContainers"].remove(container)
            notes.append(f"The init container {container['name']} was removed: it is JobSet's agent for restarts.")
    if not pod.get("initContainers"):
        pod.pop("initContainers", None)
    for container in pod.get("containers", ()):
        if _list_variables(container) >= {*RESTART_AGENT_VARIABLES, "WORKER_COMMAND"}:
            raise ClientError(
                f"{role.path} starts the training through JobSet's agent for restarts, which needs JobSet's controller;"
                " make the value of WORKER_COMMAND the container's command, and remove that variable"
            )
        if container.pop("restartPolicyRules", None):
            container.pop("restartPolicy", None)
            notes.append(f"The restart rules of {container['name']} were removed: the watchdog restarts the ranks.")


def _list_variables(container: Json) -> set[str]:
    return {entry["name"] for entry in container.get("env", ())}
