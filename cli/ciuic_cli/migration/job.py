"""Converts a PyTorchJob to a DeepSeekJob. Functions append to `notes` whatever the user should review."""

from collections.abc import Sequence

from ciuic_api import API_VERSION, KIND
from ciuic_api.launchers import find_launcher
from ciuic_api.names import LABEL_WATCHDOG
from ciuic_api.schedulers import GANG_SCHEDULERS_BY_POD_NAME
from ciuic_api.schedulers.kueue import LABEL_QUEUE
from ciuic_api.spec.watchdog import MAX_RESTARTS
from deepseekjob.errors import ClientError

from .command import FIRST_POD_HOST, find_process_count, rewrite_arguments
from .source import Json, Metadata, Spec, parse_pytorch_job
from .template import (
    JOB_QUEUE_KEYS,
    convert_metadata,
    find_accelerator,
    flatten_fields,
    get_trainer,
    parse_template,
    preserve_pod_behavior,
    remove_managed_fields,
)

REPLICAS = "spec.pytorchReplicaSpecs"
OMISSION_REASONS = {
    "spec.elasticPolicy.": "the number of pods is fixed, and the operator sets up the rendezvous",
    "spec.runPolicy.schedulingPolicy": "a PodGroup always covers all pods and their resources",
    "": "DeepSeekJob has no such setting",
}
"""Explains why a field is not carried over. The first key that is a prefix of the field's path applies."""


def convert_job(document: Json, entrypoint: Sequence[str] = ()) -> tuple[Json, list[str]]:
    """Return a DeepSeekJob manifest and notes on what was changed or could not be carried over.

    `entrypoint` is the command of a training container that has none. Raises ClientError if the manifest is invalid.
    """
    source = parse_pytorch_job(document)
    notes: list[str] = []
    metadata = _convert_job_metadata(source.metadata, notes)
    templates = _parse_templates(source.spec, entrypoint, notes)
    template = next(iter(templates.values()))
    container = get_trainer(template)
    accelerator, devices = find_accelerator(container, notes)
    ranks = _count_ranks(source.spec, container, devices)
    for candidate in templates.values():
        remove_managed_fields(candidate, notes)
    _compare_templates(templates, notes)
    preserve_pod_behavior(template["spec"], container, notes)
    spec = {"nodes": _count_pods(source.spec), "ranksPerNode": ranks, **accelerator, "image": container.pop("image")}
    spec |= _extract_command(source.spec, container, ranks, notes)
    spec |= _convert_policies(source.spec, notes)
    spec |= _convert_scheduling(source.spec, template["spec"])
    if LABEL_QUEUE in metadata["labels"] and spec.get("runPolicy", {}).pop("suspend", False):
        notes.append(
            "spec.runPolicy.suspend was removed: the job waits for Kueue without it, and Kueue does not reset it."
        )
    spec["podTemplate"] = template
    for path, value in flatten_fields(spec, "spec"):
        if host := FIRST_POD_HOST.search(str(value)):
            notes.append(f"{path} refers to {host[0]}, but pods have no DNS names. Use MASTER_ADDR in the command.")
    _report_omissions(source.spec, notes)
    return {"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": spec}, list(dict.fromkeys(notes))


def _convert_job_metadata(source: Metadata, notes: list[str]) -> Json:
    name = source.name or source.generate_name.rstrip("-")
    if not name:
        raise ClientError("metadata.name of the PyTorchJob is missing; add it")
    if not source.name:
        notes.append(f"metadata.generateName became the name {name}, because a job finds its checkpoints by name.")
    notes += [
        f"{path} was not carried over: it belongs to another controller."
        for path in source.list_other_fields("metadata")
        if path in ("metadata.ownerReferences", "metadata.finalizers")
    ]
    metadata: Json = {"name": name}
    if source.namespace:
        metadata["namespace"] = source.namespace
    metadata |= convert_metadata(source, JOB_QUEUE_KEYS, notes)
    metadata.setdefault("labels", {}).setdefault(LABEL_WATCHDOG, "true")
    return metadata


def _parse_templates(source: Spec, entrypoint: Sequence[str], notes: list[str]) -> dict[str, Json]:
    """Return the pod template of each replica type that has pods, with the master first and the commands rewritten."""
    templates = {}
    for role in sorted(source.pytorch_replica_specs, key=str.lower):
        replica = source.pytorch_replica_specs[role]
        path = f"{REPLICAS}.{role}"
        if role.lower() not in ("master", "worker"):
            raise ClientError(f"{path} is an unknown replica type; use Master or Worker")
        if not replica.replicas:
            continue
        templates[role] = parse_template(replica.template, f"{path}.template", notes)
        container = get_trainer(templates[role])
        command = container.get("command") or entrypoint
        if not command:
            raise ClientError(
                f"{path} has no command, and a DeepSeekJob cannot read it from the image; look up the ENTRYPOINT or CMD"
                f" with `docker inspect {container['image']}` and pass it, for example --entrypoint 'python train.py'"
            )
        original = [*command, *container.get("args", ())]
        rewritten = rewrite_arguments(original, _find_world_size(source))
        if rewritten != original:
            notes.append("The command was changed to get its node rank, job size or master address from the operator.")
        container["command"] = rewritten[: len(command)]
        container["args"] = rewritten[len(command) :]
    if not templates:
        raise ClientError(f"{REPLICAS} has no replicas; add a Master or a Worker")
    return templates


def _compare_templates(templates: dict[str, Json], notes: list[str]) -> None:
    master, *workers = (dict(flatten_fields(template, "template")) for template in templates.values())
    notes += [
        f"Master and Worker differ in {path}. All pods now use the Master's setting."
        for worker in workers
        for path in master | worker
        if str(master.get(path)) != str(worker.get(path))
    ]


def _count_pods(source: Spec) -> int:
    return sum(replica.replicas for replica in source.pytorch_replica_specs.values())


def _count_ranks(source: Spec, container: Json, devices: int | None) -> int:
    """Return the number of ranks per pod from the most specific setting that is a number."""
    env = {entry["name"]: entry.get("value") for entry in container.get("env", ())}
    candidates = (
        find_process_count([*container["command"], *container["args"]]),
        source.elastic_policy.n_proc_per_node,
        source.nproc_per_node,
        env.get("PET_NPROC_PER_NODE"),
        env.get("NPROC_PER_NODE"),
        devices,
    )
    for text in map(str, candidates):
        if text.isdecimal() and int(text):
            return int(text)
    return 1


def _find_world_size(source: Spec) -> int | None:
    """Return Kubeflow's WORLD_SIZE if a numeric nprocPerNode makes it differ from ours, which is the number of pods."""
    processes = str(source.nproc_per_node)
    if processes.isdecimal() and int(processes) > 1:
        return _count_pods(source) * int(processes)
    return None


def _extract_command(source: Spec, container: Json, ranks: int, notes: list[str]) -> Json:
    """Move the command from the container to fields of the job spec that run it once per pod, as Kubeflow does."""
    command = container.pop("command")
    args = container.pop("args")
    has_launcher = find_launcher([*command, *args]) is not None
    fields: Json = {}
    if ranks > 1:
        fields["launchMode"] = "PerNode"
    if ranks > 1 and not has_launcher:
        notes.append(
            f"The command runs once per pod and must start {ranks} ranks."
            " If it trains in a single process, set ranksPerNode: 1."
        )
    if not has_launcher and (world_size := _find_world_size(source)):
        command = ["env", f"WORLD_SIZE={world_size}", *command]
        notes.append(
            "The command now starts with env, which sets WORLD_SIZE to the number of ranks, as Kubeflow does with"
            " nprocPerNode. Update it if you change nodes or ranksPerNode."
        )
    fields["command"] = command
    if args:
        fields["args"] = args
    return fields


def _convert_policies(source: Spec, notes: list[str]) -> Json:
    policy = source.run_policy
    copied = {"suspend", "active_deadline_seconds", "ttl_seconds_after_finished", "clean_pod_policy"}
    if policy.clean_pod_policy == "None":
        copied.remove("clean_pod_policy")
        notes.append(
            "spec.runPolicy.cleanPodPolicy None was removed: the default keeps the logs and releases the GPUs."
        )
    fields: Json = {}
    if run_policy := policy.model_dump(by_alias=True, exclude_none=True, include=copied):
        fields["runPolicy"] = run_policy
    pod_restarts = policy.backoff_limit
    worker_restarts = source.elastic_policy.max_restarts
    if pod_restarts is not None:
        # Each start of a pod has its own restarts by torchrun.
        restarts = min((pod_restarts + 1) * ((worker_restarts or 0) + 1) - 1, MAX_RESTARTS)
        fields["watchdog"] = {"restarts": {"max": restarts}}
        notes.append(
            f"spec.runPolicy.backoffLimit became watchdog.restarts.max, which allows {restarts} restarts. The count"
            " starts again after each newer checkpoint."
        )
    elif worker_restarts is not None:
        fields["watchdog"] = {"restarts": {"max": min(worker_restarts, MAX_RESTARTS)}}
        notes.append(
            "spec.elasticPolicy.maxRestarts became watchdog.restarts.max, which counts restarts without progress."
        )
    return fields


def _convert_scheduling(source: Spec, pod: Json) -> Json:
    """Return the job spec fields for a gang scheduler, and set the pods' priority class.

    A queue alone means Volcano.
    """
    policy = source.run_policy.scheduling_policy
    if policy.priority_class:
        pod.setdefault("priorityClassName", policy.priority_class)
    scheduler = GANG_SCHEDULERS_BY_POD_NAME.get(pod.get("schedulerName", ""))
    if policy.queue:
        return {"scheduling": {"gangScheduler": scheduler or "Volcano", "queue": policy.queue}}
    if scheduler:
        return {"scheduling": {"gangScheduler": scheduler}}
    return {}


def _report_omissions(source: Spec, notes: list[str]) -> None:
    paths = [
        *source.list_other_fields("spec"),
        *source.elastic_policy.list_other_fields("spec.elasticPolicy"),
        *source.run_policy.list_other_fields("spec.runPolicy"),
        *source.run_policy.scheduling_policy.list_other_fields("spec.runPolicy.schedulingPolicy"),
    ]
    for role, replica in source.pytorch_replica_specs.items():
        paths += replica.list_other_fields(f"{REPLICAS}.{role}")
        paths += replica.template.list_other_fields(f"{REPLICAS}.{role}.template")
        if replica.restart_policy != "OnFailure":
            notes.append(
                f"restartPolicy {replica.restart_policy} was not carried over:"
                " the watchdog restarts all ranks after a failure."
            )
    if source.nproc_per_node == "cpu":
        notes.append("spec.nprocPerNode cpu was not carried over: set ranksPerNode to the number of processes per pod.")
    for path in paths:
        reason = next(reason for prefix, reason in OMISSION_REASONS.items() if path.startswith(prefix))
        notes.append(f"{path} was not carried over: {reason}.")
