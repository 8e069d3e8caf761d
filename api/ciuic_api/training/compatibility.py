"""The compatibility key: the settings that must be equal for a job to resume from a checkpoint, as one line of JSON.

The key is a storage format. Its names follow Hugging Face's config.json, like the attributes of `Architecture`. Write a
new setting into the key only if it differs from its default, so that existing checkpoints stay valid. The data is not
part of the key: the trainer compares it by digest.
"""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from .defaults import FORMER_DEFAULTS, OVERLONG_RECORDS, QUANTIZE, Defaults

if TYPE_CHECKING:  # The agent must not import pydantic.
    from .model import Architecture, Model
    from .spec import Training

KEY_VERSION = 1
FIXED_DEFAULTS = (OVERLONG_RECORDS, QUANTIZE)
"""The fields in `FORMER_DEFAULTS` that the samples or the model depend on, so a run cannot change them."""
_MAX_DIFFERENCES = 3
_MAX_VALUE_CHARACTERS = 60
_MAX_PATH_CHARACTERS = 200
_UNSET = object()


def build_compatibility_key(training: "Training") -> str:
    """Return the compatibility key of a job. It does not depend on the world size."""
    key: dict[str, Any] = {
        "version": KEY_VERSION,
        "model": _encode_model(training.model),
        "sequence_length": training.sequence_length,  # The checkpoint has the value of a default or of Auto.
        "seed": training.seed,
    }
    overlong = training.data.overlong_records  # It changes the samples, but not the digest of the data.
    if overlong not in (None, FORMER_DEFAULTS[OVERLONG_RECORDS]):
        key["overlong_records"] = str(overlong)
    if (lora := training.lora) is not None:
        key["lora"] = {"r": lora.get_rank(), "lora_alpha": lora.get_alpha(), "target_modules": lora.target_modules}
        if lora.quantize:
            key["lora"]["quantize"] = True
    if training.freeze is not None:
        key["freeze"] = training.freeze
    return json.dumps(key, sort_keys=True, separators=(",", ":"))


def drop_former_defaults(training: "Training", stored: Defaults) -> tuple["Training", list[str]]:
    """Unset the fields whose former default contradicts a checkpoint's `stored` defaults. Also return their paths.

    After a rollback, the older CRD adds such a value to a running job, and the user cannot remove it. The key does not
    tell it from an unset field, so the checkpoint decides.
    """
    dropped = []
    for path in FIXED_DEFAULTS:
        block_name, name = map(_to_attribute, path.split("."))
        block = getattr(training, block_name)
        if block is not None and getattr(block, name) == FORMER_DEFAULTS[path] != stored[path]:
            training = training.model_copy(update={block_name: block.model_copy(update={name: None})})
            dropped.append(path)
    return training, dropped


def _to_attribute(field: str) -> str:
    return re.sub("(?=[A-Z])", "_", field).lower()


def describe_key_difference(stored_key: str, job_key: str) -> str:
    """Describe the first settings in which two keys differ. Return an empty string if they are compatible."""
    if stored_key == job_key:
        return ""
    try:
        stored, current = (dict(_flatten(parse_key(key))) for key in (stored_key, job_key))
    except ValueError as error:
        return str(error)
    messages = []
    for name in sorted({*stored, *current}):
        old = stored.get(name, _UNSET)
        new = current.get(name, _UNSET)
        is_moved_model = name == "model.pretrained" and _omit_location(old) == _omit_location(new)
        if old != new and not is_moved_model:
            messages.append(f"{name} is {_format_value(old)} in the checkpoint and {_format_value(new)} in this job")
    if len(messages) > _MAX_DIFFERENCES:
        messages[_MAX_DIFFERENCES:] = [f"and {len(messages) - _MAX_DIFFERENCES} more"]
    return "; ".join(messages)


def _omit_location(model: object) -> object:
    """Reduce a model's path to its last name. The trainer compares the config.json and frozen weights of a copy."""
    if isinstance(model, str) and model.startswith(("/", "s3://")):
        return "/" + model.rstrip("/").rpartition("/")[2]
    return model


def encode_sizes(architecture: "Architecture") -> dict[str, Any]:
    """Return the sizes of a DeepSeek model under their config.json names."""
    sizes = asdict(architecture)
    del sizes["scoring_func"]  # transformers derives it from the model type.
    return sizes | {"q_lora_rank": architecture.q_lora_rank or None}


def _encode_model(model: "Model") -> dict[str, Any]:
    encoded: dict[str, Any] = {}
    if model.get_preset():
        architecture = model.architecture()
        encoded = encode_sizes(architecture) | {"scoring_func": architecture.scoring_func.value}
    elif model.config is not None:
        encoded = {"config": model.config.model_dump(mode="json", exclude_unset=True)}
    if model.revision is not None:
        encoded["revision"] = model.revision
    if model.pretrained is not None:
        encoded["pretrained"] = model.pretrained
    return encoded


def parse_key(key: str) -> dict[str, Any]:
    """Parse a compatibility key. Raises ValueError if it is malformed or has an unsupported version."""
    try:
        parsed: dict[str, Any] = json.loads(key)
        version = parsed["version"]
    except (ValueError, KeyError, TypeError, RecursionError):
        raise ValueError(f"the compatibility key {_format_value(key)} is malformed") from None
    if version != KEY_VERSION:
        raise ValueError(
            f"the compatibility key has version {_format_value(version)}, but this release supports version"
            f" {KEY_VERSION}"
        )
    return parsed


def _flatten(key: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    pending = list(key.items())
    while pending:
        path, value = pending.pop()
        # Every child repeats the path, so a hostile key with a long name could otherwise expand to gigabytes.
        if isinstance(value, Mapping) and len(path) <= _MAX_PATH_CHARACTERS:
            pending += [(f"{path}.{name}", child) for name, child in value.items()]
        else:
            yield path, value


def _format_value(value: object) -> str:
    return "not set" if value is _UNSET else json.dumps(value)[:_MAX_VALUE_CHARACTERS]
