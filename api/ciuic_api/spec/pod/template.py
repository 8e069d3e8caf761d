"""The schemas of `spec.podTemplate`, `spec.env` and `spec.resources`, and the one template that they add up to."""

from collections.abc import Mapping
from typing import Any

from ciuic_api.names import CONTAINER, RESERVED_ENV
from ciuic_api.schema import cel, keyed_by, without_nulls

from .fields import POD_TYPES

QUANTITY_PATTERN = r"[+]?([0-9]{1,20}([.][0-9]{0,20})?|[.][0-9]{1,20})([KMGTPE]i|[mkMGTPE]|[eE][-+]?[0-9]{1,2})?"
_QUANTITY: dict[str, Any] = {
    # A pod accepts `cpu: 0.5`, but x-kubernetes-int-or-string does not, so the value has no type. That rules out a CEL
    # rule with a message. The API server shows only the pattern, so it begins with a hint that matches nothing.
    "x-kubernetes-preserve-unknown-fields": True,
    "pattern": f"^(a quantity such as 2, 500m, 64G or 64Gi){{0}}{QUANTITY_PATTERN}$",
    "minimum": 0,
}
_MAP: dict[str, Any] = {
    "type": "object",
    "maxProperties": 64,
    "additionalProperties": {"type": "string", "maxLength": 4096},
}


def _build_keyed_list(key: str) -> dict[str, Any]:
    """Return the schema of a list whose items server-side apply merges by `key`, as it does in a Pod."""
    item = {
        "type": "object",
        "properties": {key: {"type": "string", "maxLength": 4096}},
        "required": [key],
        "x-kubernetes-preserve-unknown-fields": True,
    }
    return {"type": "array", "maxItems": 256, "items": item, **keyed_by(key)}


def _build_schema(type_name: str) -> dict[str, Any]:
    """Return the schema of a type as `POD_TYPES` names it."""
    if type_name == "quantity":
        return _QUANTITY
    if type_name.startswith("[]"):
        return {"type": "array", "items": _build_schema(type_name.removeprefix("[]"))}
    if type_name.startswith("{}"):
        return {"type": "object", "additionalProperties": _build_schema(type_name.removeprefix("{}"))}
    if type_name not in POD_TYPES:
        return {"type": type_name}
    properties = {name: _build_schema(child) for name, child in POD_TYPES[type_name].items()}
    return {"type": "object", "properties": properties}


RESOURCES_SCHEMA = _build_schema("ResourceRequirements")
_ENV_ITEM = _build_schema("EnvVar") | {"required": ["name"]}
_ENV_ITEM["properties"]["name"]["maxLength"] = 256  # The API server needs it to estimate the cost of the CEL rules.
_ARGUMENTS: dict[str, Any] = {"type": "array", "maxItems": 256, "items": {"type": "string", "maxLength": 65536}}
_CONTAINER: dict[str, Any] = {
    "type": "object",
    "properties": {
        "name": {"type": "string", "maxLength": 63},
        "image": {"type": "string", "maxLength": 1024},
        "env": {"type": "array", "maxItems": 128, "items": _ENV_ITEM, **keyed_by("name")},
        "resources": RESOURCES_SCHEMA,
        "command": _ARGUMENTS,
        "args": _ARGUMENTS,
        "volumeMounts": _build_keyed_list("mountPath"),
    },
    "required": ["name"],
    "x-kubernetes-preserve-unknown-fields": True,
}
_POD_SPEC: dict[str, Any] = {
    "type": "object",
    "properties": {
        "hostPID": {"type": "boolean"},
        "shareProcessNamespace": {"type": "boolean"},
        "restartPolicy": {"type": "string", "maxLength": 16},
        "terminationGracePeriodSeconds": {"type": "integer"},
        "containers": {"type": "array", "maxItems": 16, "items": _CONTAINER, **keyed_by("name")},
        "volumes": _build_keyed_list("name"),
    },
    "x-kubernetes-preserve-unknown-fields": True,
}
_RESERVED_NAMES = ", ".join(f"'{name}'" for name in RESERVED_ENV)
POD_TEMPLATE_SCHEMA: dict[str, Any] = {
    "type": "object",
    "description": "Customizes the training pods. The metadata and pod spec are merged into the pods"
    " that the operator builds."
    " Training runs in the container `trainer`. Environment variables set here override the defaults, except for"
    " reserved names. terminationGracePeriodSeconds defaults to 300 s plus 20 s per GB of a pod's checkpoint. Set it if"
    " a step takes longer than 30 s: ranks then get half of it to finish the step and save a final checkpoint. The"
    " memory tier is added to the memory request and limit;"
    " if you set neither, the pod requests the size of the memory tier.",
    "properties": {
        "metadata": {"type": "object", "properties": {"labels": _MAP, "annotations": _MAP}},
        "spec": _POD_SPEC,
    },
    "x-kubernetes-validations": [
        cel(
            "!has(self.spec) || !has(self.spec.hostPID) || !self.spec.hostPID",
            "podTemplate.spec.hostPID must not be true: the agent must be PID 1 of its pod; remove it",
        ),
        cel(
            "!has(self.spec) || !has(self.spec.shareProcessNamespace) || !self.spec.shareProcessNamespace",
            "podTemplate.spec.shareProcessNamespace must not be true: the agent must be PID 1; remove it",
        ),
        cel(
            "!has(self.spec) || !has(self.spec.restartPolicy)",
            "podTemplate.spec.restartPolicy is set by the operator; remove it",
        ),
        cel(
            "!has(self.spec) || !has(self.spec.containers) || self.spec.containers.all(c, !has(c.env) ||"
            f" c.env.all(e, !(e.name in [{_RESERVED_NAMES}])))",
            "podTemplate.spec.containers[].env must not set a variable that the operator reserves"
            f" ({', '.join(RESERVED_ENV)}); remove it",
        ),
        cel(
            f"!has(self.spec) || !has(self.spec.containers) || self.spec.containers.all(c, c.name != '{CONTAINER}' ||"
            " (!has(c.command) && !has(c.args)))",
            f"podTemplate.spec.containers[] sets command or args for {CONTAINER}, which would replace the agent; use"
            " spec.command and spec.args instead",
        ),
        cel(
            f"!has(self.spec) || !has(self.spec.containers) || self.spec.containers.all(c, c.name == '{CONTAINER}' ||"
            " has(c.image))",
            f"podTemplate.spec.containers[] has a container that is not {CONTAINER} and has no image;"
            f" name it {CONTAINER} to customize the training container, or set its image",
        ),
    ],
}
"""The podTemplate schema. It declares the fields that the CEL rules or the operator depend on, because CEL cannot read
fields under x-kubernetes-preserve-unknown-fields. It also declares the lists that merge by key."""
ENV_SCHEMA: dict[str, Any] = {
    "maxItems": 128,
    "items": _ENV_ITEM,
    **keyed_by("name"),
    "x-kubernetes-validations": [
        cel(
            f"self.all(e, !(e.name in [{_RESERVED_NAMES}]))",
            f"env must not set a variable that the operator reserves ({', '.join(RESERVED_ENV)}); remove it",
        )
    ],
}


def build_effective_template(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `podTemplate` of a spec in JSON form, with its `env` and `resources` added to the trainer container.

    The result has no nulls and shares nothing with `spec`. It is meaningful only if `find_pod_errors` accepts the spec.
    """
    template: dict[str, Any] = without_nulls(spec.get("podTemplate") or {})
    env = without_nulls(list(spec.get("env") or ()))
    resources = without_nulls(spec.get("resources") or {})
    if not env and not resources:
        return template
    containers = template.setdefault("spec", {}).setdefault("containers", [])
    trainer = next((container for container in containers if container["name"] == CONTAINER), None)
    if trainer is None:
        trainer = {"name": CONTAINER}
        containers.insert(0, trainer)
    if env:
        trainer["env"] = [*trainer.get("env", ()), *env]
    if claims := resources.pop("claims", None):
        trainer.setdefault("resources", {}).setdefault("claims", []).extend(claims)
    for kind, amounts in resources.items():
        trainer.setdefault("resources", {}).setdefault(kind, {}).update(amounts)
    return template
