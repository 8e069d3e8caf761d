"""Puts the agent into a rank pod, and writes its configuration.

An init container copies the agent from its own image into a volume, so the job's image needs nothing. The agent becomes
the trainer container's command, and reads its `AgentConfig` from one environment variable.
"""

import itertools
import json
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from ciuic_api import names
from ciuic_api.launchers import LaunchMode
from ciuic_api.schema import quantity_bytes
from ciuic_api.spec.checkpoint import AutomaticSaveMode, Checkpoint
from ciuic_api.spec.fingerprint import build_fingerprint, build_former_fingerprint
from ciuic_api.spec.job import HookMode
from ciuic_api.spec.job_class import JobClass
from ciuic_api.spec.masking import build_archived_spec
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.spec.pod.security import build_restricted_context
from ciuic_api.spec.pod.shared_memory import SHM_PATH, SHM_VOLUME
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.spec.resume_args import build_resume_args
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.wire.agent_config import (
    LINKS_DIRECTORY,
    STORE_KEYS,
    AgentConfig,
    ArchivedJob,
    Dataset,
    StoreConfig,
    find_store_directory,
    get_datasets_prefix,
)
from ciuic_operator.model.revision import PROGRAM_FIELDS, compute_revision
from ciuic_operator.model.world import Job

from . import network_and_memory, sizing

AGENT_COMMAND = (names.AGENT_PYTHON, "-u", "-m", "ciuic_agent")
COPY_TARGET = "/target"
INHERITED_RESOURCES = ("cpu", "memory", "ephemeral-storage")
POD_VOLUME_SOURCES = ("configMap", "downwardAPI", "emptyDir", "ephemeral", "image", "projected", "secret")
"""A volume with one of these sources, or with none, ends with its pod."""
STORE_KEYS_PATH = "/var/run/secrets/ciuic.io/store"
DISK_VOLUME = "ciuic-disk"
"""This volume has no size limit and adds nothing to the pod's requests, because the size of a save is known only once
the script runs. The agent uses only the space that the job leaves free."""


@dataclass(frozen=True, kw_only=True)
class Platform:
    """These operator and cluster settings are passed to every rank pod."""

    server_url: str
    server_ca_pem: str = ""
    cluster: str
    chaos: bool = False


def inject_agent(pod_spec: dict[str, Any], trainer: dict[str, Any], image: str) -> dict[str, Any]:
    """Return a copy of a pod spec with the agent's volume and init container.

    Entries of the same name override them.
    """
    volumes = [{"name": names.AGENT_INIT_CONTAINER, "emptyDir": {}}]
    mounts = [{"name": names.AGENT_INIT_CONTAINER, "mountPath": names.AGENT_PATH, "readOnly": True}]
    additions = {
        "initContainers": [_build_init_container(pod_spec, trainer, image)],
        "containers": [{"name": names.CONTAINER, "command": list(AGENT_COMMAND), "volumeMounts": mounts}],
        "volumes": volumes,
    }
    return merge_template(additions, pod_spec)


def _build_init_container(pod_spec: dict[str, Any], trainer: dict[str, Any], image: str) -> dict[str, Any]:
    return {
        "name": names.AGENT_INIT_CONTAINER,
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "args": [COPY_TARGET],
        "volumeMounts": [{"name": names.AGENT_INIT_CONTAINER, "mountPath": COPY_TARGET}],
        "resources": _inherit_resources(trainer),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        # The user ID comes from the pod or the image, because some clusters assign a range to each namespace.
        "securityContext": {
            **build_restricted_context(read_only=True),
            "runAsNonRoot": pod_spec.get("securityContext", {}).get("runAsUser") != 0,
        },
    }


def _inherit_resources(trainer: dict[str, Any]) -> dict[str, Any]:
    """Copy the trainer's resources, which satisfies the same quotas and keeps the pod's total requests and QoS
    class."""
    return {
        kind: {name: amount for name, amount in amounts.items() if name in INHERITED_RESOURCES}
        for kind, amounts in trainer["resources"].items()
        if kind in ("requests", "limits")
    }


# ---- The configuration


def build_agent_config(
    job: Job, incarnation: int, platform: Platform, pod_spec: dict[str, Any], trainer: dict[str, Any]
) -> AgentConfig:
    """Return everything that the agent must know about its job and that stays true for the life of its pod."""
    spec = job.spec
    config = AgentConfig(
        namespace=job.namespace,
        job=job.name,
        job_uid=job.uid,
        cluster=platform.cluster,
        incarnation=incarnation,
        nodes=spec.nodes,
        min_nodes=spec.elastic.min_nodes if spec.elastic else 0,
        ranks_per_node=spec.ranks_per_node,
        accelerator=spec.serialized_accelerator,
        server_url=platform.server_url,
        command=spec.full_command,
        datasets=tuple(Dataset(source=entry.source, path=entry.path) for entry in spec.datasets or ()),
        program_checksum=_compute_program_checksum(job),
        memory_limit_bytes=sizing.read_limit_bytes(pod_spec, "memory"),
        disk_limit_bytes=sizing.read_limit_bytes(trainer, "ephemeral-storage"),
        volume_limits=_find_volume_limits(pod_spec, trainer),
        persistent_paths=tuple(_list_persistent_mounts(pod_spec, trainer)),
        secret_paths=tuple(_list_secret_mounts(pod_spec, trainer)),
        private_shm_directory=SHM_PATH if _has_private_shm(pod_spec, trainer) else None,
        prefork=spec.wants_warm_restarts and spec.vendor.forkable and spec.launch_mode is not LaunchMode.RAY,
        startup_hook=spec.hook.mode is HookMode.ENABLED,
        disabled_adapters=spec.hook.disabled_adapters or (),
        grace_seconds=sizing.grace_seconds(job),
        chaos=platform.chaos,
    )
    config = network_and_memory.add_agent_settings(config, spec)
    if spec.training is not None:
        config = replace(
            config, training=spec.training.to_json(), compatibility_key=build_compatibility_key(spec.training)
        )
    if spec.code is not None:
        config = replace(
            config,
            code_digest=spec.code.digest,
            requirements=spec.code.requirements,
            working_directory=names.WORKSPACE_PATH,
        )
    for volume in pod_spec["volumes"]:
        if spec.cache is not None and volume["name"] == "cache" and volume.keys() & {"hostPath", "ephemeral"}:
            config = replace(config, has_cache_disk=True)
    if spec.cache is not None and spec.cache.size:
        config = replace(config, cache_bytes=quantity_bytes(spec.cache.size))
    if spec.checkpoint is not None:
        config = _add_checkpoint_settings(config, job, spec.checkpoint)
        config = _add_store_settings(config, job, spec.checkpoint)
    return config


def _add_checkpoint_settings(config: AgentConfig, job: Job, checkpoint: Checkpoint) -> AgentConfig:
    if job.capabilities.has_checkpoint_directory:
        config = replace(
            config,
            checkpoint_directory=checkpoint.directory or "",
            save_overhead_fraction=checkpoint.save_overhead_fraction,
        )
    if (training := job.spec.training) is not None:
        config = replace(
            config,
            checkpoint_every_steps=training.checkpoint_every_steps,
            memory_every_steps=training.snapshots.every_steps,
        )
    return replace(
        config,
        runs_user_hooks=checkpoint.automatic_save_mode is AutomaticSaveMode.ALWAYS,
        completion_marker=checkpoint.completion_marker,
        checkpoint_pattern=checkpoint.pattern,
        excluded_paths=checkpoint.exclude or (),
        resume_args=build_resume_args(job.spec),
        memory_tier_bytes=sizing.memory_tier_bytes(job),
        memory_peers=sizing.memory_peers(job),
    )


def _add_store_settings(config: AgentConfig, job: Job, checkpoint: Checkpoint) -> AgentConfig:
    spec = job.spec
    if checkpoint.secret_name is not None:
        # A script may need the user's own keys to read its data.
        own = {entry.get("name") for entry in find_trainer_container(spec.effective_template).get("env", ())}
        config = replace(config, hidden_variables=tuple(name for name in STORE_KEYS if name not in own))
    if checkpoint.path is None:
        return config
    if spec.datasets:
        config = replace(config, datasets_prefix=get_datasets_prefix(checkpoint.path, job.namespace))
    chosen_image = spec.image if job.has_explicit_image else None
    return replace(
        config,
        store=build_store_config(job),
        fingerprint=dict(build_fingerprint(spec, chosen_image)),
        former_fingerprint=dict(build_former_fingerprint(spec)),
        archived_job=ArchivedJob(
            link=build_link_key(job),
            created=job.created_at.timestamp(),
            owner=job.owner,
            spec=build_archived_spec(spec),
        ),
    )


def build_store_config(job: Job) -> StoreConfig | None:
    """Return the location of the job's run, or None if it has no store."""
    checkpoint = job.spec.checkpoint
    if checkpoint is None or checkpoint.path is None:
        return None
    bucket, _, prefix = checkpoint.path.split("://", 1)[-1].partition("/")
    run = checkpoint.run or names.default_run(job.namespace, job.name)
    return StoreConfig(
        bucket=bucket,
        prefix="/".join(part for part in (prefix.strip("/"), run) if part),
        endpoint=checkpoint.s3.endpoint,
        region=checkpoint.s3.region,
        path_style=checkpoint.s3.path_style,
        directory=find_store_directory(checkpoint.path),
        concurrency=checkpoint.transfer_concurrency,
    )


def build_link_key(job: Job) -> str | None:
    """Return the key of the link by which the run is found after the job was deleted.

    Returns None if the run is where its class would put it, or is not in the class's bucket.
    """
    job_class = JobClass(settings=json.loads(job.status.class_settings or "{}"))
    store = build_store_config(job)
    if store is None or job_class.default_store_path is None:
        return None
    bucket, _, path = job_class.default_store_path.split("://", 1)[-1].partition("/")
    endpoint = job_class.store.get("s3", {}).get("endpoint", "")
    is_same_bucket = (store.bucket, (store.endpoint or "").rstrip("/")) == (bucket, endpoint.rstrip("/"))
    directory = f"{path.strip('/')}/{job.namespace}".lstrip("/")
    if not is_same_bucket or store.prefix == f"{directory}/{job.name}":
        return None
    return f"{directory}/{LINKS_DIRECTORY}/{job.name}/{job.uid}"


def _compute_program_checksum(job: Job) -> int:
    """Hash what the user has said about the program. Checkpoints store the result, so no upgrade may change it."""
    spec = job.spec
    if job.status.first_image and not job.has_explicit_image:
        spec = spec.model_copy(update={"image": job.status.first_image})
    hashes = [item for item in compute_revision(spec, 0).hashes if item.startswith(PROGRAM_FIELDS)]
    return zlib.crc32(" ".join(hashes).encode())


def _find_volume_limits(pod_spec: dict[str, Any], trainer: dict[str, Any]) -> dict[str, int]:
    """Return the size above which the kubelet evicts the pod, by mount point.

    The agent cannot read this in its container.
    """
    disk_limit_bytes = sizing.read_limit_bytes(trainer, "ephemeral-storage")
    limits = {}
    for path, size_limit_bytes in (("/", 0), *_list_disk_mounts(pod_spec, trainer)):
        if size_limit_bytes or disk_limit_bytes:
            limits[path] = min(filter(None, (size_limit_bytes, disk_limit_bytes)))
    return limits


def _list_disk_mounts(pod_spec: dict[str, Any], trainer: dict[str, Any]) -> Iterator[tuple[str, int]]:
    """Yield the mount point and size limit of the other emptyDir volumes on disk.

    The API server rejects malformed ones.
    """
    for volume, mount in itertools.product(pod_spec["volumes"], trainer["volumeMounts"]):
        match volume, mount:
            case {"name": name, "emptyDir": dict(source)}, {"name": mounted, "mountPath": str(path)}:
                if name == mounted != DISK_VOLUME and not source.get("medium"):
                    yield path, sizing.parse_bytes(source.get("sizeLimit", 0))


def _list_persistent_mounts(pod_spec: dict[str, Any], trainer: dict[str, Any]) -> Iterator[str]:
    """Yield the mount points of the volumes that outlive the pod."""
    for volume, mount in itertools.product(pod_spec["volumes"], trainer["volumeMounts"]):
        match volume, mount:
            case {"name": name}, {"name": mounted, "mountPath": str(path)}:
                if name == mounted and volume.keys().isdisjoint(POD_VOLUME_SOURCES) and len(volume) > 1:
                    yield path.rstrip("/")


def _list_secret_mounts(pod_spec: dict[str, Any], trainer: dict[str, Any]) -> Iterator[str]:
    """Yield the mount points of the volumes with Secrets. The store's keys are masked whenever they are used."""
    for volume, mount in itertools.product(pod_spec["volumes"], trainer["volumeMounts"]):
        match volume, mount:
            case {"name": name}, {"name": mounted, "mountPath": str(path)}:
                if name == mounted and path != STORE_KEYS_PATH and _holds_secret(volume):
                    yield path


def _holds_secret(volume: object) -> bool:
    match volume:
        case {"secret": dict()} | {"csi": {"driver": "secrets-store.csi.k8s.io"}}:
            return True
        case {"projected": {"sources": list(sources)}}:
            return any(isinstance(source, dict) and source.get("secret") for source in sources)
    return False


def _has_private_shm(pod_spec: dict[str, Any], trainer: dict[str, Any]) -> bool:
    """Return whether /dev/shm is still the operator's volume, and the agent can see all processes that use it."""
    sidecars = [container for container in pod_spec["containers"] if container["name"] != names.CONTAINER]
    sidecars += [container for container in pod_spec["initContainers"] if container.get("restartPolicy") == "Always"]
    for sidecar in sidecars:
        if any(mount.get("name") == SHM_VOLUME for mount in sidecar.get("volumeMounts") or ()):
            return False
    is_empty_dir = any(volume["name"] == SHM_VOLUME and "emptyDir" in volume for volume in pod_spec["volumes"])
    return is_empty_dir and {"name": SHM_VOLUME, "mountPath": SHM_PATH} in trainer["volumeMounts"]
