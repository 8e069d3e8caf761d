"""Hashes the editable fields of a spec, so that the operator can tell which of them a user has changed."""

import hashlib
import json
from typing import Any

from ciuic_api.schema import parse_quantity
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.mutability import REPLACES_PODS, RUN_FIELDS, SOURCES_FIELD
from ciuic_api.status.job import Revision

from .world import Job

LIMIT_FIELDS = (
    "watchdog",
    "runPolicy.activeDeadlineSeconds",
    "runPolicy.startupDeadlineSeconds",
)
"""Changing one of these fields needs no new pods, but can correct a job that has failed before it trained."""
PROGRAM_FIELDS = ("image", "command", "args", "code", "datasets", "env", "podTemplate")
"""The fields that begin with one of these names can change what a script trains."""
OPTIONAL_COLLECTIONS = frozenset(
    (
        "metadata",
        "labels",
        "annotations",
        "spec",
        "containers",
        "initContainers",
        "imagePullSecrets",
        "volumes",
        "affinity",
        "nodeSelector",
        "tolerations",
        "topologySpreadConstraints",
        "securityContext",
        "env",
        "envFrom",
        "ports",
        "volumeMounts",
        "resources",
        "requests",
        "limits",
    )
)
"""These pod fields mean the same whether they are empty or missing. Others, such as a label selector, do not."""


def normalize_template(value: Any, key: str = "") -> Any:
    """Remove the differences between pod templates that come only from the tool that wrote them.

    These are nulls, empty collections and different notations of a quantity. The template does not have to be valid.
    """
    if isinstance(value, list):
        return [normalize_template(item) for item in value]
    if not isinstance(value, dict):
        return value
    items = {name: normalize_template(item, name) for name, item in value.items() if item is not None}
    if key in ("requests", "limits"):
        return {name: _normalize_quantity(str(amount)) for name, amount in items.items()}
    return {name: item for name, item in items.items() if name not in OPTIONAL_COLLECTIONS or item not in ({}, [])}


def _normalize_quantity(text: str) -> str:
    try:
        return str(parse_quantity(text).normalize())
    except (ValueError, ArithmeticError):
        return text


def compute_revision(spec: JobSpec, generation: int) -> Revision:
    """Hash each editable field that differs from its default. `spec` must be as the user wrote it."""
    values = spec.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    values |= {"podTemplate": normalize_template(spec.pod_template) or None, "args": spec.args or None}
    values |= {
        "env": normalize_template(values.get("env")) or None,
        "resources": normalize_template(spec.resources) or None,
    }
    hashes = []
    for field in (*REPLACES_PODS, *RUN_FIELDS, *LIMIT_FIELDS):
        value: Any = values
        for name in field.split("."):
            value = (value or {}).get(name)
        if value is not None:
            if field == SOURCES_FIELD:
                value = [source | {"weight": None} for source in value]
            hashes.append(f"{field}={hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:12]}")
    return Revision(generation=generation, hashes=tuple(hashes))


def list_outdated_fields(job: Job) -> list[str]:
    """Return the fields whose current values are not those that the job's pods were built from."""
    changed = list_changed_fields(job.status.revision, job.revision)
    return [field for field in changed if field in REPLACES_PODS or field in RUN_FIELDS]


def has_program_edit(job: Job) -> bool:
    """Return whether an edit that is not applied yet can change what a script trains."""
    return any(field.startswith(PROGRAM_FIELDS) for field in list_outdated_fields(job))


def has_early_edit(job: Job) -> bool:
    """Return whether a field that checkpoints depend on was edited before the first one was recorded, and is not
    applied yet.

    An unusable spec has no revision, so it may contain such an edit.
    """
    status = job.status
    if (status.last_checkpoint or status.last_committed) and not status.has_early_edit:
        return False
    if job.revision is None:
        return status.revision is not None
    return any(field in RUN_FIELDS for field in list_outdated_fields(job))


def list_changed_fields(recorded: Revision | None, current: Revision | None) -> list[str]:
    """Return the fields that a user has edited since `recorded`, in alphabetical order.

    Both must be hashed by the same version, because the hashes depend on its defaults.
    """
    if recorded is None or current is None:
        return []
    return sorted({entry.partition("=")[0] for entry in {*recorded.hashes} ^ {*current.hashes}})
