"""Builds the manifests of rank pods and spares.

A pod is built when it is created and never rebuilt. The operator's defaults come first, the user's `podTemplate` is
merged over them, and the settings that the agent depends on are applied last. The scheduler adapters then add the pod
to the job's groups.

A manifest holds only what stays true for the life of the pod. The attempt and the checkpoint to restore arrive in
directives, so that ranks restart in the same pods and a spare can take over a slot. Whether a pod is outdated is
decided from hashes of the user's spec, never by comparing manifests, so an operator upgrade does not restart running
jobs.
"""

from collections.abc import Mapping
from typing import Any

from ciuic_api import API_VERSION, KIND, names
from ciuic_api.schedulers import LABEL_DOMAINS
from ciuic_api.schema import quantity_bytes
from ciuic_api.spec.datasets import list_dataset_volumes
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.spec.pod.rdma import selects_non_root_user
from ciuic_api.spec.pod.security import build_security_defaults
from ciuic_api.spec.pod.settings import CacheMedium
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.spec.project import PackageIndex
from ciuic_api.wire import agent_config
from ciuic_api.wire.agent_config import (
    REDACT_ENV_PREFIX,
    SESSION_TOKEN,
    STORE_KEYS,
)
from ciuic_operator.model.plan import PodBody
from ciuic_operator.model.world import Job

from . import network_and_memory, sizing
from .agent import DISK_VOLUME, STORE_KEYS_PATH, Platform, build_agent_config, build_store_config, inject_agent
from .default_requests import MAX_MEMORY_BYTES_PER_RANK, add_default_requests
from .security import add_output_volume, add_scratch_volume

TOKEN_SECONDS = 3600
MARKER_BYTES = 16 * 1024**2
"""Pods without managed checkpoints get a memory volume of this size, where the agent records the attempt it started."""
SMALL_TIER_BYTES = 1024**3
"""The request for a smaller memory tier counts as an estimate, because it may be below the minimum of a LimitRange."""
EXCLUDED_DOMAINS = (
    "ciuic.io",
    # These schedulers would treat each pod as a workload of its own.
    *LABEL_DOMAINS,
    "scheduling.x-k8s.io",
    # These tools find the objects that they have deployed by label, and may delete those that they do not know.
    "argocd.argoproj.io",
    "toolkit.fluxcd.io",
    "applyset.kubernetes.io",
    "kapp.k14s.io",
)
EXCLUDED_KEYS = ("app.kubernetes.io/instance", "app.kubernetes.io/managed-by")


def build_rank_pod(
    job: Job, slot: int, incarnation: int, platform: Platform, bad_nodes: tuple[str, ...] = ()
) -> PodBody:
    """Build the manifest of a rank pod or spare. Raises ValueError if the job's pod settings are invalid.

    The executor calls this for each CreatePod action. The pod prefers other nodes than `bad_nodes`, which other jobs or
    the cluster have found faulty.
    """
    pod = build_common_pod(job)

    # The remaining fields belong to the operator, so they replace any value from the pod template.
    _set_identity(job, pod, slot, incarnation)
    _set_platform_annotations(pod, platform)
    pod["metadata"]["annotations"] |= network_and_memory.build_annotations(job.spec)
    _exclude_nodes(pod, job.excluded_nodes)
    _deprioritize_nodes(pod, job.deprioritized_nodes)
    _deprioritize_nodes(pod, tuple(node for node in bad_nodes if node not in job.excluded_nodes))
    if slot == names.SPARE:
        _add_spare_anti_affinity(job, pod)
    # If the agent crashes, the container restarts in the same pod and the memory tier survives.
    pod["spec"]["restartPolicy"] = "OnFailure"

    trainer = _get_trainer_container(pod)
    config = build_agent_config(job, incarnation, platform, pod["spec"], trainer)
    trainer["env"].append({"name": agent_config.ENV, "value": agent_config.encode(config)})
    return pod


def build_common_pod(job: Job) -> PodBody:
    """Build the part of the manifest that all pods of a job share, which includes their resources.

    Raises ValueError.
    """
    if error := job.pod_error or job.claims.error:
        raise ValueError(error)

    # The operator's defaults come first, so that the pod template can override them.
    pod = _build_base_pod(job)
    _add_snapshot_volumes(job, pod)
    _add_project_volumes(job, pod)
    _add_store_keys(job, pod)
    _add_cache(job, pod)
    network_and_memory.add_rdma(job.spec.network.rdma, pod, _get_trainer_container(pod))
    _add_security_defaults(job, pod)

    pod = merge_template(pod, job.spec.effective_template)

    # These steps depend on what the template has set.
    trainer = _get_trainer_container(pod)
    network_and_memory.add_shared_memory(job.spec.memory, pod, trainer)
    # The trainer image has its home directory in /tmp.
    add_scratch_volume(pod["spec"], trainer, redirect_caches=not job.is_trainer_repository)
    if pod["spec"].get("hostNetwork"):  # The node's DNS server cannot resolve the operator's Service.
        pod["spec"].setdefault("dnsPolicy", "ClusterFirstWithHostNet")
    _add_store_volume(job, pod)
    _reserve_memory_tier(job, pod)
    add_default_requests(job, pod, trainer, sizing.memory_tier_bytes(job) or sizing.estimate_unreserved_bytes(job))
    _mark_secret_env(trainer)
    pod["spec"] = inject_agent(pod["spec"], trainer, job.agent_image)
    if job.spec.checkpoint is not None:
        add_output_volume(pod["spec"], _get_trainer_container(pod), job.spec.checkpoint.directory)
    return pod


# ---- Defaults that the pod template can override


def _build_base_pod(job: Job) -> PodBody:
    container: dict[str, Any] = {
        "name": names.CONTAINER,
        "image": job.spec.image,
        "env": _build_environment(job),
        "resources": _build_resources(job),
        "volumeMounts": [
            {"name": "agent-server-token", "mountPath": agent_config.TOKEN_PATH.rsplit("/", 1)[0], "readOnly": True},
        ],
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "labels": select_pod_labels(job.labels),
            "annotations": {
                "cluster-autoscaler.kubernetes.io/safe-to-evict": "false",
                "karpenter.sh/do-not-disrupt": "true",
                "kubectl.kubernetes.io/default-container": names.CONTAINER,
                "sidecar.istio.io/inject": "false",
            },
        },
        "spec": {
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "terminationGracePeriodSeconds": sizing.termination_grace_seconds(job),
            "containers": [container],
            "volumes": [
                {
                    "name": "agent-server-token",
                    "projected": {
                        "sources": [{"serviceAccountToken": _build_token_projection(job)}, _build_ca_projection()]
                    },
                },
            ],
        },
    }


def _build_token_projection(job: Job) -> dict[str, Any]:
    audience = names.token_audience(job.namespace, job.name, job.uid)
    return {"audience": audience, "expirationSeconds": TOKEN_SECONDS, "path": agent_config.TOKEN_PATH.rsplit("/", 1)[1]}


def _build_ca_projection() -> dict[str, Any]:
    """Project the CA bundle from an annotation, which unlike an environment variable can change while the pod runs."""
    field = {"fieldPath": f"metadata.annotations['{names.ANNOTATION_AGENT_SERVER_CA}']"}
    return {"downwardAPI": {"items": [{"path": agent_config.CA_BUNDLE_FILE, "fieldRef": field}]}}


def _build_environment(job: Job) -> list[dict[str, Any]]:
    env: list[dict[str, Any]] = [
        {"name": "CIUIC_POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
        {"name": "CIUIC_NODE_NAME", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
    ]
    checkpoint = job.spec.checkpoint
    if checkpoint is not None and checkpoint.secret_name is not None:
        for name in STORE_KEYS:
            reference: dict[str, Any] = {"name": checkpoint.secret_name, "key": name}
            if name == SESSION_TOKEN:
                reference["optional"] = True
            env.append({"name": name, "valueFrom": {"secretKeyRef": reference}})
        env.append({"name": agent_config.STORE_KEYS_ENV, "value": STORE_KEYS_PATH})
    if job.spec.cache is not None:
        env.append({"name": agent_config.CACHE_ENV, "value": "/cache"})
    if job.spec.package_index is not None:
        env += _build_index_variables(job.spec.package_index)
    return env


def _build_index_variables(index: PackageIndex) -> list[dict[str, Any]]:
    """Return pip's variables.

    The kubelet inserts the credentials into the URL, so that the manifest does not contain them.
    """
    env: list[dict[str, Any]] = []
    url = index.url
    if index.secret_name is not None:
        for key in ("username", "password"):
            source = {"secretKeyRef": {"name": index.secret_name, "key": key}}
            env.append({"name": f"CIUIC_INDEX_{key.upper()}", "valueFrom": source})
        url = url.replace("://", "://$(CIUIC_INDEX_USERNAME):$(CIUIC_INDEX_PASSWORD)@", 1)
    values = {
        "PIP_INDEX_URL": url,
        "PIP_EXTRA_INDEX_URL": " ".join(index.extra_urls or ()),
        "PIP_TRUSTED_HOST": " ".join(index.trusted_hosts or ()),
    }
    return env + [{"name": name, "value": value} for name, value in values.items() if value]


def _build_resources(job: Job) -> dict[str, Any]:
    """Return the request for the job's accelerators, unless a claim or the pod template provides them."""
    accelerator = job.spec.vendor.resource
    if accelerator is None or job.claims.has_accelerators or _requests_fractional_device(job, accelerator):
        return {}
    # Requests default to the limits, even if podTemplate overrides them.
    return {"limits": {accelerator: str(job.spec.ranks_per_node)}}


def _requests_fractional_device(job: Job, accelerator: str) -> bool:
    """Return whether the pod template requests a fractional GPU, such as `nvidia.com/mig-3g.40gb` or
    `nvidia.com/gpu.shared`."""
    resources = find_trainer_container(job.spec.effective_template).get("resources", {})
    parts = (f"{accelerator.partition('/')[0]}/mig-", f"{accelerator}.")
    return any(name.startswith(parts) for name in resources.get("limits") or ())


def _mount(pod: PodBody, name: str, path: str, source: dict[str, Any]) -> None:
    pod["spec"]["volumes"].append({"name": name, **source})
    pod["spec"]["containers"][0]["volumeMounts"].append({"name": name, "mountPath": path})


def _add_snapshot_volumes(job: Job, pod: PodBody) -> None:
    """Mount the memory tier, and a volume on the node's disk for the snapshots that do not fit in it."""
    tier_bytes = sizing.memory_tier_bytes(job)
    takes_snapshots = job.spec.training is not None or job.makes_automatic_saves
    volume = {"medium": "Memory"}
    if tier_bytes or not takes_snapshots:  # For snapshots of an unknown size, only the pod's memory limit applies.
        volume["sizeLimit"] = str(tier_bytes or MARKER_BYTES)
    _mount(pod, "memory-tier", agent_config.MEMORY_TIER_PATH, {"emptyDir": volume})
    # The store may have an automatic save even if they are turned off now. The trainer may move its snapshots to the
    # disk.
    if job.capabilities.has_checkpoint_directory or job.spec.training is not None:
        _mount(pod, DISK_VOLUME, agent_config.DISK_PATH, {"emptyDir": {}})


def _add_project_volumes(job: Job, pod: PodBody) -> None:
    """Mount the volumes to which the agent downloads the job's code and datasets."""
    spec = job.spec
    if spec.code is not None:
        _mount(pod, "ciuic-workspace", names.WORKSPACE_PATH, {"emptyDir": {}})
        _get_trainer_container(pod)["workingDir"] = names.WORKSPACE_PATH
    directories = list_dataset_volumes(spec.datasets or (), spec.effective_template, has_code=spec.code is not None)
    for index, directory in enumerate(directories):
        _mount(pod, f"ciuic-dataset-{index}", directory, {"emptyDir": {}})


def _add_store_keys(job: Job, pod: PodBody) -> None:
    """Mount the S3 credentials as files, which follow Secret rotation.

    Environment variables make missing keys fail early.
    """
    checkpoint = job.spec.checkpoint
    if checkpoint is not None and checkpoint.secret_name is not None:
        items = [{"key": name, "path": name} for name in STORE_KEYS]
        source = {"secret": {"secretName": checkpoint.secret_name, "items": items, "optional": True}}
        _mount(pod, "store-keys", STORE_KEYS_PATH, source)


def _add_cache(job: Job, pod: PodBody) -> None:
    cache = job.spec.cache
    if cache is None:
        return
    if cache.medium is CacheMedium.HOST_PATH:
        source: dict[str, Any] = {"hostPath": {"path": cache.path, "type": "DirectoryOrCreate"}}
    else:
        source = {"emptyDir": {"sizeLimit": cache.size} if cache.size else {}}
    _mount(pod, "cache", "/cache", source)


def _add_security_defaults(job: Job, pod: PodBody) -> None:
    trainer = _get_trainer_container(pod)
    if _needs_root(job):
        trainer.setdefault("securityContext", {})["runAsUser"] = 0
    elif defaults := build_security_defaults(job.spec.effective_template, job.is_trainer_repository):
        trainer["securityContext"] = merge_template(defaults, trainer.get("securityContext", {}))


def _needs_root(job: Job) -> bool:
    """Return whether to run the trainer as root. A custom image's user is only changed on request."""
    rdma = job.spec.network.rdma
    cache = job.spec.cache
    if rdma.run_as_root is not None:
        return rdma.run_as_root
    if not job.uses_trainer_image or selects_non_root_user(job.spec.effective_template):
        return False
    # IPC_LOCK has no effect for other users, and the kubelet creates host directories that only root can write.
    return rdma.is_requested or (cache is not None and cache.medium is CacheMedium.HOST_PATH)


# ---- Settings that depend on the pod template


def _add_store_volume(job: Job, pod: PodBody) -> None:
    """Mount the checkpoint claim.

    A volume from the pod template is reused, because a pod that lists a claim twice may hang. No fsGroup is set,
    because the kubelet would change the group of every file on the pod's shared volumes.
    """
    store = build_store_config(job)
    if store is None or store.directory is None:
        return
    volumes = pod["spec"]["volumes"]
    for volume in volumes:
        if volume.get("persistentVolumeClaim", {}).get("claimName") == store.bucket:
            break
    else:
        volume = {"name": "ciuic-checkpoints", "persistentVolumeClaim": {"claimName": store.bucket}}
        volumes.append(volume)
    _get_trainer_container(pod)["volumeMounts"].append({"name": volume["name"], "mountPath": store.directory})


def _mark_secret_env(container: dict[str, Any]) -> None:
    """Repeat each Secret-backed variable under a reserved prefix, so that the agent knows which values to redact.

    A list of names would not work for `envFrom`: the operator cannot read the Secret, so it does not know its keys.
    """
    for entry in list(container["env"]):
        match entry:
            # The store's keys are always redacted.
            case {"name": name, "valueFrom": {"secretKeyRef": _}} if name not in STORE_KEYS:
                container["env"].append({**entry, "name": f"{REDACT_ENV_PREFIX}{name}"})
    sources = container.get("envFrom")
    if isinstance(sources, list):
        sources += [
            {**source, "prefix": f"{REDACT_ENV_PREFIX}{index}_"}
            for index, source in enumerate(sources)
            if isinstance(source, dict) and "secretRef" in source
        ]


def _reserve_memory_tier(job: Job, pod: PodBody) -> None:
    """Add the memory tier to the user's requests and limits, because a memory-backed volume counts toward them."""
    tier_bytes = sizing.memory_tier_bytes(job)
    if not tier_bytes:
        return
    is_estimate = job.spec.training is None or job.spec.training.snapshots.size_limit is None

    def add_tier(stated_bytes: int) -> str:
        room_bytes = max(0, MAX_MEMORY_BYTES_PER_RANK * job.spec.ranks_per_node - stated_bytes)
        return str(stated_bytes + (min(tier_bytes, room_bytes) if is_estimate else tier_bytes))

    trainer = _get_trainer_container(pod)
    for owner in (trainer, pod["spec"]):
        for kind in ("requests", "limits"):
            amounts = owner.get("resources", {}).get(kind, {})
            if "memory" in amounts:
                amounts["memory"] = add_tier(quantity_bytes(str(amounts["memory"])))
    must_request = tier_bytes >= SMALL_TIER_BYTES or job.quota_scheduler is not None
    # If there is a limit, Kubernetes uses it as the default request, and it already includes the tier.
    if must_request and "memory" not in trainer["resources"].get("limits", {}):
        trainer["resources"].setdefault("requests", {}).setdefault("memory", add_tier(0))


# ---- Fields that only the operator sets


def _set_identity(job: Job, pod: PodBody, slot: int, incarnation: int) -> None:
    metadata = pod["metadata"]
    metadata["name"] = names.pod_name(job.name, slot, incarnation, has_spares=job.has_spares)
    metadata["namespace"] = job.namespace
    metadata["labels"] |= {
        names.LABEL_JOB: job.name,
        names.LABEL_JOB_UID: job.uid,
        names.LABEL_SLOT: names.slot_label(slot),
        names.LABEL_INCARNATION: str(incarnation),
    }
    owner = {"apiVersion": API_VERSION, "kind": KIND, "name": job.name, "uid": job.uid}
    metadata["ownerReferences"] = [{**owner, "controller": True, "blockOwnerDeletion": False}]


def _set_platform_annotations(pod: PodBody, platform: Platform) -> None:
    annotations = pod["metadata"]["annotations"]
    annotations[names.ANNOTATION_AGENT_SERVER] = platform.server_url
    annotations[names.ANNOTATION_AGENT_SERVER_CA] = platform.server_ca_pem
    annotations.pop(names.ANNOTATION_CHAOS, None)
    if platform.chaos:
        annotations[names.ANNOTATION_CHAOS] = "allowed"


def _exclude_nodes(pod: PodBody, nodes: tuple[str, ...]) -> None:
    """Exclude nodes with required node affinity. Selector terms are ORed, so every term must exclude every node."""
    annotations = pod["metadata"]["annotations"]
    if not nodes:
        annotations.pop(names.ANNOTATION_AVOID, None)  # Discard any value from the pod template.
        return
    annotations[names.ANNOTATION_AVOID] = ",".join(nodes)
    affinity = pod["spec"].setdefault("affinity", {}).setdefault("nodeAffinity", {})
    required = affinity.setdefault("requiredDuringSchedulingIgnoredDuringExecution", {})
    for term in required.setdefault("nodeSelectorTerms", [{}]):
        fields = term.setdefault("matchFields", [])
        # matchFields accepts only one value per requirement.
        fields += [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in nodes]


def _deprioritize_nodes(pod: PodBody, nodes: tuple[str, ...]) -> None:
    """Prefer all other nodes.

    The scheduler normalizes the sum of the terms, so one term per node would weaken each of them.
    """
    if not nodes:
        return
    others = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in nodes]}
    _add_preference(pod, "nodeAffinity", {"preference": others})


def _add_spare_anti_affinity(job: Job, pod: PodBody) -> None:
    """Add pod anti-affinity to a spare, so that one node failure is unlikely to take both it and a rank pod."""
    siblings = {
        "labelSelector": {"matchLabels": {names.LABEL_JOB_UID: job.uid}},
        "topologyKey": "kubernetes.io/hostname",
    }
    _add_preference(pod, "podAntiAffinity", {"podAffinityTerm": siblings})


def _add_preference(pod: PodBody, kind: str, term: dict[str, Any]) -> None:
    affinity = pod["spec"].setdefault("affinity", {}).setdefault(kind, {})
    affinity.setdefault("preferredDuringSchedulingIgnoredDuringExecution", []).append({"weight": 100, **term})


def _get_trainer_container(pod: PodBody) -> dict[str, Any]:
    container: dict[str, Any] = next(c for c in pod["spec"]["containers"] if c["name"] == names.CONTAINER)
    return container


def select_pod_labels(job_labels: Mapping[str, str]) -> dict[str, str]:
    """Return the job's labels, except those that would make another controller manage the pod."""
    return {key: value for key, value in job_labels.items() if not _is_excluded(key)}


def _is_excluded(key: str) -> bool:
    domain = f".{key.rpartition('/')[0]}"
    return key in EXCLUDED_KEYS or any(domain.endswith(f".{excluded}") for excluded in EXCLUDED_DOMAINS)
