"""Reads a TrainJob of Kubeflow Trainer: its runtime is a JobSet, to which its patches and its trainer are applied."""

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pydantic import Field

from ciuic_api.schema import parse_quantity
from deepseekjob.errors import ClientError

from .job_set import JobSet, read_job_set
from .source import Count, Json, Metadata, Section, Source

RUNTIME_KINDS = ("ClusterTrainingRuntime", "TrainingRuntime")
NODE = "node"
"""The name of the Job and of the container that train."""
STEP_LABEL = "trainer.kubeflow.org/trainjob-ancestor-step"
MERGED_LISTS = ("replicatedJobs", "containers", "initContainers")
"""An item of a patch is merged into the item with its name."""
ITEM_KEYS = {
    "env": "name",
    "volumes": "name",
    "imagePullSecrets": "name",
    "resourceClaims": "name",
    "claims": "name",
    "volumeMounts": "mountPath",
}
"""An item of a patch replaces the item with the same key. Other lists are replaced as a whole."""


class RuntimeRef(Section):
    name: str
    kind: str = RUNTIME_KINDS[0]
    api_group: str = ""


class Claim(Section):
    name: str
    resource_claim_template_name: str


class Trainer(Section):
    image: str | None = None
    command: list[str] | None = None
    args: list[str] | None = None
    env: list[Json] | None = None
    resources: Json | None = Field(default=None, alias="resourcesPerNode")
    resource_claims_per_node: list[Claim] = Field(default_factory=list)
    num_nodes: Count | None = None
    num_proc_per_node: int | str | None = None


class RuntimeSpecPatch(Section):
    template: Json = Field(default_factory=dict)


class RuntimePatch(Section):
    manager: str = ""
    time: Any = None
    training_runtime_spec: RuntimeSpecPatch = RuntimeSpecPatch()


class Spec(Section):
    runtime_ref: RuntimeRef
    trainer: Trainer = Trainer()
    initializer: Json = Field(default_factory=dict)
    runtime_patches: list[RuntimePatch] = Field(default_factory=list)
    suspend: bool | None = None
    active_deadline_seconds: int | None = None


class TrainJob(Section):
    metadata: Metadata
    spec: Spec


class TorchPolicy(Section):
    num_proc_per_node: int | str | None = None


class MlPolicy(Section):
    num_nodes: Count = 1
    torch: TorchPolicy | None = None


class PodGroupPolicy(Section):
    volcano: Section | None = None


class RuntimeSpec(Section):
    ml_policy: MlPolicy = MlPolicy()
    pod_group_policy: PodGroupPolicy = PodGroupPolicy()
    template: Json


class Runtime(Section):
    spec: RuntimeSpec


def read_train_job(document: Json, objects: Sequence[Any], notes: list[str]) -> Source:
    """Return the job with the settings of its runtime, if that is among `objects`. Raises ClientError."""
    job = TrainJob.parse(document, "the TrainJob")
    spec = job.spec
    runtime = _find_runtime(job, objects, notes)
    policy = runtime.ml_policy
    if framework := next(iter(policy.model_extra or ()), None):
        raise ClientError(
            f"the runtime {spec.runtime_ref.name} has mlPolicy.{framework}, which cannot be converted;"
            " use a runtime with mlPolicy.torch, and start the training with torchrun"
        )
    source = read_job_set(_build_job_set(job, runtime), "runtime.spec.template.spec", notes)
    (role,) = source.roles
    container = _apply_trainer(spec.trainer, role.template.spec)
    if container.get("command") == ["tune", "run"]:
        raise ClientError(
            "the command is `tune run`, to which Kubeflow adds the recipe and its config; copy the whole command from"
            " one of the job's pods to spec.trainer.command"
        )
    source.roles = [replace(role, pods=spec.trainer.num_nodes or policy.num_nodes)]
    source.container = NODE
    source.processes = spec.trainer.num_proc_per_node
    if policy.torch:
        source.processes = source.processes or policy.torch.num_proc_per_node
        source.cpu_processes = _count_cpus(container)
    source.run_policy["suspend"] = spec.suspend
    if spec.active_deadline_seconds:
        source.run_policy["activeDeadlineSeconds"] = spec.active_deadline_seconds
    if runtime.pod_group_policy.volcano is not None:
        source.scheduler_name = "volcano"
    source.omissions += [*spec.list_other_fields("spec"), *runtime.list_other_fields("runtime.spec")]
    return source


def _find_runtime(job: TrainJob, objects: Sequence[Any], notes: list[str]) -> RuntimeSpec:
    """Return the job's runtime, or an empty one for PyTorch if the input lacks it and the job names an image."""
    reference = job.spec.runtime_ref
    for candidate in objects:
        match candidate:
            case {"kind": reference.kind, "metadata": {"name": reference.name} as metadata}:
                namespace = metadata.get("namespace")
                if not namespace or job.metadata.namespace in (None, namespace):
                    return Runtime.parse(candidate, f"the runtime {reference.name}").spec
    remedy = f"add the output of `kubectl get {reference.kind.lower()} {reference.name} -o yaml` after a line with ---"
    if not job.spec.trainer.image:
        raise ClientError(f"the image is in the runtime {reference.name}, which is not in the input; {remedy}")
    notes.append(
        f"The runtime {reference.name} is not in the input, so its settings are missing. To get them, {remedy}"
    )
    jobs = [{"name": NODE, "template": {"spec": {"template": {"spec": {}}}}}]
    return RuntimeSpec.model_validate({"mlPolicy": {"torch": {}}, "template": {"spec": {"replicatedJobs": jobs}}})


def _build_job_set(job: TrainJob, runtime: RuntimeSpec) -> JobSet:
    """Return the patched JobSet of the runtime, with the job's metadata. It has only the Job that trains."""
    template = runtime.template
    for patch in job.spec.runtime_patches:
        template = _merge(template, patch.training_runtime_spec.template)
    template = _merge(template, {"metadata": job.metadata.model_dump(by_alias=True)})
    job_set = JobSet.parse(template, "spec.template of the runtime, with the job's patches,")
    jobs = job_set.spec.replicated_jobs
    if job.spec.initializer or len(jobs) != 1:
        raise ClientError(
            "the TrainJob or its runtime has an initializer or another step besides the training, but a DeepSeekJob has"
            " one step; move it to an init container or to a Job of its own"
        )
    other_fields = jobs[0].template.model_extra or {}
    if other_fields.get("metadata") == {"labels": {STEP_LABEL: "trainer"}}:
        del other_fields["metadata"]  # It only marks the Job that trains, so its loss is not worth a note.
    return job_set


def _apply_trainer(trainer: Trainer, pod: Json) -> Json:
    """Change the pod spec in place, and return its training container."""
    fields = trainer.model_dump(include={"image", "command", "args", "env", "resources"}, exclude_none=True)
    if not _has_keys(pod.get("containers", []), "name"):
        raise ClientError("a container of the runtime or of the job's patches has no name; add it")
    pod |= _merge(pod, {"containers": [{"name": NODE, **fields}]})
    for claim in trainer.resource_claims_per_node:
        entry = {"name": claim.name, "resourceClaimTemplateName": claim.resource_claim_template_name}
        user = {"name": NODE, "resources": {"claims": [{"name": claim.name}]}}
        pod |= _merge(pod, {"resourceClaims": [entry], "containers": [user]})
    container: Json = next(item for item in pod["containers"] if item["name"] == NODE)
    return container


def _count_cpus(container: Json) -> int:
    """Return the requested CPUs, rounded up. Without GPUs, Kubeflow starts one process for each."""
    match container:
        case {"resources": {"requests": {"cpu": cpus}}} | {"resources": {"limits": {"cpu": cpus}}}:
            with suppress(ValueError, ArithmeticError):  # The validation of the template reports it.
                return max(1, math.ceil(parse_quantity(str(cpus))))
    return 1


def _merge(base: Any, patch: Any, field: str = "") -> Any:
    """Return `base` with a patch applied. A value of the wrong type is kept for the validation to report."""
    if isinstance(base, dict) and isinstance(patch, dict):
        return base | {key: _merge(base.get(key), value, key) for key, value in patch.items()}
    key = "name" if field in MERGED_LISTS else ITEM_KEYS.get(field)
    if key is None or not _has_keys(base, key) or not _has_keys(patch, key):
        return patch
    items = {item[key]: item for item in base}
    for item in patch:
        items[item[key]] = _merge(items.get(item[key]), item) if field in MERGED_LISTS else item
    return list(items.values())


def _has_keys(items: Any, key: str) -> bool:
    return isinstance(items, list) and all(isinstance(item, dict) and isinstance(item.get(key), str) for item in items)
