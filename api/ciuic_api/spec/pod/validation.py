"""Finds settings in `podTemplate`, `env` and `resources` that Kubernetes or the operator would drop or could not
apply."""

import difflib
import re
import reprlib
from collections import Counter
from collections.abc import Iterator
from typing import Any

from ciuic_api import names
from ciuic_api.schema import without_nulls

from .fields import KUBERNETES_VERSION, POD_TYPES
from .template import QUANTITY_PATTERN

MAX_NODE_SELECTOR_TERMS = 32
"""The operator repeats every excluded node in every term, so the number of terms multiplies the size of a pod."""

_ROOT = "spec.podTemplate"
_TYPES = POD_TYPES | {
    "Template": {"metadata": "TemplateMetadata", "spec": "PodSpec"},
    "TemplateMetadata": {"labels": "{}string", "annotations": "{}string"},
}
_SCALARS = {
    "string": (str, "a string in quotes"),
    "integer": (int, "an integer"),
    "boolean": (bool, "true or false"),
}
_MERGE_KEYS = {"Container": "name", "EnvVar": "name", "Volume": "name", "VolumeMount": "mountPath"}
_RESERVED_METADATA = {
    "labels": (names.LABEL_JOB, names.LABEL_JOB_UID, names.LABEL_SLOT, names.LABEL_INCARNATION),
    "annotations": (names.ANNOTATION_AGENT_SERVER, names.ANNOTATION_AGENT_SERVER_CA, names.ANNOTATION_CHAOS),
}
_JOB_METADATA = (
    names.LABEL_WATCHDOG,
    names.ANNOTATION_AVOID,
    names.ANNOTATION_CHECKPOINT_PATH,
    names.ANNOTATION_RESTART,
    names.ANNOTATION_RESTART_OPTIONS,
    names.ANNOTATION_SAVE,
    names.ANNOTATION_TAKE_OVER,
)


def find_template_errors(template: dict[str, Any], path: str = _ROOT) -> Iterator[str]:
    """Yield a message for each unknown field, wrong type, duplicate list entry and reserved name."""
    template = without_nulls(template)
    well_formed = True
    for error in _check_value(template, "Template", path):
        well_formed = False
        yield error
    if well_formed:
        yield from _check_metadata(template.get("metadata", {}))
        yield from _check_mounts(find_trainer_container(template))


def find_shorthand_errors(env: list[Any], resources: dict[str, Any], template: dict[str, Any]) -> Iterator[str]:
    """Yield a message for each error in `spec.env` and `spec.resources`, and for each setting that a valid template
    repeats."""
    env = without_nulls(env)
    resources = without_nulls(resources)
    errors = list(_check_value(env, "[]EnvVar", "spec.env"))
    if misplaced := [f"{key!s:.80}" for key in resources if key not in _TYPES["ResourceRequirements"]]:
        errors.append(
            f"spec.resources.{misplaced[0]} is an unknown field; write amounts below requests or limits, as in"
            " resources: {limits: {memory: 64Gi}}"
        )
    else:
        errors += _check_value(resources, "ResourceRequirements", "spec.resources")
    yield from errors
    if errors:
        return
    trainer = find_trainer_container(template)
    template_names = {entry["name"] for entry in trainer.get("env", ())}
    for entry in env:
        if entry["name"] in template_names:
            yield f"spec.env and {_ROOT} both set the variable {entry['name']:.80}; remove one of them"
    for kind in ("requests", "limits"):
        for name in resources.get(kind, ()):
            if name in trainer.get("resources", {}).get(kind, ()):
                yield f"spec.resources and {_ROOT} both set {kind}.{name:.80} of the trainer; remove one of them"


def find_workspace_errors(template: dict[str, Any]) -> Iterator[str]:
    """Yield a message for each setting of a valid template that conflicts with the working directory of `spec.code`."""
    trainer = find_trainer_container(template)
    workspace = names.WORKSPACE_PATH
    if (directory := trainer.get("workingDir", workspace)).rstrip("/") != workspace:
        yield f"{_ROOT} sets workingDir to {directory:.80}, but spec.code runs in {workspace}; remove workingDir"
    if any(mount["mountPath"].rstrip("/") == workspace for mount in trainer.get("volumeMounts", ())):
        yield f"{_ROOT} mounts a volume at {workspace}, where spec.code is extracted; use another path, such as /data"


def find_trainer_container(template: dict[str, Any]) -> dict[str, Any]:
    """Return the trainer container of a valid template, or an empty dict if the template has none."""
    containers = (template.get("spec") or {}).get("containers") or ()
    trainer: dict[str, Any] = next((item for item in containers if item["name"] == names.CONTAINER), {})
    return dict(without_nulls(trainer))


def _check_value(value: Any, type_name: str, path: str) -> Iterator[str]:
    if type_name == "any":
        return
    if type_name in _SCALARS:
        python_type, expected = _SCALARS[type_name]
        if type(value) is not python_type:
            yield _describe_mismatch(path, value, expected)
    elif type_name == "quantity":
        if not re.fullmatch(QUANTITY_PATTERN, str(value)):
            yield _describe_mismatch(path, value, "a quantity such as 2, 500m or 4Gi")
    elif type_name.startswith("[]"):
        yield from _check_list(value, type_name.removeprefix("[]"), path)
    elif not isinstance(value, dict):
        yield _describe_mismatch(path, value, "a map of keys and values")
    elif type_name.startswith("{}"):
        for key, item in value.items():
            yield from _check_value(item, type_name.removeprefix("{}"), f"{path}.{key!s:.80}")
    else:
        yield from _check_fields(value, _TYPES[type_name], path)


def _check_fields(value: dict[str, Any], fields: dict[str, str], path: str) -> Iterator[str]:
    for key, item in value.items():
        name = f"{key!s:.80}"
        if key in fields:
            yield from _check_value(item, fields[key], f"{path}.{name}")
        elif similar := difflib.get_close_matches(name, fields, n=1):
            yield f"{path}.{name} is an unknown field; did you mean {similar[0]}?"
        else:
            supported = f"podTemplate supports labels, annotations and the pod spec of Kubernetes {KUBERNETES_VERSION}"
            if path.startswith("spec.env"):
                supported = f"the fields are {', '.join(fields)}"
            yield f"{path}.{name} is an unknown field; remove it or check its indentation ({supported})"


def _check_list(items: Any, item_type: str, path: str) -> Iterator[str]:
    if not isinstance(items, list):
        yield _describe_mismatch(path, items, "a list")
        return
    if item_type == "NodeSelectorTerm" and len(items) > MAX_NODE_SELECTOR_TERMS:
        yield (
            f"{path} has {len(items)} terms; use at most {MAX_NODE_SELECTOR_TERMS}, for example by selecting a node"
            " label"
        )
    merge_key = _MERGE_KEYS.get(item_type)
    counts: Counter[str] = Counter()
    for index, item in enumerate(items):
        yield from _check_value(item, item_type, f"{path}[{index}]")
        if merge_key is None or not isinstance(item, dict):
            continue
        if merge_key in item:
            counts[str(item[merge_key])] += 1
        else:
            yield f"{path}[{index}].{merge_key} is missing; add it"
    for value, count in counts.items():
        if count > 1:
            yield f"{path} has {count} entries with {merge_key} {value:.80}; keep only one"


def _check_metadata(metadata: dict[str, dict[str, str]]) -> Iterator[str]:
    for section, entries in metadata.items():
        for key in entries:
            if key in _RESERVED_METADATA[section]:
                yield f"{_ROOT}.metadata.{section} has {key}, which only the operator can set; remove it"
            elif key in _JOB_METADATA:
                yield (
                    f"{_ROOT}.metadata.{section} has {key}, which has no effect on a pod; move it to the job's metadata"
                )


def _check_mounts(trainer: dict[str, Any]) -> Iterator[str]:
    for mount in trainer.get("volumeMounts", ()):
        path = mount["mountPath"]
        if f"{path}/".startswith(f"{names.AGENT_PATH}/"):
            yield (
                f"{_ROOT} mounts a volume at {path:.80}, but {names.AGENT_PATH} is reserved for the agent;"
                " use another path"
            )


def _describe_mismatch(path: str, value: Any, expected: str) -> str:
    return f"{path} is {reprlib.repr(value):.80}; write {expected}"
