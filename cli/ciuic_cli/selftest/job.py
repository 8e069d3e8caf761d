"""Builds the job that the self-test runs."""

from copy import deepcopy
from typing import Any

from ciuic_api import API_VERSION, KIND
from ciuic_api.names import ANNOTATION_AVOID, ANNOTATION_CHECKPOINT_PATH, CONTAINER, LABEL_JOB
from ciuic_api.schema import without_nulls
from deepseekjob.errors import ClientError

Json = dict[str, Any]
HANG_TIMEOUT_SECONDS = 30
INHERITED_FIELDS = (
    "className",
    "ranksPerNode",
    "accelerator",
    "customAccelerator",
    "image",
    "network",
    "memory",
    "env",
    "resources",
    "podTemplate",
)
INHERITED_STORE_FIELDS = ("path", "secretName", "s3")
"""`checkpoint.run` is not inherited, so the self-test never touches the checkpoints of a real run."""


def build_job(name: str, template: Json, overrides: Json, deadline_seconds: int) -> Json:
    """Return a job that trains the Tiny model with the hardware, network and storage settings of the job `template`.

    `overrides` holds spec fields that take precedence unless they are None. Raises ClientError without a checkpoint
    path.
    """
    template = without_nulls(deepcopy(template))
    source = template.get("spec", {})
    annotations = template.get("metadata", {}).get("annotations", {})
    spec = _select(source, INHERITED_FIELDS)
    pod = spec.setdefault("podTemplate", {}).setdefault("spec", {})
    if "command" in source or overrides.get("image"):  # The image of a custom script lacks the built-in trainer.
        spec.pop("image", None)
        for container in pod.get("containers", ()):
            if container.get("name") == CONTAINER:
                container.pop("image", None)
    _spread_over_nodes(pod, name)
    store = _select(source.get("checkpoint", {}), INHERITED_STORE_FIELDS)
    if ANNOTATION_CHECKPOINT_PATH in annotations:
        store.setdefault("path", annotations[ANNOTATION_CHECKPOINT_PATH])
    spec |= without_nulls(overrides)
    given = spec.get("checkpoint", {})
    store |= given | {"s3": store.get("s3", {}) | given.get("s3", {})}
    if "path" not in store:
        raise ClientError(
            "the self-test needs a checkpoint store; pass a job file that has one with --from, or pass"
            " --checkpoint-path s3://BUCKET/PREFIX --secret NAME, or --checkpoint-path pvc://CLAIM/PREFIX"
        )
    spec["checkpoint"] = store
    spec["preflight"] = {"benchmark": True, "maxReplacements": 0}
    # These release the GPUs even if the command is killed before it can delete the job.
    spec["runPolicy"] = {
        "startupDeadlineSeconds": deadline_seconds,
        "activeDeadlineSeconds": deadline_seconds,
        "ttlSecondsAfterFinished": 86400,
    }
    return build_test_job({"name": name, "annotations": _select(annotations, (ANNOTATION_AVOID,))}, spec)


def build_test_job(metadata: Json, spec: Json) -> Json:
    """Return a job that trains, by default the Tiny model, until it is stopped, on the hardware that `spec`
    describes."""
    spec |= {
        "training": {
            "steps": 10**6,
            "eval": {"everySteps": 0},
            "learningRate": {"peak": 0.002},
        },
        "alerts": [],  # Its failures are deliberate.
        "watchdog": {
            "timeouts": dict.fromkeys(("stepSeconds", "dataSeconds", "checkpointSeconds"), HANG_TIMEOUT_SECONDS),
        },
    }
    return {"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": spec}


def _spread_over_nodes(pod: Json, name: str) -> None:
    """Prefer a separate node for each pod of the job `name`, so that the test uses the network."""
    same_node = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {LABEL_JOB: name}}}
    anti_affinity = pod.setdefault("affinity", {}).setdefault("podAntiAffinity", {})
    preferences = anti_affinity.setdefault("preferredDuringSchedulingIgnoredDuringExecution", [])
    preferences.append({"weight": 100, "podAffinityTerm": same_node})


def _select(fields: Json, names: tuple[str, ...]) -> Json:
    return {name: fields[name] for name in names if name in fields}
