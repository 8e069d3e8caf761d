"""Checks that every spelling of roles, reasoning and tool calls becomes the same messages."""

import json
from typing import Any

import pytest

from ciuic_trainer.preparation.conversation import InvalidRecordError, ToolCall, parse_conversation

ADD = {"name": "add", "arguments": {"a": 1}}
ASK = {"role": "user", "content": "q"}
REPLY = {"role": "assistant", "content": "a"}


def say(role: str, content: object, **fields: object) -> dict[str, Any]:
    return {"role": role, "content": content, **fields}


@pytest.mark.parametrize(
    "answer",
    [
        say("assistant", "<think>\nr\n</think>\n\na"),
        say("assistant", "r\n</think>\n\na"),
        say("assistant", "a", reasoning_content="r"),
        say("assistant", "a", reasoning="<think>r</think>"),
        say("gpt", "<think></think>a", thinking="r"),
    ],
)
def test_spellings_of_reasoning(answer: dict[str, Any]) -> None:
    message = parse_conversation({}, [ASK, answer]).messages[1]
    assert (message.reasoning, message.separator, message.content) == ("\nr\n", "\n\n", "a")


def test_tags_in_the_middle_of_an_answer_are_text() -> None:
    message = parse_conversation({}, [ASK, say("assistant", "Write <think> and </think>.")]).messages[1]
    assert (message.reasoning, message.content) == (None, "Write <think> and </think>.")


@pytest.mark.parametrize(
    "messages",
    [
        [say("assistant", None, tool_calls=[{"function": ADD | {"arguments": '{"a": 1}'}}] * 2), say("tool", "3")],
        [say("assistant", "", tool_calls=json.dumps([ADD, ADD])), say("ipython", 3)],
        [{"from": "function_call", "value": json.dumps([ADD, ADD])}, {"from": "observation", "value": "3"}],
        [say("tool_call", json.dumps(ADD)), say("tool_call", ADD), say("tool_response", "3")],
    ],
    ids=["OpenAI", "flat", "LLaMA-Factory", "ms-swift"],
)
def test_spellings_of_tool_calls(messages: list[dict[str, Any]]) -> None:
    conversation = parse_conversation({"tools": '[{"name": "add"}]'}, [ASK, *messages, REPLY])
    _, call, result, _ = conversation.messages
    assert (call.content, call.tool_calls, call.is_trained) == ("", (ToolCall("add", {"a": 1}),) * 2, True)
    assert (result.role, result.content) == ("tool", "3")
    assert conversation.tools == [{"type": "function", "function": {"name": "add"}}]


def test_developer_message_joins_the_system_message() -> None:
    system, *_ = parse_conversation({}, [say("system", "s"), say("developer", "d"), ASK, REPLY]).messages
    assert (system.role, system.content) == ("system", "s\n\nd")


def test_greeting_is_only_context() -> None:
    messages = parse_conversation({}, [REPLY, ASK, REPLY]).messages
    assert [message.is_trained for message in messages] == [False, False, True]


@pytest.mark.parametrize(
    ("fields", "is_trained"),
    [
        ({"train": False}, False),
        ({"training": False}, False),
        ({"loss_scale": 0.0}, False),
        ({"loss": False}, False),
        ({"weight": 1, "loss_weight": 0}, False),
        ({"train": True, "training": None, "loss_scale": 1}, True),
    ],
)
def test_excluded_answer_is_only_context(fields: dict[str, Any], is_trained: bool) -> None:
    messages = parse_conversation({}, [ASK, REPLY | fields, ASK, REPLY]).messages
    assert [message.is_trained for message in messages] == [False, is_trained, False, True]
    assert not messages[1].other_fields


def test_lone_assistant_message_belongs_in_text() -> None:
    with pytest.raises(InvalidRecordError, match=r'has only an assistant message; .* write it as \{"text"'):
        parse_conversation({}, [REPLY])


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (say("assistant", " \n"), "has an empty answer in message 2"),
        (say("assistant", "<think>r</think>"), "has an empty answer in message 2"),
        (say("assistant", "<think>r"), "without </think> in message 2"),
        (say("assistant", "<think>r</think>a", reasoning="other"), "two different texts"),
        (say("function_call", "add(1)"), "invalid JSON in the tool calls of message 2"),
        (say("assistant", "", tool_calls=[{"arguments": {}}]), "tool call without a name"),
        (say("user", "a", reasoning="r"), "move them to an assistant message"),
        (say("assistant", "a", train=False), "has no assistant message to learn from"),
        (say("assistant", "a", train="false"), "has train 'false' in message 2; use 0 or 1"),
        (say("assistant", "a", weight=0.5), "has weight 0.5 in message 2; use 0 or 1"),
        (REPLY | {"content": [{"type": "text", "text": "a", "train": False}]}, "excludes a part of message 2"),
    ],
)
def test_invalid_answers_are_refused(answer: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidRecordError, match=message):
        parse_conversation({}, [ASK, answer])
