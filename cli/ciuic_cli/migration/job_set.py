"""Reads a JobSet. The runtime of a TrainJob has the same spec."""

from pydantic import Field

from deepseekjob.errors import ClientError

from .source import Count, Json, Metadata, Role, Section, Source, Template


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


class Spec(Section):
    replicated_jobs: list[ReplicatedJob]
    failure_policy: FailurePolicy = FailurePolicy()
    suspend: bool | None = None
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
    deadlines = filter(None, (job.template.spec.active_deadline_seconds for job in jobs))
    return Source(
        metadata=job_set.metadata,
        roles=roles,
        has_unique_indexes=all(job.replicas <= 1 for job in jobs),
        run_policy={
            "suspend": spec.suspend,
            "ttlSecondsAfterFinished": spec.ttl_seconds_after_finished,
            "activeDeadlineSeconds": min(deadlines, default=None),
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
        notes.append(f"{path}.dependsOn was not carried over: all pods start together.")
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
