"""Checks of a job spec that the CRD schema cannot express. The operator and the CLI apply the same checks."""

import difflib
import functools
from collections.abc import Iterator, Mapping
from itertools import chain, islice
from typing import Any

from ciuic_api import GROUP
from ciuic_api.decoding import find_encoding_error
from ciuic_api.launchers import MPI_CAUSE, MPI_LAUNCHERS, MPI_REMEDY, find_launcher
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH, LABEL_WATCHDOG
from ciuic_api.schedulers import ANNOTATION_PREFIXES, LABEL_DOMAINS
from ciuic_api.schema import without_nulls
from ciuic_api.spec.pod.rdma import find_rdma_errors
from ciuic_api.spec.pod.shared_memory import has_shm_volume
from ciuic_api.spec.pod.validation import (
    find_shorthand_errors,
    find_template_errors,
    find_trainer_container,
    find_workspace_errors,
)
from ciuic_api.training.deepspeed_conflicts import find_deepspeed_error
from ciuic_api.training.spec import DATA_REQUIRED, LENGTH_REQUIRED, Training
from ciuic_api.wire.agent_config import STORE_VOLUME_PATH

from .checkpoint import PVC_SCHEME
from .datasets import find_dataset_errors
from .elastic import find_partition_error
from .job import Accelerator, JobSpec
from .log_rules import find_rule_errors
from .resume_args import find_resume_args_error
from .size_limits import SIZE_REMEDY, count_text_bytes

MAX_TOTAL_POD_BYTES = 128 * 1024**2
"""The limit for the size of a spec times its number of nodes."""
MAX_METADATA_BYTES = 32 * 1024
MAX_METADATA_ENTRIES = 256
"""The limits for a job's labels together with the annotations that the operator reads. Both are copied to pods or
groups."""
MAX_REPORTED_ERRORS = 4


@functools.lru_cache(maxsize=1024)
def describe_unknown_label(key: str) -> str | None:
    """Return a warning if a job's label seems to be meant for the operator, which does not read it."""
    known = (LABEL_WATCHDOG, ANNOTATION_CHECKPOINT_PATH)
    if key in known:
        return None
    if similar := difflib.get_close_matches(key.lower(), known, n=1, cutoff=0.85):
        return f"The label {key} has no effect. Replace it with {similar[0]}."
    if key.startswith(f"{GROUP}/"):
        return f"The label {key} has no effect. The operator reads only {' and '.join(known)}."
    return None


def limit_metadata(metadata: Mapping[str, Any]) -> tuple[dict[str, str], dict[str, str], str | None]:
    """Return a job's labels, the annotations that the operator reads, and an error message if they exceed their limits.

    The result is always within the limits, so that a job that has started can still replace its pods. Entries that
    configure the operator or a scheduler are the last to be left out.
    """
    prefixes = (f"{GROUP}/", *ANNOTATION_PREFIXES)
    labels = dict(metadata.get("labels") or {})
    annotations = {key: text for key, text in (metadata.get("annotations") or {}).items() if key.startswith(prefixes)}
    count = len(labels) + len(annotations)
    size = sum(count_text_bytes("".join((*part, *map(str, part.values())))) for part in (labels, annotations))
    if count <= MAX_METADATA_ENTRIES and size <= MAX_METADATA_BYTES:
        return labels, annotations, None

    kept_labels: dict[str, str] = {}
    kept_annotations: dict[str, str] = {}
    domains = tuple(f"{domain}/" for domain in (GROUP, *LABEL_DOMAINS))
    candidates = chain(
        ((kept_labels, key, text) for key, text in labels.items() if key.startswith(domains)),
        ((kept_annotations, key, text) for key, text in annotations.items()),
        ((kept_labels, key, text) for key, text in labels.items() if not key.startswith(domains)),
    )
    free_bytes = MAX_METADATA_BYTES
    for kept, key, text in islice(candidates, MAX_METADATA_ENTRIES):
        if (entry_bytes := count_text_bytes(f"{key}{text}")) <= free_bytes:
            kept[key] = text
            free_bytes -= entry_bytes
    error = (
        f"metadata.labels and the annotations for the operator have {count} entries and {size // 1024} KiB, but a job"
        f" can have at most {MAX_METADATA_ENTRIES} entries and {MAX_METADATA_BYTES // 1024} KiB;"
        " remove some, because they are copied to every pod"
    )
    return kept_labels, kept_annotations, error


def find_pod_errors(spec: JobSpec) -> list[str]:
    """Return the first few errors that prevent creating pods from a spec that has passed `find_size_error`."""
    template = spec.pod_template or {}
    if errors := list(islice(find_template_errors(template), MAX_REPORTED_ERRORS)):
        return errors
    shorthand_errors = find_shorthand_errors(list(spec.env or ()), spec.resources or {}, template)
    if errors := list(islice(shorthand_errors, MAX_REPORTED_ERRORS)):
        return errors
    template = spec.effective_template
    if spec.code is not None:
        errors += find_workspace_errors(template)
    errors += find_dataset_errors(spec.datasets or (), template, has_code=spec.code is not None)
    template_image = find_trainer_container(template).get("image")
    if spec.image and template_image not in (None, spec.image):
        errors.append(
            f"spec.image is {spec.image}, but spec.podTemplate sets the trainer's image to {template_image};"
            " remove one of them"
        )
    if spec.memory.shm is not None and has_shm_volume(template):
        errors.append(
            f"spec.memory.shm is {spec.memory.shm}, but the podTemplate of the job or its class has its own volume for"
            " /dev/shm; remove one of them"
        )
    lacks_vendor = spec.accelerator is Accelerator.CUSTOM and spec.custom_accelerator is None  # A CEL rule reports it.
    if not lacks_vendor:
        errors += find_rdma_errors(spec.network.rdma, template, spec.vendor.backend)
    # Settings that can change at any time are not copied into pods, and must not block replacing a pod.
    spec_bytes = len(spec.model_dump_json(exclude_none=True, exclude={"watchdog", "alerts", "run_policy"}).encode())
    if spec_bytes * spec.nodes > MAX_TOTAL_POD_BYTES:
        errors.append(
            f"spec has {spec_bytes // 1024} KiB, and a job with {spec.nodes} nodes can have at most"
            f" {MAX_TOTAL_POD_BYTES // spec.nodes // 1024} KiB; {SIZE_REMEDY}"
        )
    return errors


def find_setting_errors(spec: JobSpec) -> list[str]:
    """Return the errors that prevent a job from starting, but that do not stop a job that has already started."""
    rules = spec.watchdog.log_rules if spec.watchdog else ()
    errors = [f"{error}; change it and apply the job again" for error in find_rule_errors(rules).values()]
    if error := find_resume_args_error(spec):
        errors.append(error)
    if spec.nodes > 1 and (launcher := find_launcher(spec.full_command)) in MPI_LAUNCHERS:
        errors.append(f"spec.command runs {launcher}, which {MPI_CAUSE}. {MPI_REMEDY.removesuffix('.')}")
    if spec.training is not None:
        errors += _find_training_errors(spec, spec.training)
    return errors


def _find_training_errors(spec: JobSpec, training: Training) -> Iterator[str]:
    if training.lacks_data():
        yield DATA_REQUIRED
    if not training.has_one_length():
        yield LENGTH_REQUIRED
    if training.data.encoding is not None and (error := find_encoding_error(training.data.encoding)):
        yield f"training.data.encoding {error}"
    if (size := training.expert_parallel) > 1:
        model = training.model
        if model.get_preset() and (experts := model.architecture().n_routed_experts) % size:
            yield f"training.expertParallel is {size}, which does not divide the {experts} routed experts; change it"
        elif not model.get_preset() and model.pretrained is None:
            yield f"training.expertParallel is {size}, which needs model.preset or model.pretrained; remove it"
    checkpoint = spec.checkpoint
    uploads = checkpoint is not None and checkpoint.path is not None
    if error := training.find_checkpoint_error(uploads=uploads):
        yield error
    elif training.exports_best() and training.data.held_out_every == 0 and training.eval.path is None:
        yield (
            "training.export.checkpoint is Best, but data.heldOutEvery 0 leaves no records for evaluation; set"
            " training.eval.path, or remove one of the two"
        )
    if training.export and training.export.path and not outlives_pod(spec, training.export.path):
        yield (
            f"training.export.path is {training.export.path}, which is not on a persistent volume, so the model would"
            " be lost with the pod; mount a volume there with podTemplate, use an S3 URI, or remove the path"
        )
    if spec.elastic and (error := find_partition_error(training, spec.ranks_per_node)):
        yield error
    if problems := find_deepspeed_error(training, spec.world_size):
        yield f"training.deepspeed: {problems}"


def find_missing_store_error(spec: JobSpec) -> str | None:
    """Return an error if a job needs a store and has none. Its class must have been applied."""
    checkpoint = spec.checkpoint
    if checkpoint is not None and checkpoint.path is not None:
        return None
    if spec.code is not None:
        need = "spec.code is read from the store"
    elif spec.datasets:
        need = "spec.datasets is read with the store's settings"
    elif spec.training is not None:
        need = "training needs it to survive a restart"
    else:
        return None
    return (
        f"spec.checkpoint.path is missing and {need}; for example, use s3://my-bucket/deepseek-ckpts, or ask an"
        " administrator for a DeepSeekJobClass with a store, and create the job again"
    )


def outlives_pod(spec: JobSpec, path: str) -> bool:
    """Return whether a path is in S3 or on a volume other than an emptyDir.

    An invalid pod template has its own error.
    """
    template = without_nulls(spec.pod_template or {})
    if path.startswith("s3://") or any(find_template_errors(template)):
        return True
    temporary = [volume.get("name") for volume in template.get("spec", {}).get("volumes", ()) if "emptyDir" in volume]
    mounts = find_trainer_container(template).get("volumeMounts", ())
    directories = [str(mount.get("mountPath")) for mount in mounts if mount.get("name") not in temporary]
    if spec.checkpoint is not None and (spec.checkpoint.path or "").startswith(PVC_SCHEME):
        directories.append(STORE_VOLUME_PATH)
    return any(f"{path}/".startswith(f"{directory.rstrip('/')}/") for directory in directories)
