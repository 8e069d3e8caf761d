"""The fields of a PyTorchJob that the conversion understands.

All other fields are kept so that they can be reported.
"""

from collections.abc import Iterator
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic.alias_generators import to_camel

from ciuic_api.schema import describe_invalid_field, without_nulls
from deepseekjob.errors import ClientError

Json = dict[str, Any]


class Section(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="allow")

    def list_other_fields(self, path: str) -> Iterator[str]:
        """Yield the paths of the fields that the model does not declare."""
        return (f"{path}.{name}" for name in self.model_extra or ())


class Metadata(Section):
    name: str = ""
    generate_name: str = ""
    namespace: str | None = None
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class Template(Section):
    metadata: Metadata = Metadata()
    spec: Json


class ReplicaSpec(Section):
    replicas: Annotated[int, Field(ge=0)] = 1
    restart_policy: str = "OnFailure"
    template: Template


class ElasticPolicy(Section):
    n_proc_per_node: int | None = None
    max_restarts: int | None = None


class SchedulingPolicy(Section):
    queue: str | None = None
    priority_class: str | None = None


class RunPolicy(Section):
    scheduling_policy: SchedulingPolicy = SchedulingPolicy()
    suspend: bool | None = None
    active_deadline_seconds: int | None = None
    ttl_seconds_after_finished: int | None = None
    clean_pod_policy: Literal["None", "Running", "All"] | None = None
    backoff_limit: int | None = None


class Spec(Section):
    pytorch_replica_specs: dict[str, ReplicaSpec]
    nproc_per_node: int | str = "auto"
    elastic_policy: ElasticPolicy = ElasticPolicy()
    run_policy: RunPolicy = RunPolicy()


class PyTorchJob(Section):
    metadata: Metadata
    spec: Spec


def parse_pytorch_job(document: Json) -> PyTorchJob:
    """Parse a PyTorchJob manifest. Raises ClientError with the path of the first invalid field."""
    try:
        return PyTorchJob.model_validate(without_nulls(document))
    except ValidationError as error:
        raise ClientError(
            f"the PyTorchJob is invalid: {describe_invalid_field(error.errors()[0])}; correct it"
        ) from error
