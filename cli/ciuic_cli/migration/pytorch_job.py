"""Reads a PyTorchJob of the Kubeflow Training Operator."""

from typing import Literal

from ciuic_api.spec.watchdog import MAX_RESTARTS
from deepseekjob.errors import ClientError

from .source import Count, Json, Metadata, Role, Section, Source, Template


class ReplicaSpec(Section):
    replicas: Count = 1
    restart_policy: str = "OnFailure"
    template: Template


class ElasticPolicy(Section):
    n_proc_per_node: int | None = None
    max_restarts: int | None = None


class SchedulingPolicy(Section):
    queue: str | None = None
    priority_class: str | None = None


class RunPolicy(Section):
    scheduling_policy: SchedulingPolicy = SchedulingPolicy()
    suspend: bool | None = None
    active_deadline_seconds: int | None = None
    ttl_seconds_after_finished: int | None = None
    clean_pod_policy: Literal["None", "Running", "All"] | None = None
    backoff_limit: int | None = None


class Spec(Section):
    pytorch_replica_specs: dict[str, ReplicaSpec]
    nproc_per_node: int | str = "auto"
    elastic_policy: ElasticPolicy = ElasticPolicy()
    run_policy: RunPolicy = RunPolicy()


class PyTorchJob(Section):
    metadata: Metadata
    spec: Spec


def read_pytorch_job(document: Json, notes: list[str]) -> Source:
    """Return the job with its master first. Raises ClientError if the manifest is invalid."""
    job = PyTorchJob.parse(document, "the PyTorchJob")
    spec = job.spec
    roles = _read_roles(spec, notes)
    if spec.nproc_per_node == "cpu":
        notes.append("spec.nprocPerNode cpu was not converted: set ranksPerNode to the number of processes per pod.")
    world_size = None
    if str(spec.nproc_per_node).isdecimal() and int(spec.nproc_per_node) > 1:
        world_size = sum(role.pods for role in roles) * int(spec.nproc_per_node)
    return Source(
        metadata=job.metadata,
        roles=roles,
        is_one_training=True,
        container="pytorch",
        processes=spec.elastic_policy.n_proc_per_node or spec.nproc_per_node,
        world_size=world_size,
        run_policy=_read_run_policy(spec.run_policy, notes),
        restarts=_count_restarts(spec, notes),
        queue=spec.run_policy.scheduling_policy.queue,
        priority_class=spec.run_policy.scheduling_policy.priority_class,
        omissions=list(spec.list_other_fields("spec")),
    )


def _read_roles(spec: Spec, notes: list[str]) -> list[Role]:
    roles = []
    for name in sorted(spec.pytorch_replica_specs, key=str.lower):
        replica = spec.pytorch_replica_specs[name]
        path = f"spec.pytorchReplicaSpecs.{name}"
        if name.lower() not in ("master", "worker"):
            raise ClientError(f"{path} is an unknown replica type; use Master or Worker")
        if replica.restart_policy != "OnFailure":
            notes.append(
                f"restartPolicy {replica.restart_policy} was not converted:"
                " the watchdog restarts all ranks after a failure."
            )
        roles.append(Role(name, replica.replicas, replica.template, f"{path}.template"))
    return roles


def _read_run_policy(policy: RunPolicy, notes: list[str]) -> Json:
    copied = {"suspend", "active_deadline_seconds", "ttl_seconds_after_finished", "clean_pod_policy"}
    if policy.clean_pod_policy == "None":
        copied.remove("clean_pod_policy")
        notes.append(
            "spec.runPolicy.cleanPodPolicy None was removed: the default keeps the logs and releases the GPUs."
        )
    return policy.model_dump(by_alias=True, include=copied)


def _count_restarts(spec: Spec, notes: list[str]) -> int | None:
    pod_restarts = spec.run_policy.backoff_limit
    worker_restarts = spec.elastic_policy.max_restarts
    if pod_restarts is not None:
        # Each start of a pod has its own restarts by torchrun.
        restarts = min((pod_restarts + 1) * ((worker_restarts or 0) + 1) - 1, MAX_RESTARTS)
        notes.append(
            f"spec.runPolicy.backoffLimit became watchdog.restarts.max, which allows {restarts} restarts. The count"
            " starts again after each newer checkpoint."
        )
        return restarts
    if worker_restarts is not None:
        notes.append(
            "spec.elasticPolicy.maxRestarts became watchdog.restarts.max, which counts restarts without progress."
        )
    return worker_restarts
