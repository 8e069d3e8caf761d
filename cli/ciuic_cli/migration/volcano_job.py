"""Reads a Volcano job."""

import re

from pydantic import Field

from deepseekjob.errors import ClientError

from .source import Count, Json, Metadata, Role, Section, Source, Template

REPLACED_PLUGINS = ("pytorch", "env", "svc")
"""A DeepSeekJob has its own variables for what these provide."""
REPLACED_ARGUMENT = re.compile(r"--?(master|worker|port)([= ]|$)")
OTHER_FRAMEWORKS = ("mpi", "tensorflow", "ray")


class Task(Section):
    name: str = ""
    replicas: Count = 0
    template: Template


class Spec(Section):
    tasks: list[Task]
    plugins: dict[str, list[str]] = Field(default_factory=dict)
    min_available: int | None = None
    scheduler_name: str = "volcano"
    queue: str | None = None
    priority_class_name: str | None = None
    max_retry: Count | None = None
    ttl_seconds_after_finished: int | None = None


class VolcanoJob(Section):
    metadata: Metadata
    spec: Spec


def read_volcano_job(document: Json, notes: list[str]) -> Source:
    """Return the pods of all tasks as one training, with the master first. Raises ClientError."""
    job = VolcanoJob.parse(document, "the Volcano job")
    spec = job.spec
    for plugin in OTHER_FRAMEWORKS:
        if plugin in spec.plugins:
            raise ClientError(
                f"spec.plugins.{plugin} does not start PyTorch's ranks in each pod, so the job cannot be converted;"
                " see docs/scripts/launchers.md for the launchers that a DeepSeekJob supports"
            )
    option = re.search(r"-master[= ](\S+)", " ".join(spec.plugins.get("pytorch", ())))
    master = option[1] if option else "master"
    roles = [
        Role(task.name or f"default{index}", task.replicas, task.template, f"spec.tasks[{index}].template")
        for index, task in enumerate(spec.tasks)
    ]
    omissions = list(spec.list_other_fields("spec"))
    omissions += [f"spec.plugins.{plugin}" for plugin in spec.plugins if plugin not in REPLACED_PLUGINS]
    omissions += [
        f"spec.plugins.{plugin} {argument}"
        for plugin in REPLACED_PLUGINS
        for argument in spec.plugins.get(plugin, ())
        if argument.startswith("-") and not REPLACED_ARGUMENT.match(argument)
    ]
    if spec.min_available not in (None, sum(role.pods for role in roles)):
        omissions.append("spec.minAvailable")
    if spec.max_retry is not None:
        notes.append("spec.maxRetry became watchdog.restarts.max, which counts restarts without progress.")
    return Source(
        metadata=job.metadata,
        roles=sorted(roles, key=lambda role: role.name != master),
        run_policy={"ttlSecondsAfterFinished": spec.ttl_seconds_after_finished},
        restarts=spec.max_retry,
        scheduler_name=spec.scheduler_name,
        queue=spec.queue,
        priority_class=spec.priority_class_name,
        omissions=omissions,
    )
