"""Recognizes the common record formats and converts them to text, prompt and completion pairs, or conversations."""

import json
from typing import Any, NamedTuple

Message = dict[str, Any]

ROLES = ("system", "developer", "user", "assistant", "tool", "ipython")
ROLE_ALIASES = {"human": "user", "gpt": "assistant", "observation": "tool"}
"""These are the role names of the ShareGPT format."""
MEDIA_FIELDS = ("image", "images", "videos", "audios")


class InvalidRecordError(Exception):
    """A record cannot be used. The message continues a sentence that starts with the record's location."""


class Text(NamedTuple):
    text: str


class Completion(NamedTuple):
    prompt: str
    completion: str


class Conversation(NamedTuple):
    messages: list[Message]
    trained: list[int]
    """The indices of the assistant messages that count toward the loss."""
    options: dict[str, Any]
    """Additional variables for the chat template, such as `tools`."""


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
        return _build_conversation(fields, fields[text_field])
    return Text(_get_string(fields, text_field))


def _parse_dialog(fields: dict[str, Any]) -> Example | None:
    for name in ("messages", "conversations"):
        if name in fields:
            return _build_conversation(fields, _get_list(fields, name))
    if "prompt" in fields and "completion" in fields:
        if isinstance(fields["prompt"], str):
            return Completion(_get_string(fields, "prompt"), _get_string(fields, "completion"))
        prompt = _get_list(fields, "prompt")
        return _build_conversation(fields, prompt + _get_list(fields, "completion"), first_trained=len(prompt))
    if "instruction" in fields and "output" in fields:  # This is the Alpaca format.
        question = "\n".join(filter(None, (_get_string(fields, name) for name in ("instruction", "input"))))
        turns = [*_get_list(fields, "history"), [question, _get_string(fields, "output")]]
        if not all(isinstance(turn, list) and len(turn) == 2 for turn in turns):
            raise InvalidRecordError("has an invalid 'history'; write it as a list of [question, answer] pairs")
        pairs = (pair for turn in turns for pair in zip(("user", "assistant"), turn, strict=True))
        return _build_conversation(fields, [{"role": role, "content": content} for role, content in pairs])
    return None


def _build_conversation(fields: dict[str, Any], raw_messages: list[Any], first_trained: int = 0) -> Conversation:
    messages = [_parse_message(message, number) for number, message in enumerate(raw_messages, 1)]
    if (system := _get_string(fields, "system")) and not any(message["role"] == "system" for message in messages):
        messages.insert(0, {"role": "system", "content": system})
        first_trained += 1
    trained = [
        index
        for index, message in enumerate(messages)
        if index >= first_trained and message["role"] == "assistant" and _is_trained(message)
    ]
    if not trained:
        raise InvalidRecordError("has no assistant message to learn from; add one or remove the record")
    options = _decode_json_field(fields, "chat_template_kwargs", dict)
    tools = _decode_json_field(fields, "tools", list)
    return Conversation(messages, trained, options | {"tools": tools} if tools else options)


def _is_trained(message: Message) -> bool:
    """Return False for a message with `weight: 0` (the OpenAI format) or `loss: false` (the ms-swift format)."""
    if message.get("weight", 1) not in (0, 1):
        raise InvalidRecordError(f"has a message with weight {message['weight']!r}; use 0 or 1")
    return bool(message.get("weight", 1) and message.get("loss", True))


def _parse_message(raw: object, number: int) -> Message:
    if not isinstance(raw, dict):
        raise InvalidRecordError(f"has {type(raw).__name__} as message {number}; write an object with role and content")
    renamed = {"from": "role", "value": "content"}
    # Templates test whether `tool_calls` is present, not whether it is empty.
    message: Message = {
        str(renamed.get(name, name)): value for name, value in raw.items() if value is not None and value != []
    }
    role = ROLE_ALIASES.get(str(message.get("role")), message.get("role"))
    if role not in ROLES:  # Many templates silently drop such a message.
        raise InvalidRecordError(f"has the role {role!r} in message {number}; use system, user, assistant or tool")
    content = message.get("content", "" if "tool_calls" in message else None)
    if isinstance(content, list) and all(isinstance(part, dict) and part.get("type") == "text" for part in content):
        content = "".join(_get_string(part, "text") for part in content)
    if not isinstance(content, str):
        raise InvalidRecordError(f"has no text as the content of message {number}; set it to a string")
    return message | {"role": role, "content": content}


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


def _decode_json_field(fields: dict[str, Any], name: str, kind: type) -> Any:
    """Return an optional field that datasets often store as a JSON string, because its structure varies between records."""
    value = fields.get(name) or kind()
    try:
        value = json.loads(value) if isinstance(value, str) else value
    except ValueError as error:
        raise InvalidRecordError(f"has invalid JSON in {name!r}: {error}") from error
    if not isinstance(value, kind):
        raise InvalidRecordError(f"has {type(value).__name__} in {name!r}; it must be a {kind.__name__}")
    return value
