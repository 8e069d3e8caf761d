"""Compares the token IDs and loss masks of conversations with those of transformers."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from transformers import AutoTokenizer

from ciuic_api.training.spec import PromptFormat
from ciuic_trainer.data.dataset import NO_LOSS, TOKEN_MASK
from ciuic_trainer.preparation.encoder import Encoder
from ciuic_trainer.preparation.examples import InvalidRecordError, parse_example
from tests.support.chat_models import TEMPLATES, get_template, make_messages, write_tokenizer

CALL = {"role": "assistant", "content": "", "tool_calls": [{"name": "add"}]}
RECORDS: list[dict[str, Any]] = [
    {"messages": make_messages("2 + 2?", "4.")},
    {"messages": make_messages("你好", " 你好 ", "same", "same", "assistant", "<b>", system="Be kind.")},
    {"messages": make_messages("a", "b", "unanswered")},
    {
        "messages": [
            *make_messages("add"),
            CALL,
            {"role": "tool", "content": "4"},
            {"role": "assistant", "content": "4"},
        ],
        "tools": [{"name": "add"}],
    },
]


def show(directory: Path, record: dict[str, Any], **options: Any) -> str:
    """Return a record's text, with brackets around the tokens that count toward the loss."""
    tokens = Encoder.load(directory, **options).encode(parse_example(record, "text"))
    tokenizer = AutoTokenizer.from_pretrained(directory)
    runs = np.split(tokens, np.flatnonzero(np.diff(tokens & NO_LOSS)) + 1)
    return "".join(("{}" if run[0] & NO_LOSS else "[{}]").format(tokenizer.decode(run & TOKEN_MASK)) for run in runs)


@pytest.mark.parametrize("markers", [False, True], ids=["published", "with markers"])
@pytest.mark.parametrize("style", TEMPLATES)
def test_tokens_and_masks_equal_those_of_transformers(tmp_path: Path, style: str, markers: bool) -> None:
    encoder = Encoder.load(write_tokenizer(tmp_path, get_template(style, markers=markers)))
    reference = AutoTokenizer.from_pretrained(tmp_path, chat_template=get_template(style, markers=True))
    for record in RECORDS:
        expected = reference.apply_chat_template(
            record["messages"], tools=record.get("tools"), return_dict=True, return_assistant_tokens_mask=True
        )
        tokens = encoder.encode(parse_example(record, "text"))
        assert (tokens & TOKEN_MASK).tolist() == expected["input_ids"]
        assert (tokens & NO_LOSS == 0).tolist() == expected["assistant_masks"]


def test_reasoning_that_the_template_removes_is_kept(tmp_path: Path) -> None:
    record = {"messages": make_messages("a", "<think>\nb</think>b", "c", "<think>\nd</think>e")}
    assert show(write_tokenizer(tmp_path, get_template("deepseek")), record) == (
        "<s><user>a<|start|><think>\n[b</think>b</s>]<user>c<|start|><think>\n[d</think>e</s>]"
    )


def test_repeated_reasoning_is_kept_in_every_turn(tmp_path: Path) -> None:
    """This template keeps the reasoning of the last answer only."""
    template = get_template("qwen3").replace(
        "{{ m.content }}", "{{ m.content if loop.last else m.content.split('>')[-1] }}", 1
    )
    record = {"messages": make_messages("a", "<think>b</think>c", "a", "<think>b</think>c")}
    assert show(write_tokenizer(tmp_path, template), record).count("assistant\n[<think>b</think>c<|end|>\n]") == 2


def test_tool_arguments_become_a_string_if_the_template_needs_one(tmp_path: Path) -> None:
    template = get_template("qwen2").replace("m.tool_calls | tojson", "'' + m.tool_calls[0].function.arguments")
    call = {"role": "assistant", "tool_calls": [{"function": {"arguments": {"a": 1}}}]}
    text = show(write_tokenizer(tmp_path, template), {"messages": [*make_messages("a"), call]})
    assert text.endswith('[<call>{"a": 1}<|end|>\n]')


TURNS = make_messages("a", "b", "c", "d")
BOTH, LAST = "<s>(INST)a(/INST)[b</s>](INST)c(/INST)[d</s>]", "<s>(INST)a(/INST)b</s>(INST)c(/INST)[d</s>]"
SHAREGPT = [{"from": ("human", "gpt")[number % 2], "value": value} for number, value in enumerate("abcd")]


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"conversations": SHAREGPT, "text": "ignored"}, BOTH),
        ({"instruction": "c", "input": "", "output": "d", "history": [["a", "b"]]}, BOTH),
        ({"prompt": TURNS[:3], "completion": TURNS[3:]}, LAST),
        ({"messages": [TURNS[0], {**TURNS[1], "weight": 0}, *TURNS[2:]]}, LAST),
        ({"prompt": "a", "completion": "b"}, "<s>(INST)a(/INST)[b</s>]"),
        ({"prompt": "<s>(INST)a(/INST)", "completion": "b"}, "<s>(INST)a(/INST)[b</s>]"),
    ],
    ids=["ShareGPT", "Alpaca", "message lists", "weight 0", "strings", "rendered prompt"],
)
def test_record_formats(tmp_path: Path, record: dict[str, Any], expected: str) -> None:
    assert show(write_tokenizer(tmp_path, get_template("mistral")), record) == expected


def test_bos_token_is_added_if_only_the_tokenizer_config_asks_for_it(tmp_path: Path) -> None:
    """DeepSeek's tokenizers are published in this form."""
    write_tokenizer(tmp_path, get_template("deepseek"))
    byte_level = {"type": "ByteLevel", "add_prefix_space": True, "trim_offsets": False, "use_regex": True}
    for name, fields in {
        "tokenizer.json": {"post_processor": byte_level},
        "tokenizer_config.json": {"tokenizer_class": "LlamaTokenizerFast", "add_bos_token": True},
    }.items():
        (tmp_path / name).write_text(json.dumps(json.loads((tmp_path / name).read_text()) | fields))
    assert show(tmp_path, {"text": "a b"}) == show(tmp_path, {"text": "<s>a b"}) == "<s>[a b</s>]"
    assert show(tmp_path, {"messages": make_messages("a", "b")}) == "<s><user>a<|start|>[b</s>]"


def test_plain_prompts_are_joined_with_their_completions(tmp_path: Path) -> None:
    record = {"prompt": "a", "completion": "b"}
    assert show(write_tokenizer(tmp_path, None), record) == "<s>a[b</s>]"
    write_tokenizer(tmp_path, get_template("qwen2"))
    assert show(tmp_path, record, prompt_format=PromptFormat.PLAIN) == "<s>a[b</s>]"


@pytest.mark.parametrize(
    ("template", "message"),
    [
        (None, "the tokenizer has no chat template"),
        ("{{ raise_exception('no thanks') }}", "is rejected by the chat template: no thanks"),
        ("{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}", "cannot teach the model to stop"),
    ],
)
def test_unusable_templates_are_reported(tmp_path: Path, template: str | None, message: str) -> None:
    with pytest.raises(InvalidRecordError, match=message):
        show(write_tokenizer(tmp_path, template), RECORDS[0])
