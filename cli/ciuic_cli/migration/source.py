"""The common parts of the readers of all kinds. Their models keep unknown fields, so that these can be reported."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic.alias_generators import to_camel

from ciuic_api.schema import describe_invalid_field, without_nulls
from deepseekjob.errors import ClientError

Json = dict[str, Any]
Count = Annotated[int, Field(ge=0)]


class Section(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="allow")

    @classmethod
    def parse(cls, document: Json, subject: str) -> Self:
        """Parse a copy of a manifest. Raises ClientError with `subject` and the path of the first invalid field."""
        try:
            return cls.model_validate(without_nulls(document))
        except ValidationError as error:
            raise ClientError(
                f"{subject} is invalid: {describe_invalid_field(error.errors()[0])}; correct it"
            ) from error

    def list_other_fields(self, path: str) -> Iterator[str]:
        """Yield the paths of the fields that the model and the sections in it do not declare."""
        yield from (f"{path}.{name}" for name in self.model_extra or ())
        for name in type(self).model_fields:
            value = getattr(self, name)
            children: dict[str, Any] = {"": value}
            if isinstance(value, list):
                children = {f"[{index}]": item for index, item in enumerate(value)}
            elif isinstance(value, dict):
                children = {f".{key}": item for key, item in value.items()}
            for suffix, child in children.items():
                if isinstance(child, Section) and not isinstance(child, Metadata):
                    yield from child.list_other_fields(f"{path}.{to_camel(name)}{suffix}")


class Metadata(Section):
    name: str = ""
    generate_name: str = ""
    namespace: str | None = None
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class Template(Section):
    metadata: Metadata = Metadata()
    spec: Json


@dataclass(frozen=True)
class Role:
    """A group of pods with one template. The old controller numbers the pods of each group from 0."""

    name: str
    pods: int
    template: Template
    path: str
    """The template's place in the manifest."""


@dataclass(kw_only=True)
class Source:
    """A training job of any kind."""

    metadata: Metadata
    roles: list[Role]
    """The first role that has pods has rank 0."""
    is_one_training: bool = False
    """Whether the kind guarantees that all roles are ranks of one training, even if their programs differ."""
    has_unique_indexes: bool = True
    """Whether the pods within a role have different indexes."""
    container: str | None = None
    """The name of the training container among several, if the kind fixes it."""
    processes: int | str | None = None
    """The number of processes per pod. A text such as `auto` leaves it open."""
    cpu_processes: int = 1
    """The number of processes in a pod without devices, if nothing sets it."""
    world_size: int | None = None
    """The old controller's WORLD_SIZE, if it is not the number of pods."""
    run_policy: Json = field(default_factory=dict)
    """Fields of a DeepSeekJob's `runPolicy`. Those that are None are not set."""
    restarts: int | None = None
    scheduler_name: str | None = None
    queue: str | None = None
    priority_class: str | None = None
    omissions: list[str] = field(default_factory=list)
    """The paths of the fields that are not converted."""
