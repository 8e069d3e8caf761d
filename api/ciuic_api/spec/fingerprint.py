"""Derives a run's fingerprint from a spec. `ciuic_api.wire.fingerprint` defines the format and the comparison.

Only the built-in trainer has one, because a script's settings can be in any file. The fingerprint is written to the
store and quoted in the status, so text that may be a secret, such as the value of a variable, becomes a short hash such
as `#1a2b3c4d`.

The size of the job and the length of training are left out, because changing them continues the same experiment.
"""

import enum
import json
from collections.abc import Iterable, Iterator
from typing import Any

from pydantic import BaseModel

from ciuic_api.training.defaults import FORMER_DEFAULTS
from ciuic_api.wire.fingerprint import Fingerprint

from .job import JobSpec
from .masking import hash_text
from .mutability import SOURCES_FIELD
from .pod.validation import find_trainer_container

MAX_FIELD_CHARACTERS = 6000
"""The rest of a longer field becomes one hash, because the agent's configuration must fit in an environment
variable."""
OMITTED_TRAINING_FIELDS = frozenset(
    {
        "activationCheckpointing",
        "steps",
        "epochs",
        "rankWeights",
        "eval",
        "snapshots",
        "checkpointEverySteps",
        "checkpointEveryEpochs",
        "export",
        "profile",
        "trackers",
    }
)
"""These fields set the length of training, depend on the number of nodes, or do not affect the weights."""


def build_fingerprint(spec: JobSpec, image: str | None) -> Fingerprint:
    """Return the fingerprint of a valid spec, which is empty for a script.

    `image` is None unless the user has chosen it.
    """
    if spec.training is None:
        return {}
    variables = find_trainer_container(spec.effective_template).get("env") or ()
    literals = {entry["name"]: entry.get("value") or "" for entry in variables if not entry.get("valueFrom")}
    datasets = sorted(f"{entry.source}:{entry.path}" for entry in spec.datasets or ())
    fields: dict[str, Iterable[str]] = {
        "env": [f"{name}={hash_text(value)}" for name, value in sorted(literals.items())],
        "datasets": [hash_text(entry) for entry in datasets],
        "image": [image] if image else [],
    }
    fields |= _list_settings("training", spec.training)
    if sources := spec.training.data.sources:
        fields[f"{SOURCES_FIELD}[].weight"] = [str(source.weight) for source in sources if source.weight is not None]
    return {name: _limit_size(items) for name, items in fields.items()}


def build_former_fingerprint(spec: JobSpec) -> Fingerprint:
    """Return the fields that an earlier version wrote differently for the same spec.

    A weight of 1 was left out of the sources while it was the default of the CRD.
    """
    if spec.training is None or spec.training.data.sources is None:
        return {}
    sources = [
        source.model_copy(update={"weight": None}) if source.weight == 1 else source
        for source in spec.training.data.sources
    ]
    return {name: tuple(items) for name, items in _list_settings(SOURCES_FIELD, sources)}


def _list_settings(field: str, value: Any) -> Iterator[tuple[str, list[str]]]:
    """Yield a field for each setting of the built-in trainer."""
    if value is None:  # The checkpoints keep the default, so the fingerprint must not depend on it.
        former = FORMER_DEFAULTS.get(field.removeprefix("training."))
        yield field, [] if former is None else [str(former)]
    elif isinstance(value, BaseModel):
        yield field, ["set"]
        for name, info in type(value).model_fields.items():
            if field != "training" or (info.alias or name) not in OMITTED_TRAINING_FIELDS:
                yield from _list_settings(f"{field}.{info.alias or name}", getattr(value, name))
    elif isinstance(value, enum.Enum | bool | int | float):
        yield field, [str(value)]
    else:
        text = json.dumps(value, sort_keys=True, default=lambda item: item.model_dump(exclude_defaults=True))
        yield field, [hash_text(text)]


def _limit_size(items: Iterable[str]) -> tuple[str, ...]:
    items = tuple(items)
    size = 0
    for index, item in enumerate(items):
        size += len(item) + len('"",')
        if size > MAX_FIELD_CHARACTERS:
            return (*items[:index], hash_text("\n".join(items[index:])))
    return items
