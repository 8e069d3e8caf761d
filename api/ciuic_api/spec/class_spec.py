"""The model of `DeepSeekJobClass`, in which an administrator describes the cluster. `job_class.py` applies it."""

from typing import Annotated, Any

from pydantic import Field

from ciuic_api.schema import Name, Schema, bounded, cel, with_rules

from .checkpoint import CHECKPOINT_URI_PATTERN, PVC_SCHEME, S3
from .job import CUSTOM_ACCELERATOR_RULE, Accelerator, CustomAccelerator
from .pod.settings import Memory, Network
from .pod.template import ENV_SCHEMA, POD_TEMPLATE_SCHEMA, RESOURCES_SCHEMA
from .project import PackageIndex
from .scheduling import Scheduling

FIELDS_WITHOUT_SERVER_DEFAULT = (
    "accelerator",
    "checkpoint.s3",
    "network.rdma",
    "scheduling.releaseAfterSeconds",
    "memory.transparentHugePages",
)
"""If the API server filled these in, nobody could tell whether a job has overridden its class."""

NamespacePatterns = Annotated[
    tuple[Annotated[str, Field(max_length=63, pattern=r"^[a-z0-9*-]+$")], ...], Field(max_length=1024)
]


class ClassStore(Schema):
    """The store of each job that names no other. Its Secret and S3 settings also apply to other paths in its
    bucket, but never to another bucket or endpoint."""

    model_config = with_rules(
        cel(
            f"self.path.matches('^{CHECKPOINT_URI_PATTERN}$')",
            "checkpoint.path must name a bucket or a volume;"
            " for example, use s3://my-bucket/runs or pvc://my-claim/runs",
        ),
        cel(
            f"!self.path.startsWith('{PVC_SCHEME}') || !has(self.secretName) && !has(self.s3)",
            "checkpoint.secretName and checkpoint.s3 have no effect with a volume; remove them",
        ),
    )

    path: Annotated[str, Field(max_length=1024)]
    """The default for `checkpoint.path`. Each run has its own directory below it."""
    secret_name: Name | None = None
    """The default for `checkpoint.secretName`. The Secret must exist in each namespace that uses the class."""
    s3: S3 | None = None


class ClassRunPolicy(Schema):
    """When finished jobs expire."""

    ttl_seconds_after_finished: Annotated[int, bounded(0, 10**8)]
    """A job is deleted this many seconds after it finishes. Its run stays in the store."""


class ClassSpec(Schema):
    """A class lists the namespaces that may use it, and defaults for their jobs. These mean the same as in a job."""

    model_config = with_rules(CUSTOM_ACCELERATOR_RULE)

    namespaces: NamespacePatterns = ()
    """The namespaces whose jobs may name this class, besides those in `defaultFor`. `*` matches any text, as in
    `team-*`."""
    default_for: NamespacePatterns = ()
    """The namespaces whose jobs get this class if they name none. An exact name takes precedence over a pattern."""
    labels: Annotated[dict[str, str] | None, Field(max_length=32)] = None
    """Labels that count as the job's own, such as kueue.x-k8s.io/queue-name or ciuic.io/watchdog."""
    accelerator: Accelerator | None = None
    custom_accelerator: CustomAccelerator | None = None
    image: Annotated[str | None, Field(min_length=1, max_length=1024)] = None
    """The image of a job that has a `command`. The built-in trainer keeps the trainer image."""
    package_index: PackageIndex | None = None
    checkpoint: ClassStore | None = None
    env: Annotated[tuple[dict[str, Any], ...] | None, Field(json_schema_extra=ENV_SCHEMA)] = None
    resources: Annotated[dict[str, Any] | None, Field(json_schema_extra=RESOURCES_SCHEMA)] = None
    network: Network | None = None
    memory: Memory | None = None
    scheduling: Scheduling | None = None
    run_policy: ClassRunPolicy | None = None
    pod_template: Annotated[dict[str, Any] | None, Field(json_schema_extra=POD_TEMPLATE_SCHEMA)] = None
