"""Builds the manifest of a temporary pod for a run's store.

The pod is admitted with the rights of the plugin's user, who may be exempt from the policies that bind the job, and
every editor of the namespace can enter it. It must therefore have nothing that a tenant could not get. Its parts come
from three sources:

- Fixed: the command, an image that the operator has published, and a security context that meets the `restricted`
  standard.
- The class, which an administrator has written: placement, labels, variables and volumes.
- The job, which is hostile: only the fields that are listed here. They are plain values or name objects of its own
  namespace, and none of them selects code. Its volumes are never mounted where the images keep programs or
  configuration.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePosixPath

from ciuic_api import names
from ciuic_api.schema import parse_quantity
from ciuic_api.spec.pod.rdma import get_security_context
from ciuic_api.spec.pod.security import build_restricted_context
from ciuic_api.spec.pod.template import build_effective_template
from ciuic_api.spec.pod.validation import find_template_errors, find_trainer_container
from ciuic_api.wire.agent_config import SESSION_TOKEN, STORE_KEYS
from ciuic_store.local_files import is_plain_path
from deepseekjob.errors import ClientError

from .kube import Json
from .location import RunLocation

JOB_POD_FIELDS = ("serviceAccountName", "imagePullSecrets", "hostAliases", "dnsConfig")
CLASS_POD_FIELDS = (*JOB_POD_FIELDS, "nodeSelector", "tolerations", "priorityClassName", "runtimeClassName")
USER_FIELDS = ("runAsUser", "runAsGroup")
GROUP_FIELDS = ("fsGroup", "fsGroupChangePolicy", "supplementalGroups")
CREDENTIAL_VARIABLES = (*STORE_KEYS, "HF_TOKEN", "MODELSCOPE_API_TOKEN")
JOB_VARIABLES = (
    *CREDENTIAL_VARIABLES,
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "HF_ENDPOINT",
    "HF_HUB_DISABLE_XET",
    "HF_HUB_OFFLINE",
    "MODELSCOPE_ENDPOINT",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
)
JOB_PATH_VARIABLES = ("AWS_CA_BUNDLE", "HF_HOME", "HF_HUB_CACHE", "MODELSCOPE_CACHE")
"""The volumes to which these variables point are mounted below JOB_FILES_PATH."""
JOB_FILES_PATH = "/ciuic-job"
SYSTEM_PATH = re.compile(r"/(s?bin|lib[^/]*|usr|etc|opt|var|run|root|proc|sys|dev|tmp|ciuic[^/]*)(/.*)?", re.DOTALL)
CLAIM = "persistentVolumeClaim"
REQUESTS = {"cpu": "100m", "memory": "256Mi"}
"""Small requests let the pod fit next to the job."""
LIMITS = {"cpu": "1", "memory": "1Gi"}
"""A quota may require limits."""


def build_pod(
    location: RunLocation,
    image: str,
    command: Sequence[str],
    *,
    user: Json | None = None,
    claims: Mapping[str, str] | None = None,
    converts_model: bool = False,
) -> Json:
    """Build a restricted pod without accelerators. The location's job may be a manifest that has not been created yet.

    `user` replaces the job's `runAsUser` and `runAsGroup`, and `claims` maps further mount paths to claims. A pod that
    converts a model gets the job's data volumes and its limits. Raises ClientError for an invalid pod template.
    """
    job = location.job
    class_template = location.class_template
    job_template = build_effective_template(job["spec"]) if job else class_template
    if error := next(iter(find_template_errors(job_template)), None):
        raise ClientError(error)
    class_spec = class_template.get("spec", {})
    job_spec = job_template.get("spec", {})
    class_trainer = find_trainer_container(class_template)
    job_trainer = find_trainer_container(job_template)
    volumes, path_variables = _select_volumes(location, job_template, claims or {}, with_data=converts_model)

    user = user or _pick(get_security_context(job_template), USER_FIELDS)
    if user.get("runAsUser") == 0 and not may_run_as_root(location):
        user = {}
    limits = LIMITS
    if converts_model:
        limits = _pick(job_trainer.get("resources", {}).get("limits", {}), LIMITS)
    container = {
        "name": names.CONTAINER,
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": [word.replace("$", "$$") for word in command],  # The kubelet would expand $(SECRET) in an endpoint.
        "env": _build_environment(location.secret_name, class_trainer, job_trainer, path_variables),
        "envFrom": class_trainer.get("envFrom", []),
        "volumeMounts": list(volumes.mounts.values()),
        "resources": {"requests": dict(REQUESTS), "limits": dict(limits)},
        "securityContext": build_restricted_context() | user | {"runAsNonRoot": user.get("runAsUser") != 0},
    }
    metadata = class_template.get("metadata", {})
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "generateName": "deepseek-store-",
            "labels": dict(metadata.get("labels", {})),
            "annotations": metadata.get("annotations", {}) | {"sidecar.istio.io/inject": "false"},
        },
        "spec": {
            **_pick(class_spec, CLASS_POD_FIELDS),
            **_pick(job_spec, JOB_POD_FIELDS),
            "restartPolicy": "Never",
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "terminationGracePeriodSeconds": 1,
            "securityContext": _pick(job_spec.get("securityContext", {}), GROUP_FIELDS),
            "affinity": _build_affinity(class_spec, job),
            "containers": [container],
            "volumes": volumes.list_used(),
        },
    }


def may_run_as_root(location: RunLocation) -> bool:
    """Return whether an administrator or the plugin's user has allowed a pod to run as root, without capabilities."""
    return location.is_trusted or get_security_context(location.class_template).get("runAsUser") == 0


def fit_resources(resources: Json, rules: Sequence[Json], room: Mapping[str, float]) -> None:
    """Change the requests and limits of a pod's only container, so that they meet the rules of LimitRanges.

    A limit also shrinks to its amount in `room`, but not below the request.
    """
    for name, unit, scale in (("cpu", "m", 1000), ("memory", "", 1)):
        minimums = _list_amounts(rules, "min", name)
        request = max(_list_amounts([resources], "requests", name) + minimums)
        if limits := _list_amounts([resources], "limits", name) or _list_amounts(rules, "default", name):
            limit = min(limits[0], max(request, room.get(name, math.inf)))
            limit = max([limit, *minimums])
            limit = min([limit, *_list_amounts(rules, "max", name)])
            request = min(request, limit)
            for ratio in _list_amounts(rules, "maxLimitRequestRatio", name):
                request = max(request, limit / ratio)
            resources["limits"][name] = f"{round(limit * scale)}{unit}"
        resources["requests"][name] = f"{math.ceil(round(request * scale, 3))}{unit}"


def _list_amounts(sources: Iterable[Json], field: str, name: str) -> list[float]:
    """Return the amount of the resource `name` from each source that has one in `field`."""
    return [float(parse_quantity(str(source[field][name]))) for source in sources if name in source.get(field, {})]


def _pick(source: Json, fields: Iterable[str]) -> Json:
    return {field: source[field] for field in fields if field in source}


class _Volumes:
    """The volumes of the pod. Each source is listed once, because a pod that lists a claim twice may never start."""

    def __init__(self) -> None:
        self._sources: list[Json] = []
        self.mounts: dict[str, Json] = {}

    def mount(self, mount: Json, source: Json) -> None:
        mount = _pick(mount, ("mountPath", "subPath", "readOnly"))
        if CLAIM in source:
            if source[CLAIM].get("readOnly"):
                mount["readOnly"] = True
            source = {CLAIM: _pick(source[CLAIM], ("claimName",))}
        if source not in self._sources or "emptyDir" in source:
            self._sources.append(source)
        index = max(index for index, known in enumerate(self._sources) if known == source)
        self.mounts[mount["mountPath"]] = mount | {"name": f"volume-{index}"}

    def list_used(self) -> list[Json]:
        used = {mount["name"] for mount in self.mounts.values()}
        volumes = (source | {"name": f"volume-{index}"} for index, source in enumerate(self._sources))
        return [volume for volume in volumes if volume["name"] in used]


def _select_volumes(
    location: RunLocation, job_template: Json, claims: Mapping[str, str], *, with_data: bool
) -> tuple[_Volumes, list[Json]]:
    """Return the volumes of the class, the job and the store, and the variables that point into those of the job."""
    volumes = _Volumes()
    for mount, source in _list_mounts(location.class_template):
        if with_data or source.keys() & {"configMap", "secret", "projected"}:
            volumes.mount(mount, source)
    path_variables = _mount_job_files(volumes, job_template, with_data)
    if "/tmp" not in volumes.mounts:
        volumes.mount({"mountPath": "/tmp"}, {"emptyDir": {}})
    claims = dict(claims)
    if location.config.directory:
        claims[location.config.directory] = location.config.bucket
    for path, claim in claims.items():
        volumes.mount({"mountPath": path}, {CLAIM: {"claimName": claim}})
    return volumes, path_variables


def _list_mounts(template: Json) -> list[tuple[Json, Json]]:
    """Return each mount of the trainer with the source of its volume."""
    sources = {
        volume["name"]: {key: value for key, value in volume.items() if key != "name"}
        for volume in template.get("spec", {}).get("volumes", ())
    }
    mounts = find_trainer_container(template).get("volumeMounts", ())
    return [(mount, sources[mount["name"]]) for mount in mounts if mount["name"] in sources]


def _mount_job_files(volumes: _Volumes, template: Json, with_data: bool) -> list[Json]:
    """Mount the job's volumes that the pod needs and may have. Returns the variables that point into them."""
    kinds = {"configMap", "secret"}
    if with_data:
        kinds.add(CLAIM)
    class_paths = list(volumes.mounts)
    variables = []
    for mount, source in _list_mounts(template):
        path = mount["mountPath"].rstrip("/")
        if not source or source.keys() - kinds or not _is_plain_absolute(path):
            continue
        for entry in find_trainer_container(template).get("env", ()):
            value = entry.get("value", "").rstrip("/")
            if entry["name"] in JOB_PATH_VARIABLES and _is_plain_absolute(value) and _is_below(value, path):
                volumes.mount(mount | {"mountPath": JOB_FILES_PATH + path}, source)
                variables.append({"name": entry["name"], "value": JOB_FILES_PATH + value})
        is_taken = SYSTEM_PATH.fullmatch(path) or any(_is_below(path, other) for other in class_paths)
        if with_data and not is_taken:  # A checkpoint names its tokenizer and its pretrained model by these paths.
            volumes.mount(mount | {"mountPath": path}, source)
    return variables


def _is_plain_absolute(path: str) -> bool:
    return path.startswith("/") and is_plain_path(path[1:])


def _is_below(path: str, directory: str) -> bool:
    return PurePosixPath(path).is_relative_to(directory)


def _build_environment(secret: str | None, class_trainer: Json, job_trainer: Json, paths: list[Json]) -> list[Json]:
    """Return the variables. As for the agent, `checkpoint.secretName` takes precedence over a script's own keys."""
    # `envFrom` could set any variable, so only the keys with credentials are taken from its Secrets.
    entries = [
        _refer_to_secret(source["secretRef"].get("name", ""), key, is_optional=True)
        for source in job_trainer.get("envFrom", ())
        if "secretRef" in source and not source.get("prefix")
        for key in CREDENTIAL_VARIABLES
    ]
    allowed = [entry for entry in job_trainer.get("env", ()) if entry["name"] in JOB_VARIABLES]
    entries += {entry["name"]: entry for entry in (*class_trainer.get("env", ()), *allowed, *paths)}.values()
    if secret is None:
        return entries
    keys = [_refer_to_secret(secret, key, is_optional=key == SESSION_TOKEN) for key in STORE_KEYS]
    return keys + [entry for entry in entries if entry["name"] not in STORE_KEYS]


def _refer_to_secret(secret: str, key: str, *, is_optional: bool) -> Json:
    return {"name": key, "valueFrom": {"secretKeyRef": {"name": secret, "key": key, "optional": is_optional}}}


def _build_affinity(class_spec: Json, job: Json | None) -> Json:
    affinity = _pick(class_spec.get("affinity", {}), ("nodeAffinity",))
    # The job's nodes have the image, and only they can mount a ReadWriteOnce volume.
    if job and "uid" in job["metadata"]:
        term = {
            "labelSelector": {"matchLabels": {names.LABEL_JOB_UID: job["metadata"]["uid"]}},
            "topologyKey": "kubernetes.io/hostname",
        }
        affinity["podAffinity"] = {
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term}]
        }
    return affinity
