"""How a `DeepSeekJobClass` applies to a job. Every command needs this, so the class's model is in `class_spec.py`.

1. `select_class` finds the class that a new job names, or the default class of its namespace.
2. `pin_class` copies the settings of that class into the job's status. The operator writes this before the job has any
   pod, so a later change of the class cannot move the job's checkpoints or replace its pods.
3. `apply_class` puts the pinned settings below the job's own. The operator and the plugin call it whenever they read a
   job.

The user's spec is never written. The result of step 3 passes the same checks, and the same admission of its pods, as a
spec that a tenant has written by hand, so a class grants nothing. All functions take and return objects in their JSON
form.
"""

import copy
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import chain
from typing import Any

from ciuic_api import GROUP, VERSION
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH, CONTAINER, Resource
from ciuic_api.schema import parse_quantity, without_nulls
from ciuic_api.stored_status import unpack_status

from .pod.merge import merge_template
from .pod.shared_memory import has_shm_volume
from .pod.template import build_effective_template
from .pod.validation import find_shorthand_errors, find_template_errors, find_trainer_container
from .size_limits import find_size_error

Json = dict[str, Any]
CLASS_KIND = "DeepSeekJobClass"
CLASSES = Resource(GROUP, VERSION, "deepseekjobclasses")
MAX_SETTINGS_CHARACTERS = 16 * 1024
"""Every status of a job carries the settings of its class."""
MERGED_BLOCKS = ("network", "memory", "scheduling", "runPolicy")
"""Each field of these blocks comes from the class unless the job sets it."""


@dataclass(frozen=True)
class JobClass:
    """A valid class. The empty one stands for no class."""

    name: str = ""
    settings: Json = field(default_factory=dict)
    """The class's spec without its namespaces. `env` and `resources` are part of `podTemplate`."""

    @property
    def store(self) -> Json:
        return dict(self.settings.get("checkpoint", {}))

    @property
    def default_store_path(self) -> str | None:
        """The class's own path. In a pinned class, `store` has the job's path instead."""
        path: str | None = self.settings.get("defaultStorePath", self.store.get("path"))
        return path

    @property
    def pod_template(self) -> Json:
        return dict(self.settings.get("podTemplate", {}))


class ClassError(Exception):
    """A job cannot get its class. The message gives the cause and the remedy."""


# Selecting a class


def select_class(classes: Iterable[Json], namespace: str, requested: str | None) -> JobClass:
    """Return the class for a job in `namespace` whose `className` is `requested`. Raises ClassError."""
    if requested == "":
        return JobClass()
    specs = {body["metadata"]["name"]: body["spec"] for body in classes}
    allowed = [name for name, spec in specs.items() if _is_allowed(spec, namespace)]
    name = requested or _find_default(specs, namespace)
    if name is None:
        return JobClass()
    if name not in allowed:
        cause = f"namespace {namespace} may not use it" if name in specs else f"there is no such {CLASS_KIND}"
        remedy = f"use one of {', '.join(sorted(allowed)[:10])}" if allowed else "remove it"
        raise ClassError(f"spec.className is {name}, but {cause}; {remedy}, or ask an administrator")
    return read_class(name, specs[name])


def _is_allowed(spec: Json, namespace: str) -> bool:
    return _matches(namespace, chain(spec.get("namespaces", ()), spec.get("defaultFor", ())))


def _matches(namespace: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(namespace, pattern) for pattern in patterns)


def _find_default(specs: Mapping[str, Json], namespace: str) -> str | None:
    candidates = [name for name, spec in specs.items() if namespace in spec.get("defaultFor", ())]
    if not candidates:
        candidates = [name for name, spec in specs.items() if _matches(namespace, spec.get("defaultFor", ()))]
    if len(candidates) > 1:
        first, second = sorted(candidates)[:2]
        raise ClassError(
            f"the classes {first} and {second} are both the default of namespace {namespace}; choose one with"
            " spec.className, or ask an administrator to correct their defaultFor"
        )
    return next(iter(candidates), None)


def read_class(name: str, spec: Json) -> JobClass:
    """Check what the API server cannot check in the spec of a class. Raises ClassError."""
    settings = without_nulls(spec)
    error = find_size_error(settings) or _find_pod_error(settings)
    if error is None and "image" in find_trainer_container(settings.get("podTemplate", {})):
        error = "spec.podTemplate sets the trainer's image; move it to spec.image"
    if error is None:
        template = build_effective_template(settings)
        for key in ("namespaces", "defaultFor", "env", "resources", "podTemplate"):
            settings.pop(key, None)
        if template:
            settings["podTemplate"] = template
        if len(_encode(settings)) <= MAX_SETTINGS_CHARACTERS:
            return JobClass(name, settings)
        error = f"its settings exceed {MAX_SETTINGS_CHARACTERS // 1024} KiB; move large content to a ConfigMap"
    raise ClassError(f"the {CLASS_KIND} {name} is invalid, and an administrator must correct it: {error}")


def _find_pod_error(spec: Json) -> str | None:
    template = spec.get("podTemplate") or {}
    if error := next(find_template_errors(template), None):
        return error
    return next(find_shorthand_errors(spec.get("env") or [], spec.get("resources") or {}, template), None)


# Pinning it


def pin_class(job: Json, job_class: JobClass) -> Json:
    """Return the job with a status that records the class.

    A job that names another bucket never gets the store of the class.
    """
    settings = dict(job_class.settings)
    own_path = find_store_path(job)
    if own_path and _is_same_bucket(own_path, job_class.store.get("path", "")):
        settings["checkpoint"] = job_class.store | {"path": own_path}
        settings["defaultStorePath"] = job_class.store["path"]
    elif own_path:
        settings.pop("checkpoint", None)
    status = copy.deepcopy(job.get("status") or {})
    internal = status.setdefault("internal", {})
    internal.pop("classError", None)
    if job_class.name:
        status["className"], internal["classSettings"] = job_class.name, _encode(settings)
    return job | {"status": status}


def _is_same_bucket(first: str, second: str) -> bool:
    """Return whether two paths such as s3://BUCKET/PREFIX have the same scheme, and the same bucket or claim."""
    return first.split("/")[:3] == second.split("/")[:3]


def read_pinned_class(job: Mapping[str, Any]) -> JobClass:
    status = unpack_status(job.get("status") or {})
    return JobClass(status.get("className", ""), json.loads(status.get("internal", {}).get("classSettings", "{}")))


def awaits_class(job: Mapping[str, Any]) -> bool:
    """Return whether the operator has yet to decide which class a job has."""
    status = job.get("status") or {}
    is_new = not status.get("reason") and "className" not in status
    return is_new or "classError" in status.get("internal", {})


def find_store_path(job: Json) -> str | None:
    """Return the store that a job names in its spec, a label or an annotation."""
    path: str | None = (job["spec"].get("checkpoint") or {}).get("path")
    for section in ("labels", "annotations"):
        path = path or (job.get("metadata", {}).get(section) or {}).get(ANNOTATION_CHECKPOINT_PATH)
    return path


def _encode(settings: Json) -> str:
    return json.dumps(settings, sort_keys=True, separators=(",", ":"))


# Applying it


def _merge_store(store: Json, own: Json) -> Json:
    """Complete a job's `checkpoint`. Another bucket or endpoint gets no Secret and no S3 settings."""
    endpoint = own.get("s3", {}).get("endpoint", "").rstrip("/")
    has_other_endpoint = endpoint and endpoint != store.get("s3", {}).get("endpoint", "").rstrip("/")
    if has_other_endpoint or not _is_same_bucket(own.get("path") or store["path"], store["path"]):
        store = {"path": store["path"]}
    return merge_template(store, own)


def apply_class(job: Mapping[str, Any]) -> Json:
    """Return the job with the settings of its pinned class wherever it has none of its own. The spec may be invalid."""
    settings = read_pinned_class(job).settings
    if not settings or find_size_error(job["spec"]):
        return dict(job)
    spec = dict(job["spec"])
    metadata = dict(job.get("metadata", {}))
    if "labels" in settings:
        metadata["labels"] = settings["labels"] | (metadata.get("labels") or {})
    if not spec.get("accelerator"):
        spec |= {key: settings[key] for key in ("accelerator", "customAccelerator") if key in settings}
    for block in MERGED_BLOCKS:
        if block in settings:
            spec[block] = settings[block] | without_nulls(spec.get(block) or {})
    class_mode = settings.get("network", {}).get("rdma", {}).get("mode")
    if spec.get("nodes") == 1 and class_mode and not (job["spec"].get("network") or {}).get("rdma"):
        del spec["network"]["rdma"]  # One pod needs no adapter, and would take them from other jobs.
    if "checkpoint" in settings:
        spec["checkpoint"] = _merge_store(settings["checkpoint"], without_nulls(spec.get("checkpoint") or {}))
    if spec.get("command") and "packageIndex" in settings and not spec.get("packageIndex"):
        spec["packageIndex"] = settings["packageIndex"]
    if _find_pod_error(spec) is None:  # Otherwise the error must name the fields that the user has written.
        has_own_limit = "shm" in without_nulls(job["spec"].get("memory") or {})
        if "memory" in settings and has_shm_volume(spec.get("podTemplate") or {}) and not has_own_limit:
            spec["memory"].pop("shm", None)  # The job's own volume overrides the size in the class.
        has_image = spec.get("image") or find_trainer_container(spec.get("podTemplate") or {}).get("image")
        if spec.get("command") and "image" in settings and not has_image:
            spec["image"] = settings["image"]
        if "podTemplate" in settings:
            spec["podTemplate"] = _merge_pod_settings(settings["podTemplate"], spec)
            spec.pop("env", None)
            spec.pop("resources", None)
    return {**job, "metadata": metadata, "spec": spec}


def _merge_pod_settings(class_template: Json, spec: Json) -> Json:
    """Merge the job's template, variables and resources over the class's.

    Where amounts conflict, the job's one holds.
    """
    own = build_effective_template(spec)
    own_resources = find_trainer_container(own).get("resources", {})
    merged = merge_template(class_template, own)
    for container in merged.get("spec", {}).get("containers", ()):
        if container["name"] != CONTAINER:
            continue
        resources = container.get("resources", {})
        requests = resources.get("requests", {})
        limits = resources.get("limits", {})
        for name in requests.keys() & limits.keys():
            if parse_quantity(str(requests[name])) <= parse_quantity(str(limits[name])):
                continue
            if name not in own_resources.get("limits", {}):
                limits[name] = requests[name]
            elif name not in own_resources.get("requests", {}):
                requests[name] = limits[name]
    return merged
