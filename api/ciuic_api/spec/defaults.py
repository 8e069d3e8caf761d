"""The model of `DeepSeekJobDefaults`, and the function that writes a namespace's defaults into a job's spec.

As with a LimitRange, defaults are applied once, when a job is created: by the CLI, or else by the operator before it first
writes the job's status. The spec is then complete, so no other code needs to know about defaults, and a later change of them
cannot move the checkpoints of a job or replace its pods.

The job's annotation `ciuic.io/defaults` records the defaults of that moment. A job that has it gets no others, and
`submit` applies the recorded ones again when it updates the job.
"""

import copy
import json
from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import ConfigDict, Field

from ciuic_api import GROUP, VERSION
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH, ANNOTATION_DEFAULTS, Resource
from ciuic_api.schema import Name, Schema, cel, rules

from .checkpoint import CHECKPOINT_URI_PATTERN, PVC_SCHEME, S3
from .pod.validation import find_trainer_container
from .project import PackageIndex

Json = dict[str, Any]
DEFAULTS_KIND = "DeepSeekJobDefaults"
DEFAULTS = Resource(GROUP, VERSION, "deepseekjobdefaults")
DEFAULTS_NAME = "default"


class DefaultStore(Schema):
    """The store of each job that names none. Its Secret and S3 settings are never used for another store."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                f"self.path.matches('^{CHECKPOINT_URI_PATTERN}$')",
                "checkpoint.path must name a bucket or a volume; for example, use s3://my-bucket/runs or pvc://my-claim/runs",
            ),
            cel(
                f"!self.path.startsWith('{PVC_SCHEME}') || !has(self.secretName) && !has(self.s3)",
                "checkpoint.secretName and checkpoint.s3 have no effect with a volume; remove them",
            ),
        )
    )

    path: Annotated[str, Field(max_length=1024)]
    """The default for `checkpoint.path`. Each run has its own directory below it."""
    secret_name: Name | None = None
    """The default for `checkpoint.secretName`."""
    s3: S3 | None = None


class DefaultsSpec(Schema):
    """Settings that are written into each new DeepSeekJob of the namespace that lacks them."""

    checkpoint: DefaultStore | None = None
    image: Annotated[str | None, Field(min_length=1, max_length=1024)] = None
    """The image of a job that has a `command`. The built-in trainer keeps the trainer image."""
    package_index: PackageIndex | None = None


def apply_defaults(spec: Json, defaults: Json, metadata: Mapping[str, Any] | None = None) -> Json:
    """Return a copy of a job's spec in which missing settings are taken from the spec of a DeepSeekJobDefaults.

    `metadata` is the job's metadata, where a label or an annotation can name the store. Both specs must match their schemas.
    """
    spec, defaults, metadata = copy.deepcopy(spec), copy.deepcopy(defaults), metadata or {}
    checkpoint = spec.get("checkpoint") or {}
    has_store = checkpoint.get("path") or has_store_in_metadata(metadata)
    if (store := defaults.get("checkpoint")) and not has_store:
        own = {name: value for name, value in checkpoint.items() if value is not None}
        spec["checkpoint"] = store | own
        if "s3" in store:
            spec["checkpoint"]["s3"] = store["s3"] | own.get("s3", {})
    if spec.get("command"):
        has_image = spec.get("image") or find_trainer_container(spec.get("podTemplate") or {}).get("image")
        if "image" in defaults and not has_image:
            spec["image"] = defaults["image"]
        if "packageIndex" in defaults and not spec.get("packageIndex"):
            spec["packageIndex"] = defaults["packageIndex"]
    return spec


def has_store_in_metadata(metadata: Mapping[str, Any]) -> bool:
    return any(ANNOTATION_CHECKPOINT_PATH in (metadata.get(section) or {}) for section in ("labels", "annotations"))


def add_defaults(job: Json, defaults: Json) -> Json:
    """Return a job with the defaults applied and recorded. A job that already has such a record is returned unchanged."""
    metadata = job["metadata"]
    annotations = metadata.get("annotations") or {}
    if not defaults or ANNOTATION_DEFAULTS in annotations:
        return job
    record = {ANNOTATION_DEFAULTS: json.dumps(defaults, sort_keys=True, separators=(",", ":"))}
    spec = apply_defaults(job["spec"], defaults, metadata)
    return job | {"metadata": metadata | {"annotations": annotations | record}, "spec": spec}


def read_recorded_defaults(job: Json) -> Json:
    """Return the defaults that a job was created with. They are empty if its annotation is missing or invalid."""
    text = (job["metadata"].get("annotations") or {}).get(ANNOTATION_DEFAULTS, "{}")
    try:
        return DefaultsSpec.model_validate_json(text, extra="ignore").to_json()
    except ValueError:
        return {}
