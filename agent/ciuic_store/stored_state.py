"""Loads the JSON state of shards and manifests into typed records, and rejects any that does not match exactly."""

from typing import Any, TypeVar

import msgspec

Stored = TypeVar("Stored", bound=msgspec.Struct)


class RunMetadata(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Describes the run that wrote a shard. The built-in trainer stores it as `state["run"]`."""

    compatibility_key: str
    data_digest: str
    sequence_length: int
    """Tokens per sample, with `auto` resolved."""
    data_paths: tuple[str, ...]
    """An export looks for the tokenizer in these paths by default. They are never compared, so the data may move."""
    pretrained_revision: str | None = None
    """The commit of the pretrained model on the Hugging Face Hub, or otherwise the digest of its config.json."""
    overrides_tokenizer: bool = False
    """Whether an export needs the tokenizer and chat template of the data instead of the pretrained model's."""
    stop_token: int | None = None
    """The ID of the token with which the answers in the data end."""
    export_claim: tuple[str, str] | None = None
    """The job and its verified `training.export.path`. A restart with the same values does not check the path again."""


def convert_strictly(stored: object, struct_type: type[Stored]) -> Stored:
    """Convert stored JSON values to `struct_type` without falling back to field defaults.

    Raises msgspec.ValidationError if a field at any depth is missing, unknown or of the wrong type.
    """
    value = msgspec.convert(stored, struct_type)
    _require_same_fields(stored, msgspec.to_builtins(value), "$")
    return value


def _require_same_fields(stored: Any, expected: Any, path: str) -> None:
    if isinstance(expected, dict):
        problems = [f"missing field `{path}.{name}`" for name in expected if name not in stored]
        problems += [f"unknown field `{path}.{name}`" for name in stored if name not in expected]
        if problems:
            raise msgspec.ValidationError(", ".join(problems))
        for name, value in expected.items():
            _require_same_fields(stored[name], value, f"{path}.{name}")
    elif isinstance(expected, list | tuple):
        for index, item in enumerate(expected):
            if isinstance(item, dict):
                _require_same_fields(stored[index], item, f"{path}[{index}]")
