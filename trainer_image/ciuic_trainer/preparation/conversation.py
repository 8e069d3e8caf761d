"""Converts the messages of OpenAI, ShareGPT, LLaMA-Factory and ms-swift records to one form.

A message has a role, reasoning, content and tool calls, however the record spells them. `chat_template.py` then gives
each template the spelling that it renders.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

SYSTEM = "system"
USER = "user"
ASSISTANT = "assistant"
TOOL = "tool"
CALL_ROLES = ("function_call", "tool_call")
"""The content of a message with one of these roles is the JSON of tool calls."""
ROLES = {
    **dict.fromkeys((SYSTEM, "developer"), SYSTEM),
    **dict.fromkeys((USER, "human"), USER),
    **dict.fromkeys((ASSISTANT, "gpt", *CALL_ROLES), ASSISTANT),
    **dict.fromkeys((TOOL, "observation", "tool_response", "function", "ipython"), TOOL),
}
REASONING_FIELDS = ("reasoning_content", "reasoning", "thinking")
WEIGHT_FIELDS = ("weight", "loss_weight")
LOSS_FIELDS = (*WEIGHT_FIELDS, "loss", "loss_scale", "train", "training")
"""With 0 or false in one of these, OpenAI, LLaMA-Factory, ms-swift and Axolotl exclude a message from the loss."""
REASONING_START = "<think>"
REASONING_END = "</think>"
_CALL_TAGS = re.compile(r"\A\s*<tool_call>|</tool_call>\s*\Z")


class InvalidRecordError(Exception):
    """A record cannot be used. The message continues a sentence that starts with the record's location."""


class ToolCall(NamedTuple):
    name: str
    arguments: dict[str, Any]
    id: str | None = None


@dataclass(frozen=True)
class Message:
    role: str
    content: str
    reasoning: str | None = None
    """The text between <think> and </think>, with the whitespace that the record has there."""
    tool_calls: tuple[ToolCall, ...] = ()
    separator: str = ""
    """The whitespace between </think> and the content."""
    is_trained: bool = False
    number: int = 0
    """The position in the record, counted from 1, for error messages."""
    other_fields: Mapping[str, Any] = field(default_factory=dict)
    """Fields such as `tool_call_id`, which the template receives unchanged."""

    @property
    def has_reasoning(self) -> bool:
        return bool(self.reasoning and self.reasoning.strip())


class Conversation(NamedTuple):
    messages: list[Message]
    """The last message is an answer that counts toward the loss."""
    tools: list[dict[str, Any]]
    """The schemas of the tools, in the format of OpenAI's API."""
    options: dict[str, Any]
    """Additional variables for the chat template."""


def parse_conversation(fields: Mapping[str, Any], raw_messages: list[Any], first_trained: int = 0) -> Conversation:
    """Convert a record's messages, and its `system`, `tools` and `chat_template_kwargs`. Raises InvalidRecordError.

    Answers before the index `first_trained` do not count toward the loss.
    """
    messages: list[Message] = []
    previous_role = None
    for index, raw in enumerate(raw_messages):
        role, message = _parse_message(raw, index + 1, may_train=index >= first_trained)
        previous = messages[-1] if messages and messages[-1].role == message.role else None
        if previous and role in CALL_ROLES and not message.has_reasoning:
            # ms-swift writes the text and each call of one answer as separate messages.
            calls = previous.tool_calls + message.tool_calls
            is_trained = previous.is_trained and message.is_trained
            other_fields = {**message.other_fields, **previous.other_fields}
            messages[-1] = replace(previous, tool_calls=calls, is_trained=is_trained, other_fields=other_fields)
        elif previous and "developer" in (role, previous_role):  # Many templates render only one system message.
            messages[-1] = replace(previous, content=f"{previous.content}\n\n{message.content}")
        else:
            messages.append(message)
        previous_role = role
    messages = _add_system_prompt(messages, fields.get("system"))
    if len(messages) == 1 and messages[0].is_trained:
        raise InvalidRecordError(
            'has only an assistant message; add its question, or to learn it as plain text, write it as {"text": "..."}'
        )
    if messages:  # A server never generates the first message, so a greeting is only context.
        messages[0] = replace(messages[0], is_trained=False)
    while messages and not messages[-1].is_trained:  # What follows the last answer cannot affect the loss.
        messages.pop()
    if not messages:
        raise InvalidRecordError("has no assistant message to learn from; add one or remove the record")
    for message in messages:
        if message.is_trained and not message.content.strip() and not message.tool_calls:
            raise InvalidRecordError(
                f"has an empty answer in message {message.number}, which would teach the model to say nothing;"
                " write the answer or remove the record"
            )
    tools = [_parse_tool(tool) for tool in decode_json(fields.get("tools") or [], "'tools'", list)]
    options = decode_json(fields.get("chat_template_kwargs") or {}, "'chat_template_kwargs'", dict)
    return Conversation(messages, tools, options)


def _add_system_prompt(messages: list[Message], system: object) -> list[Message]:
    if system is None or system == "":
        return messages
    if not isinstance(system, str):
        raise InvalidRecordError(f"has {type(system).__name__} in 'system'; it must be a string")
    existing = [message.content for message in messages if message.role == SYSTEM]
    if not existing:
        return [Message(SYSTEM, system), *messages]
    if system not in existing:
        raise InvalidRecordError("has a system message and a different text in 'system'; remove one of them")
    return messages


def _parse_message(raw: object, number: int, *, may_train: bool) -> tuple[str, Message]:
    """Return the role as the record spells it, and the message."""
    if not isinstance(raw, dict):
        raise InvalidRecordError(f"has {type(raw).__name__} as message {number}; write an object with role and content")
    renamed = {"from": "role", "value": "content"}
    fields = {str(renamed.get(name, name)): value for name, value in raw.items() if value is not None and value != []}
    role = fields.pop("role", None)
    if role is None:
        raise InvalidRecordError(
            f"has no role in message {number}, only {list(raw)!r:.200}; write an object with role and content"
        )
    if not isinstance(role, str) or role not in ROLES:  # Many templates silently drop such a message.
        raise InvalidRecordError(f"has the role {role!r} in message {number}; use system, user, assistant or tool")
    has_loss = _take_loss_fields(fields, number)
    calls = _parse_calls(fields.pop("tool_calls", None) or fields.pop("function_call", None) or [], number)
    thoughts = [thought for name in REASONING_FIELDS if (thought := fields.pop(name, None))]
    if ROLES[role] == ASSISTANT and isinstance(fields.get("content"), list):
        parts = []
        for part in fields["content"]:
            if may_train and has_loss and isinstance(part, dict) and 0 in map(part.get, LOSS_FIELDS):
                raise InvalidRecordError(
                    f"excludes a part of message {number} from the loss, but an answer is learned as a whole;"
                    ' remove that part, or give the message "weight": 0'
                )
            match part:  # These are the content parts of LLaMA-Factory.
                case {"type": "reasoning", "value": thought}:
                    thoughts.append(thought)
                case {"type": "tool_call", "value": call}:
                    calls += _parse_calls(call, number)
                case _:
                    parts.append(part)
        fields["content"] = parts
    is_data = role in CALL_ROLES or ROLES[role] == TOOL
    if calls or thoughts:
        fields.setdefault("content", "")
    content = _parse_content(fields.pop("content", None), number, is_data=is_data)
    message = Message(ROLES[role], content, tool_calls=calls, number=number, other_fields=fields)
    if message.role != ASSISTANT:
        if calls or thoughts:
            raise InvalidRecordError(
                f"has reasoning or tool calls in message {number}, whose role is {role!r};"
                " move them to an assistant message"
            )
        return role, message
    message = _extract_reasoning(message, thoughts)
    if role in CALL_ROLES:
        message = replace(message, content="", tool_calls=calls + _parse_calls(message.content, number))
    return role, replace(message, is_trained=may_train and has_loss)


def _take_loss_fields(fields: dict[str, Any], number: int) -> bool:
    """Remove the fields that say whether a message is learned, and return False if any of them excludes it."""
    has_loss = True
    for name in filter(fields.__contains__, LOSS_FIELDS):
        value = fields[name]
        if value in (0, 1):
            has_loss &= bool(fields.pop(name))
        elif name in WEIGHT_FIELDS or not (isinstance(value, int | float) and value > 0):  # Others are only unused.
            raise InvalidRecordError(f"has {name} {value!r:.60} in message {number}; use 0 or 1, or false or true")
    return has_loss


def _parse_content(content: object, number: int, *, is_data: bool) -> str:
    match content:
        case str():
            return content
        case list() if all(_is_text_part(part) for part in content):
            return "".join(part.get("text", part.get("value")) for part in content)
        case dict() | list() | int() | float() if is_data:
            return json.dumps(content, ensure_ascii=False)
    raise InvalidRecordError(f"has no text as the content of message {number}; set it to a string")


def _is_text_part(part: object) -> bool:
    return (
        isinstance(part, dict) and part.get("type") == "text" and isinstance(part.get("text", part.get("value")), str)
    )


def _extract_reasoning(message: Message, thoughts: list[Any]) -> Message:
    """Set the reasoning from a leading <think> block in the content, or from `thoughts`, the values of its fields."""
    if not all(isinstance(thought, str) for thought in thoughts):
        raise InvalidRecordError(f"has no text as the reasoning of message {message.number}; set it to a string")
    block, end, rest = message.content.partition(REASONING_END)
    is_opened = block.lstrip().startswith(REASONING_START)
    if is_opened and not end:
        raise InvalidRecordError(
            f"has {REASONING_START} without {REASONING_END} in message {message.number}; complete the answer or remove"
            " the record"
        )
    # The output of a server lacks the opening tag if the prompt had it.
    if is_opened or (end and REASONING_START not in block and not thoughts):
        reasoning = block.partition(REASONING_START)[2] if is_opened else "\n" + block.lstrip("\n")
        content = rest.lstrip()
        message = replace(message, content=content, reasoning=reasoning, separator=rest.removesuffix(content))
    texts = {_remove_tags(text) for text in (*thoughts, message.reasoning or "")} - {""}
    if len(texts) > 1:
        raise InvalidRecordError(f"has two different texts as the reasoning of message {message.number}; keep one")
    if texts and not message.has_reasoning:
        return replace(message, reasoning=f"\n{texts.pop()}\n", separator="\n\n")
    return message


def _remove_tags(reasoning: str) -> str:
    return reasoning.strip().removeprefix(REASONING_START).removesuffix(REASONING_END).strip()


def _parse_calls(value: object, number: int) -> tuple[ToolCall, ...]:
    place = f"the tool calls of message {number}"
    if isinstance(value, str):
        value = _CALL_TAGS.sub("", value)
    decoded = decode_json(value, place, object)
    if not isinstance(decoded, list):
        decoded = [decoded]
    calls = []
    for call in decoded:
        function = call.get("function", call) if isinstance(call, dict) else None
        if not isinstance(function, dict) or not function.get("name") or not isinstance(function["name"], str):
            raise InvalidRecordError(f"has a tool call without a name in message {number}; give it name and arguments")
        arguments = function.get("arguments") or function.get("parameters") or {}
        arguments = decode_json(arguments, f"the arguments of a tool call in message {number}", dict)
        calls.append(ToolCall(function["name"], arguments, call.get("id")))
    return tuple(calls)


def _parse_tool(value: object) -> dict[str, Any]:
    tool: dict[str, Any] = decode_json(value, "an entry of 'tools'", dict)
    if "function" not in tool:  # LLaMA-Factory omits the wrapper that a server receives.
        tool = {"type": "function", "function": tool}
    if not isinstance(tool["function"], dict) or not isinstance(tool["function"].get("name"), str):
        raise InvalidRecordError("has an entry without a name in 'tools'; give it name, description and parameters")
    return tool


def decode_json(value: Any, place: str, kind: type) -> Any:
    """Return a value that datasets often store as a JSON string, because its structure varies between records."""
    try:
        if isinstance(value, str):
            value = json.loads(value)
    except (ValueError, RecursionError) as error:
        raise InvalidRecordError(f"has invalid JSON in {place}: {error}") from error
    if not isinstance(value, kind):
        raise InvalidRecordError(f"has {type(value).__name__} in {place}; it must be a {kind.__name__}")
    return value
