"""Tests that the standard layouts are recognized, and that nothing is guessed or dropped silently."""

import json
import shlex
from typing import Any

import pytest
import yaml

from ciuic_api.training.spec import Columns, PromptFormat
from ciuic_cli.commands.finetune import parse_columns
from ciuic_trainer.preparation.conversation import Conversation, InvalidRecordError
from ciuic_trainer.preparation.examples import Completion, Example, Text, parse_example

Json = dict[str, Any]
ASK = {"role": "user", "content": "q"}
REPLY = {"role": "assistant", "content": "a"}
SYSTEM = {"role": "system", "content": "s"}
ALPACA: Json = {"instruction": "q", "output": "a"}
REASONED = REPLY | {"reasoning_content": "r"}


def list_contents(example: Example) -> list[tuple[object, ...]]:
    assert isinstance(example, Conversation)
    return [(message.role, message.reasoning, message.content, message.is_trained) for message in example.messages]


@pytest.mark.parametrize(
    ("record", "columns", "messages", "unused"),
    [
        (ALPACA | {"system": "s", "history": [["q", "a"]]}, {}, [SYSTEM, *[ASK, REPLY] * 2], []),
        (ALPACA | {"input": "", "history": "", "reasoning": "r"}, {}, [ASK, REPLY], ["reasoning"]),
        (ALPACA | {"steps": "r", "messages": None}, {"reasoning": "steps"}, [ASK, REASONED], []),
        (ALPACA | {"input": "i"}, {}, [ASK | {"content": "q\ni"}, REPLY], []),
        ({"prompt": "q", "completion": "a", "system": "s"}, {}, [SYSTEM, ASK, REPLY], []),
        ({"conversation": [{"human": "q", "assistant": "a"}]}, {"messages": "conversation"}, [ASK, REPLY], []),
        ({"messages": json.dumps([ASK, REPLY]), "text": "rendered"}, {}, [ASK, REPLY], ["text"]),
        ({"messages": [ASK, REASONED], "reasoning": "other"}, {}, [ASK, REASONED], ["reasoning"]),
        ({"x": "q", "y": "a", "messages": [ASK]}, {"prompt": "x", "response": "y"}, [ASK, REPLY], ["messages"]),
        ({"prompt": "q", "chosen": "a", "rejected": "b"}, {"response": "chosen"}, [ASK, REPLY], ["rejected"]),
        (
            {"conversations": [ASK], "chosen": REPLY},
            {"prompt": "conversations", "response": "chosen"},
            [ASK, REPLY],
            [],
        ),
        ({"prompt": "q", "chosen": [ASK, REPLY]}, {"response": "chosen"}, [ASK, REPLY], []),
        ({"prompt": [ASK], "chosen": [ASK, REPLY]}, {"response": "chosen"}, [ASK, REPLY], []),
    ],
)
def test_columns_become_messages(record: Json, columns: Json, messages: list[Json], unused: list[str]) -> None:
    reported: list[str] = []
    example = parse_example(record, columns=Columns.model_validate(columns), on_unused=reported.extend)
    assert list_contents(example) == list_contents(parse_example({"messages": messages})) and reported == unused


@pytest.mark.parametrize("prompt_format", PromptFormat)
@pytest.mark.parametrize(
    ("record", "place"),
    [
        (ALPACA | {"instruction": ""}, "question in message 1"),
        ({"prompt": " \n", "completion": "a"}, "prompt"),
        ({"messages": [ASK, REPLY, ASK | {"content": " "}, REPLY]}, "question in message 3"),
    ],
)
def test_an_empty_question_is_refused(record: Json, place: str, prompt_format: PromptFormat) -> None:
    with pytest.raises(InvalidRecordError, match=f"has an empty {place},"):
        parse_example(record, prompt_format=prompt_format)


@pytest.mark.parametrize("turn", [{"input": "q", "output": "a"}, {"human": "q", "assistant": "a"}])
def test_other_keys_of_a_turn_describe_its_answer(turn: dict[str, str]) -> None:
    turns = {"conversation": [turn | {"train": False}, turn | {"id": 7}]}
    messages = {"messages": [ASK, REPLY | {"train": False}, ASK, REPLY | {"id": 7}]}
    assert parse_example(turns) == parse_example(messages)


def test_a_question_may_be_only_in_the_input() -> None:
    assert parse_example(ALPACA | {"instruction": "", "input": "q"}) == parse_example(ALPACA)


def test_text_and_plain_pairs() -> None:
    assert parse_example({"text": "t", "question": "q", "answer": "a", "label": False}) == Text("t")
    assert parse_example({"text": "t"}, is_fine_tuning_row=True) == Text("t", is_record=True)
    assert parse_example({"text": "t", "id": 1}, Columns(text="text"), is_fine_tuning_row=True) == Text("t", True)
    columns = Columns(prompt="x", response="y")
    assert parse_example({"x": "q", "y": "a"}, columns, PromptFormat.PLAIN) == Completion("q", "a")


@pytest.mark.parametrize(
    "names", [("question", "answer"), ("text", "label"), ("instruction", "response"), ("a: b", "no")]
)
def test_other_layouts_are_refused_with_a_declaration_that_works(names: tuple[str, str]) -> None:
    record = {"id": 1, names[0]: "q", names[1]: "a"}
    with pytest.raises(InvalidRecordError) as raised:
        parse_example(record, is_fine_tuning_row=True)
    assert str(list(record)) in str(raised.value)
    columns = Columns.model_validate(yaml.safe_load(str(raised.value).split("`")[5])["columns"])
    assert parse_columns(shlex.split(str(raised.value).split("`")[1])[1]) == columns.to_json()
    assert parse_example(record, columns, is_fine_tuning_row=True) == parse_example(ALPACA)


@pytest.mark.parametrize(
    ("record", "problem"),
    [
        ({"prompt": "q", "chosen": "a", "rejected": "b"}, "is preference data"),
        ({"messages": [ASK, REPLY], "rejected_response": "b"}, "is preference data"),
        ({"messages": [ASK, REPLY], "label": False}, "is preference data"),
        ({"instruction": "q", "output": "a", "kto_tag": "False"}, "is preference data"),
        (ALPACA | {"history": [["q"]]}, "has an invalid 'history'"),
        ({"instruction": "q", "input": "", "output": None}, "has null in 'output'"),
    ],
)
def test_unusable_records_are_refused(record: Json, problem: str) -> None:
    with pytest.raises(InvalidRecordError, match=problem):
        parse_example(record)


def test_content_parts_of_llamafactory_equal_the_openai_format() -> None:
    def make_message(role: str, weight: float, **parts: str) -> dict[str, object]:
        content = [{"type": kind, "value": value} for kind, value in parts.items()]
        return {"role": role, "content": content, "loss_weight": weight}

    with_parts = [
        make_message("user", 0.0, text="q"),
        make_message("assistant", 0.0, reasoning="r", tool_call='{"name": "add"}'),
        make_message("tool", 0.0, text="2"),
        make_message("assistant", 1.0, text="a"),
    ]
    expected = [
        {"role": "user", "content": "q"},
        {"role": "assistant", "reasoning_content": "r", "tool_calls": [{"name": "add"}], "weight": 0},
        {"role": "tool", "content": "2"},
        {"role": "assistant", "content": "a"},
    ]
    assert parse_example({"messages": with_parts}) == parse_example({"messages": expected})


def test_records_inside_one_object_are_not_taken_for_columns() -> None:
    with pytest.raises(InvalidRecordError, match="has its records in a list under 'data'; make that list the whole"):
        parse_example({"version": "1", "data": [ALPACA]})
