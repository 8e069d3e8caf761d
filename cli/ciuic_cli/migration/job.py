"""Converts a job of any kind to a DeepSeekJob. Functions append to `notes` whatever the user should review."""

from collections.abc import Sequence
from typing import Any

from ciuic_api import API_VERSION, KIND
from ciuic_api.launchers import find_launcher
from ciuic_api.names import LABEL_WATCHDOG
from ciuic_api.schedulers import GANG_SCHEDULERS_BY_POD_NAME
from ciuic_api.schedulers.kueue import LABEL_QUEUE
from ciuic_api.spec.watchdog import MAX_RESTARTS
from deepseekjob.errors import ClientError

from .command import build_host_pattern, find_process_count, rewrite_arguments
from .job_set import JobSet, read_job_set
from .pytorch_job import read_pytorch_job
from .references import list_index_variables, report_references
from .source import Json, Metadata, Source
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
from .train_job import read_train_job
from .volcano_job import read_volcano_job

OMISSION_REASONS = {
    ".elasticPolicy": "the number of pods is fixed, and the operator sets up the rendezvous",
    ".schedulingPolicy": "a PodGroup always covers all pods and their resources",
    ".minAvailable": "a PodGroup always covers all pods and their resources",
    ".backoffLimit": "the watchdog restarts all ranks after a failure, up to watchdog.restarts.max times",
    ".podFailurePolicy": "for rules on exit codes, use watchdog.exitCodeRules",
    ".policies": "the watchdog restarts all ranks after a failure, and the job is complete when all have succeeded",
    ".volumes": "add the volumes and their mounts to podTemplate",
    "Overrides": "add these settings to podTemplate",
    "": "if you need it, look for its equivalent in docs/reference/api.md",
}
"""Explains why a field is not converted. The first key that is part of the field's path applies."""


def is_convertible(document: Any) -> bool:
    """Return whether an object is of a kind that has a reader."""
    match document:
        case {"kind": "PyTorchJob" | "TrainJob" | "JobSet"}:
            return True
        case {"kind": "Job", "apiVersion": str(version)}:
            return version.startswith("batch.volcano.sh/")
    return False


def convert_job(document: Json, entrypoint: Sequence[str] = (), objects: Sequence[Any] = ()) -> tuple[Json, list[str]]:
    """Return a DeepSeekJob manifest and notes on what was changed or could not be converted.

    `entrypoint` is the command of a training container that has none, and `objects` may have a TrainJob's runtime.
    Raises ClientError if the manifest is invalid or has no equivalent.
    """
    notes: list[str] = []
    source = _read_source(document, objects, notes)
    metadata = _convert_job_metadata(source.metadata, notes)
    templates = _parse_templates(source, entrypoint, notes)
    template = next(iter(templates.values()))
    container = get_trainer(template)
    accelerator, devices = find_accelerator(container, notes)
    if accelerator["accelerator"] == "cpu":
        _refuse_lost_claims(source, templates)
    ranks = _count_ranks(source, container, devices)
    for candidate in templates.values():
        if source.scheduler_name:
            candidate["spec"].setdefault("schedulerName", source.scheduler_name)
        remove_managed_fields(candidate, notes)
    _compare_templates(source, templates, notes)
    preserve_pod_behavior(template["spec"], container, notes)
    nodes = sum(role.pods for role in source.roles)
    spec = {"nodes": nodes, "ranksPerNode": ranks, **accelerator, "image": container.pop("image")}
    spec |= _extract_command(source, container, ranks, notes)
    spec |= _convert_policies(source)
    spec |= _convert_scheduling(source, template["spec"])
    if LABEL_QUEUE in metadata["labels"] and spec.get("runPolicy", {}).pop("suspend", False):
        notes.append("suspend was removed: the job waits for Kueue without it, and Kueue does not reset it.")
    spec["podTemplate"] = template
    notes += report_references(spec, build_host_pattern((role.name for role in source.roles), r"\d+"))
    for path in source.omissions:
        reason = next(reason for part, reason in OMISSION_REASONS.items() if part in path)
        notes.append(f"{path} was not converted: {reason}.")
    return {"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": spec}, list(dict.fromkeys(notes))


def _read_source(document: Json, objects: Sequence[Any], notes: list[str]) -> Source:
    match document["kind"]:
        case "PyTorchJob":
            return read_pytorch_job(document, notes)
        case "TrainJob":
            return read_train_job(document, objects, notes)
        case "JobSet":
            return read_job_set(JobSet.parse(document, "the JobSet"), "spec", notes)
    return read_volcano_job(document, notes)


def _convert_job_metadata(source: Metadata, notes: list[str]) -> Json:
    name = source.name or source.generate_name.rstrip("-")
    if not name:
        raise ClientError("metadata.name is missing; add it")
    if not source.name:
        notes.append(f"metadata.generateName became the name {name}, because a job finds its checkpoints by name.")
    notes += [
        f"{path} was not converted: it belongs to another controller."
        for path in source.list_other_fields("metadata")
        if path in ("metadata.ownerReferences", "metadata.finalizers")
    ]
    metadata: Json = {"name": name}
    if source.namespace:
        metadata["namespace"] = source.namespace
    metadata |= convert_metadata(source, JOB_QUEUE_KEYS, notes)
    metadata.setdefault("labels", {}).setdefault(LABEL_WATCHDOG, "true")
    return metadata


def _parse_templates(source: Source, entrypoint: Sequence[str], notes: list[str]) -> dict[str, Json]:
    """Return the pod template of each role that has pods, with that of rank 0 first and the commands rewritten."""
    roles = [role for role in source.roles if role.pods]
    if not roles:
        raise ClientError("the job has no replicas; give it at least one pod")
    if len({role.name for role in roles}) < len(roles):
        raise ClientError("two of the job's pod templates have the same name; rename one")
    first_host = build_host_pattern((role.name for role in source.roles), "0")
    is_index_node_rank = len(roles) == 1 and source.has_unique_indexes
    templates = {}
    for role in roles:
        templates[role.name] = parse_template(role, source.container, notes)
        container = get_trainer(templates[role.name])
        command = container.get("command") or entrypoint
        if not command:
            raise ClientError(
                f"{role.path} has no command, and a DeepSeekJob cannot read it from the image; look up the ENTRYPOINT"
                f" or CMD with `docker inspect {container['image']}` and pass it, for example"
                " --entrypoint 'python train.py'"
            )
        original = [*command, *container.get("args", ())]
        index_variables = list_index_variables(container) if is_index_node_rank else []
        rewritten = rewrite_arguments(original, first_host, index_variables, source.world_size)
        if rewritten != original:
            notes.append("The command was changed to get its node rank, job size or master address from the operator.")
        container["command"] = rewritten[: len(command)]
        container["args"] = rewritten[len(command) :]
    return templates


def _refuse_lost_claims(source: Source, templates: dict[str, Json]) -> None:
    """Raise ClientError if a job that would train on CPUs may get GPUs from a claim that is not converted."""
    paths = [path for path in source.omissions if "resourceclaim" in path.lower()]
    paths += [name for name, template in templates.items() if get_trainer(template).get("resources", {}).get("claims")]
    if paths:
        raise ClientError(
            f"the claims of {paths[0]} cannot be converted, so the job would train on CPUs; name them in"
            f" resourceClaims of the pods of {next(iter(templates))}, and in resources.claims of their container"
        )


def _compare_templates(source: Source, templates: dict[str, Json], notes: list[str]) -> None:
    """Report how the roles differ from the first. Raises ClientError if they may not be ranks of one training."""
    first, *others = templates
    kept = dict(flatten_fields(templates[first], "template"))
    for name in others:
        if not source.is_one_training and _get_program(templates[name]) != _get_program(templates[first]):
            raise ClientError(
                f"{first} and {name} have different images or commands, but all pods of a DeepSeekJob run the same;"
                " give both one command that reads NODE_RANK, or remove the one that does not train"
            )
        dropped = dict(flatten_fields(templates[name], "template"))
        notes += [
            f"{first} and {name} differ in {path}. All pods now use the setting of {first}."
            for path in kept | dropped
            if str(kept.get(path)) != str(dropped.get(path))
        ]


def _get_program(template: Json) -> list[str]:
    container = get_trainer(template)
    return [container["image"], *container["command"], *container["args"]]


def _count_ranks(source: Source, container: Json, devices: int | None) -> int:
    """Return the number of ranks per pod from the most specific setting that is a number."""
    env = {entry["name"]: entry.get("value") for entry in container.get("env", ())}
    candidates = (
        find_process_count([*container["command"], *container["args"]]),
        source.processes,
        env.get("PET_NPROC_PER_NODE"),
        env.get("NPROC_PER_NODE"),
        devices,
    )
    for text in map(str, candidates):
        if text.isdecimal() and int(text):
            return int(text)
    return source.cpu_processes


def _extract_command(source: Source, container: Json, ranks: int, notes: list[str]) -> Json:
    """Move the command from the container to fields of the job spec that run it once per pod, as before."""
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
    if not has_launcher and source.world_size:
        command = ["env", f"WORLD_SIZE={source.world_size}", *command]
        notes.append(
            "The command now starts with env, which sets WORLD_SIZE to the number of ranks, as Kubeflow does with"
            " nprocPerNode. Update it if you change nodes or ranksPerNode."
        )
    fields["command"] = command
    if args:
        fields["args"] = args
    return fields


def _convert_policies(source: Source) -> Json:
    fields: Json = {}
    if run_policy := {name: value for name, value in source.run_policy.items() if value is not None}:
        fields["runPolicy"] = run_policy
    if source.restarts is not None:
        fields["watchdog"] = {"restarts": {"max": min(source.restarts, MAX_RESTARTS)}}
    return fields


def _convert_scheduling(source: Source, pod: Json) -> Json:
    """Return the job spec fields for a gang scheduler, and set the pods' priority class.

    A queue alone means Volcano.
    """
    if source.priority_class:
        pod.setdefault("priorityClassName", source.priority_class)
    scheduler = GANG_SCHEDULERS_BY_POD_NAME.get(pod.get("schedulerName", ""))
    if source.queue:
        return {"scheduling": {"gangScheduler": scheduler or "Volcano", "queue": source.queue}}
    if scheduler:
        return {"scheduling": {"gangScheduler": scheduler}}
    return {}
