"""Recognizes the common record formats and converts them to text, prompt and completion pairs, or conversations."""

from typing import Any, NamedTuple

from .conversation import Conversation, InvalidRecordError, parse_conversation

MEDIA_FIELDS = ("image", "images", "videos", "audios")


class Text(NamedTuple):
    text: str


class Completion(NamedTuple):
    prompt: str
    completion: str


Example = Text | Completion | Conversation


def parse_example(record: object, text_field: str) -> Example:
    """Convert a decoded record. Raises InvalidRecordError."""
    if not isinstance(record, dict):
        raise InvalidRecordError(f"must be an object, not {type(record).__name__}")
    fields = {name: value for name, value in record.items() if value is not None}
    if media := [name for name in MEDIA_FIELDS if isinstance(fields.get(name), list) and fields[name]]:
        raise InvalidRecordError(f"has {media[0]!r}, but only text is supported; remove the record")
    # Chat datasets often have a `text` column too, which was rendered for another model.
    if text_field == "text" and (example := _parse_dialog(fields)) is not None:
        return example
    if text_field not in fields:
        raise InvalidRecordError(
            f"has no field {text_field!r}, only {', '.join(map(repr, fields)) or 'null values'}; use `messages`, or `prompt`"
            " and `completion`, or name the field with training.data.textField or --field"
        )
    if isinstance(fields[text_field], list):
        return parse_conversation(fields, fields[text_field])
    return Text(_get_string(fields, text_field))


def _parse_dialog(fields: dict[str, Any]) -> Example | None:
    for name in ("messages", "conversations"):
        if name in fields:
            return parse_conversation(fields, _get_list(fields, name))
    if "prompt" in fields and "completion" in fields:
        if isinstance(fields["prompt"], str):
            return Completion(_get_string(fields, "prompt"), _get_string(fields, "completion"))
        prompt = _get_list(fields, "prompt")
        return parse_conversation(fields, prompt + _get_list(fields, "completion"), first_trained=len(prompt))
    if "instruction" in fields and "output" in fields:  # This is the Alpaca format.
        question = "\n".join(filter(None, (_get_string(fields, name) for name in ("instruction", "input"))))
        turns = [*_get_list(fields, "history"), [question, _get_string(fields, "output")]]
        if not all(isinstance(turn, list) and len(turn) == 2 for turn in turns):
            raise InvalidRecordError("has an invalid 'history'; write it as a list of [question, answer] pairs")
        pairs = (pair for turn in turns for pair in zip(("user", "assistant"), turn, strict=True))
        return parse_conversation(fields, [{"role": role, "content": content} for role, content in pairs])
    return None


def _get_string(fields: dict[str, Any], name: str) -> str:
    value = fields.get(name, "")
    if not isinstance(value, str):
        raise InvalidRecordError(f"has {type(value).__name__} in {name!r}; it must be a string")
    return value


def _get_list(fields: dict[str, Any], name: str) -> list[Any]:
    value = fields.get(name, [])
    if not isinstance(value, list):
        raise InvalidRecordError(f"has {type(value).__name__} in {name!r}; it must be a list")
    return value
