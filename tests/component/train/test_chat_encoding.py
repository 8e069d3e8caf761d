"""Checks the samples and loss masks of conversations, with transformers and with published chat templates."""

import importlib.resources
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from tokenizers import Tokenizer, models
from transformers import AutoTokenizer

from ciuic_api.training.spec import PromptFormat
from ciuic_trainer.commands import tokenize
from ciuic_trainer.data.dataset import NO_LOSS, TOKEN_MASK
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.preparation.conversation import InvalidRecordError
from ciuic_trainer.preparation.encoder import Encoder
from ciuic_trainer.preparation.examples import parse_example
from ciuic_trainer.preparation.omissions import Omissions
from tests.support.chat_models import get_template, make_messages, write_tokenizer

ADD = {"name": "add", "arguments": {"a": 1}}
CALL = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": ADD}]}
ASK = {"role": "user", "content": "QUESTION"}
RESULT = {"role": "tool", "content": "RESULT"}
REPLY = {"role": "assistant", "content": "REPLY"}
RECORDS: list[dict[str, Any]] = [
    {"messages": make_messages("2 + 2?", "4.")},
    {"messages": make_messages("你好", " 你好 ", "same", "same", "assistant", "<b>", system="Be kind.")},
]


def show(directory: Path, record: dict[str, Any], **options: Any) -> str:
    """Return a record's samples, separated by " | ", with brackets around the tokens that count toward the loss."""
    tokenizer = AutoTokenizer.from_pretrained(directory)
    samples = []
    for tokens in Encoder.load(directory, **options).encode(parse_example(record)).samples:
        runs = np.split(tokens, np.flatnonzero(np.diff(tokens & NO_LOSS)) + 1)
        parts = (("{}" if run[0] & NO_LOSS else "[{}]").format(tokenizer.decode(run & TOKEN_MASK)) for run in runs)
        samples.append("".join(parts))
    return " | ".join(samples)


def read_published_template(name: str) -> str:
    return (importlib.resources.files("trl") / "chat_templates" / f"{name}.jinja").read_text(encoding="utf-8")


@pytest.mark.parametrize("markers", [False, True], ids=["published", "with markers"])
@pytest.mark.parametrize("style", ["qwen2", "llama3", "llama3 with prompt"])
def test_tokens_and_masks_equal_those_of_transformers(tmp_path: Path, style: str, markers: bool) -> None:
    encoder = Encoder.load(write_tokenizer(tmp_path, get_template(style, markers=markers)))
    reference = AutoTokenizer.from_pretrained(tmp_path, chat_template=get_template(style, markers=True))
    with_tools = {"messages": [ASK, CALL, RESULT, REPLY], "tools": [{"type": "function", "function": {"name": "add"}}]}
    for record in [*RECORDS, with_tools] if style == "qwen2" else RECORDS:
        expected = reference.apply_chat_template(
            record["messages"], tools=record.get("tools"), return_dict=True, return_assistant_tokens_mask=True
        )
        (tokens,) = encoder.encode(parse_example(record)).samples
        assert (tokens & TOKEN_MASK).tolist() == expected["input_ids"]
        assert (tokens & NO_LOSS == 0).tolist() == expected["assistant_masks"]


@pytest.mark.parametrize("markers", [False, True], ids=["published", "with markers"])
@pytest.mark.parametrize(
    ("style", "messages", "expected"),
    [
        (
            "deepseek",
            make_messages("a", "<think>\nb</think>c", "d", "e"),
            "<s><user>a<|start|><think>\n[b</think>c</s>]"
            " | <s><user>a<|start|>c</s><user>d<|start|><think>\n[\n</think>\n\ne</s>]",
        ),
        (
            "qwen3",
            make_messages("a", "b", "c", "d"),
            "<|start|>user\na<|end|>\n<|start|>assistant\n[b<|end|>\n]"
            "<|start|>user\nc<|end|>\n<|start|>assistant\n[<think>\n\n</think>\n\nd<|end|>\n]",
        ),
        (
            "mistral",
            make_messages("a", "b", "c", "d", "unanswered", system="S"),
            "<s>(INST)a(/INST)[b</s>](INST)Sc(/INST)[d</s>]",
        ),
        (
            "mistral",
            make_messages("a", "<think>b</think> c", "d", "e"),
            "<s>(INST)a(/INST)[<think>b</think> c</s>](INST)d(/INST)[e</s>]",
        ),
        (
            "deepseek",
            make_messages("a", "b", "c", "<think>\nd</think>e", "f", "b"),
            "<s><user>a<|start|>b</s><user>c<|start|><think>\n[d</think>e</s>]"
            " | <s><user>a<|start|>[b</s>]<user>c<|start|>e</s><user>f<|start|><think>\n[\n</think>\n\nb</s>]",
        ),
    ],
    ids=["reasoning is dropped", "empty block is dropped", "system prompt moves", "reasoning is kept", "mixed"],
)
def test_conversation_is_split_only_if_the_template_changes_earlier_answers(
    tmp_path: Path, style: str, messages: list[Any], expected: str, markers: bool
) -> None:
    assert show(write_tokenizer(tmp_path, get_template(style, markers=markers)), {"messages": messages}) == expected


LONG_TURNS = (
    "写一首诗",
    "海浪拍岸。\n月光如水。",
    "again",
    "1. same\n2. same",
    "1. same\n2. same",
    "1. same\n2. same",
    "x",
    "4",
)


@pytest.mark.parametrize("system", [None, "Be kind."])
@pytest.mark.parametrize(
    "name",
    [
        *("deepseek_r1_distill", "deepseek_r1_distill_v2", "deepseekv3", "deepseekv3_v2", "deepseekv3_v5"),
        *("deepseekv4_1_flash", "qwen2_5", "qwen3", "qwen3_thinking_2507", "glm4moe", "llama3_1", "mistral", "phi3"),
    ],
)
def test_answers_without_reasoning_are_each_learned_once_in_one_sample(
    tmp_path: Path, name: str, system: str | None
) -> None:
    encoder = Encoder.load(write_tokenizer(tmp_path, read_published_template(name)))
    tokenizer = AutoTokenizer.from_pretrained(tmp_path)
    messages: list[dict[str, Any]] = [*make_messages(*LONG_TURNS, system=system)]
    messages[-5]["weight"] = 0  # Its text equals that of the next question and answer.
    (tokens,) = encoder.encode(parse_example({"messages": messages})).samples
    runs = np.split(tokens, np.flatnonzero(np.diff(tokens & NO_LOSS)) + 1)
    texts = [tokenizer.decode(run & TOKEN_MASK) for run in runs]
    assert len(texts[1::2]) == 3 and texts[2].count("1. same") == 2
    for learned, answer in zip(texts[1::2], (LONG_TURNS[1], LONG_TURNS[5], LONG_TURNS[7]), strict=True):
        content, found, ending = learned.rpartition("</think>")[2].partition(answer)
        assert found and not content.strip() and ending.strip(), "the answer and its stop token, and nothing else"
    prompt = str(tokenizer.apply_chat_template(messages[:-1], tokenize=False, add_generation_prompt=True))
    assert "".join(texts[:5]) in (prompt, f"{prompt}\n"), "TRL's markers may exclude the newline of an empty block"


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("deepseek_r1_distill", {}, ["1 of 3 answers have no reasoning", "1 of 1 conversations are split"]),
        ("qwen3", {}, ["1 of 3 answers have no reasoning", "1 of 1 conversations are split"]),
        ("qwen2_5", {}, []),
        ("deepseekv3_v2", {}, ["1 of 3 answers have no reasoning", "1 of 1 conversations are split"]),
        # The last answer follows a closed block, but the earlier ones follow the prompt of the thinking mode.
        ("qwen3", {"enable_thinking": False}, ["2 of 3 answers have no reasoning"]),
        ("deepseekv3_v5", {"thinking": False}, []),
        ("deepseekv3_v4", {}, []),
    ],
)
def test_missing_reasoning_and_repeated_tokens_are_reported(
    tmp_path: Path, name: str, options: dict[str, bool], expected: list[str]
) -> None:
    thought = "" if options else "<think>\nHm.\n</think>\n\n"
    messages = make_messages("q" * 99, f"{thought}a", "q", f"{thought}a", "q", "a")
    omissions = Omissions(records=1)
    encoder = Encoder.load(write_tokenizer(tmp_path, read_published_template(name)))
    omissions.add_record(encoder.encode(parse_example({"messages": messages, "chat_template_kwargs": options})))
    assert all(text in pitfall for text, pitfall in zip(expected, omissions.list_pitfalls(), strict=True))


@pytest.mark.parametrize("is_known", [True, False], ids=["known to TRL", "unknown to TRL"])
@pytest.mark.parametrize("name", ["deepseekv3", "deepseekv3_v2", "deepseekv3_v5", "deepseekv4_1_flash", "qwen3"])
def test_published_templates_lose_nothing_and_train_after_the_serving_prompt(
    tmp_path: Path, name: str, is_known: bool
) -> None:
    template = read_published_template(name).replace("<\uff5cend\u2581of\u2581sentence\uff5c>", "</s>")
    template = read_published_template(name) if is_known else "{# Edited. #}" + template
    encoder = Encoder.load(write_tokenizer(tmp_path, template))
    tokenizer = AutoTokenizer.from_pretrained(tmp_path)
    system = {"role": "system", "content": "RULES"}
    answers = [
        REPLY | {"reasoning_content": "THOUGHT1"},
        {"role": "assistant", "content": "<think>\nTHOUGHT2\n</think>\n\nREPLY"},
        CALL | {"reasoning": "THOUGHT3"},
    ]
    messages = [system | {"role": "developer"}, *(message for answer in answers for message in (ASK, answer))]
    samples = encoder.encode(parse_example({"messages": messages})).samples
    assert len(samples) == 3
    for number, (tokens, ending) in enumerate(zip(samples, ("REPLY", "REPLY", "add"), strict=True)):
        prompt, answer = (
            tokenizer.decode(part & TOKEN_MASK) for part in np.split(tokens, [np.argmin(tokens & NO_LOSS)])
        )
        history = [system, *[ASK, REPLY] * number, ASK]
        assert prompt == tokenizer.apply_chat_template(
            history, tokenize=False, add_generation_prompt=True, thinking=True
        )
        turn = (prompt + answer).rpartition("QUESTION")[2]
        assert turn.count("<think>") == turn.count("</think>") == 1
        assert answer.index(f"THOUGHT{number + 1}") < answer.index("</think>") < answer.index(ending)


@pytest.mark.parametrize(
    ("name", "record", "message"),
    [
        ("deepseekv3_v5", {"messages": [ASK, REPLY], "tools": [{"name": "add"}]}, "would lose the list 'tools'"),
        ("smollm2", {"messages": [ASK, CALL]}, "would lose a tool call in assistant message 2"),
        ("phi3", {"messages": [ASK, RESULT | {"content": "QUESTION"}, REPLY]}, "would lose the text of tool message 2"),
        ("deepseekv3", {"messages": [ASK, CALL, RESULT, CALL]}, "message 4 that the chat template does not render"),
        (
            "deepseekv3_v5",
            {"messages": [ASK, REPLY | {"thinking": "a"}], "chat_template_kwargs": {"thinking": False}},
            "turns reasoning off",
        ),
    ],
)
def test_record_that_a_published_template_cannot_represent_is_refused(
    tmp_path: Path, name: str, record: dict[str, Any], message: str
) -> None:
    with pytest.raises(InvalidRecordError, match=message):
        show(write_tokenizer(tmp_path, read_published_template(name)), record)


def test_tool_call_without_a_stop_token_is_refused(tmp_path: Path) -> None:
    template = read_published_template("deepseek_r1_distill").replace("<\uff5cend\u2581of\u2581sentence\uff5c>", "</s>")
    with pytest.raises(InvalidRecordError, match="does not end with one </s>"):
        show(write_tokenizer(tmp_path, template), {"messages": [ASK, CALL]})


def test_empty_reasoning_block_does_not_merge_with_the_prompt(tmp_path: Path) -> None:
    file = write_tokenizer(tmp_path, get_template("deepseek")) / "tokenizer.json"
    tokenizer = Tokenizer.from_file(str(file))
    newline = "\u010a"
    vocabulary = tokenizer.get_vocab()
    tokenizer.model = models.BPE(vocabulary | {newline * 2: len(vocabulary)}, [(newline, newline)])
    tokenizer.pre_tokenizer.use_regex = False
    tokenizer.save(str(file))
    assert show(tmp_path, {"messages": make_messages("a", "b")}).endswith("<think>\n[\n</think>\n\nb</s>]")


def test_preview_shows_the_samples_and_holds_out_whole_conversations(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = write_tokenizer(tmp_path / "model", get_template("deepseek"))
    file = tmp_path / "chat.jsonl"
    records = [{"messages": make_messages(first, "<think>r</think>b\x1b\n", "c", "d")} for first in "ST"]
    file.write_text("\n".join(map(json.dumps, records)))
    tokenize.main(["--preview", "--tokenizer", str(model), "--held-out-every", "2", str(file)])
    first, second, summary = capsys.readouterr().out.split("\n\n")
    assert first.endswith(r"in [[ ]] count toward the loss: <s><user>S<|start|><think>\n[[r</think>b\u001b\n</s>]]")
    assert second.endswith(r"[[\n</think>\n\nd</s>]]")
    assert summary.count("in 2 records") == 2


def test_keys_of_messages_that_the_template_does_not_use_are_named(tmp_path: Path) -> None:
    template = get_template("qwen2").replace("{{ m.role }}", "{{ m.role }}{{ m.name if m.role == 'user' }}")
    encoder = Encoder.load(write_tokenizer(tmp_path, template))
    omissions = Omissions()
    used = [ASK | {"name": "Li"}, CALL | {"train": False, "note": ""}, RESULT | {"tool_call_id": "1"}, REPLY]
    omissions.add_record(encoder.encode(parse_example({"messages": used})))
    assert omissions.describe_unused_columns() is None
    unused = [ASK | {"name": "Li"}, REPLY | {"mask": True, "name": "bot"}, ASK, REPLY | {"loss_scale": 2}]
    omissions.add_record(encoder.encode(parse_example({"messages": unused})))
    assert "keys of messages: 'mask', 'name', 'loss_scale';" in (omissions.describe_unused_columns() or "")


def test_tool_arguments_become_a_string_if_the_template_needs_one(tmp_path: Path) -> None:
    template = get_template("qwen2").replace(
        "m.tool_calls | tojson", "m.tool_calls[0].function.name + m.tool_calls[0].function.arguments"
    )
    text = show(write_tokenizer(tmp_path, template), {"messages": [ASK, CALL]})
    assert text.endswith('[<call>add{"a": 1}<|end|>\n]')


TURNS = make_messages("a", "b", "c", "d")
BOTH = "<s>(INST)a(/INST)[b</s>](INST)c(/INST)[d</s>]"
LAST = "<s>(INST)a(/INST)b</s>(INST)c(/INST)[d</s>]"
SHAREGPT = [{"from": ("human", "gpt")[number % 2], "value": value} for number, value in enumerate("abcd")]


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"conversations": SHAREGPT, "text": "ignored"}, BOTH),
        ({"instruction": "c", "input": "", "output": "d", "history": [["a", "b"]]}, BOTH),
        ({"conversation": [{"system": "", "input": "a", "output": "b"}, {"input": "c", "output": "d"}]}, BOTH),
        ({"prompt": TURNS[:3], "completion": TURNS[3:]}, LAST),
        ({"messages": [TURNS[0], {**TURNS[1], "weight": 0}, *TURNS[2:]]}, LAST),
        ({"prompt": "a", "completion": "b"}, "<s>(INST)a(/INST)[b</s>]"),
        ({"prompt": "<s>(INST)a(/INST)", "completion": "b"}, "<s>(INST)a(/INST)[b</s>]"),
    ],
    ids=["ShareGPT", "Alpaca", "XTuner", "message lists", "weight 0", "strings", "rendered prompt"],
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
    assert show(tmp_path, {"messages": make_messages("a", "b")}).startswith("<s><user>a")


@pytest.mark.parametrize("record", [{"prompt": "a", "completion": "b"}, RECORDS[0]])
def test_chat_format_without_a_template_is_refused(tmp_path: Path, record: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError, match=r"no chat template; set training\.data\.chatTemplate.*Plain"):
        show(write_tokenizer(tmp_path, None), record)


def test_name_of_a_template_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="'deepseekr1', which is not a Jinja template; remove it"):
        Encoder.load(write_tokenizer(tmp_path, None), chat_template="deepseekr1")


def test_plain_prompts_are_joined_with_their_completions(tmp_path: Path) -> None:
    record = {"prompt": "a", "completion": "b"}
    assert show(write_tokenizer(tmp_path, None), record, prompt_format=PromptFormat.PLAIN) == "<s>a[b</s>]"
    write_tokenizer(tmp_path, get_template("qwen2"))
    assert show(tmp_path, record, prompt_format=PromptFormat.PLAIN) == "<s>a[b</s>]"


@pytest.mark.parametrize(
    ("template", "message"),
    [
        ("{{ raise_exception('no thanks') }}", "is rejected by the chat template: no thanks"),
        ("{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}", "cannot teach the model to stop"),
    ],
)
def test_unusable_templates_are_reported(tmp_path: Path, template: str | None, message: str) -> None:
    with pytest.raises(InvalidRecordError, match=message):
        show(write_tokenizer(tmp_path, template), RECORDS[0])


def test_answer_is_decoded_in_whole_characters(tmp_path: Path) -> None:
    directory = write_tokenizer(tmp_path, get_template("qwen2"))
    answer = "Rye.\nOats.\n\n燕麦。"
    pieces = map(Encoder.load(directory).start_decoding(), AutoTokenizer.from_pretrained(directory).encode(answer)[1:])
    assert list(filter(None, pieces)) == list(answer)


@pytest.mark.parametrize("name", ["deepseek_r1_distill", "deepseekv3_v2", "deepseekv3_v5"])
def test_refusal_of_tools_names_templates_that_render_them(tmp_path: Path, name: str) -> None:
    record = {"messages": [ASK, CALL, RESULT, REPLY], "tools": [{"name": "add", "description": "ADDS"}]}
    write_tokenizer(tmp_path, read_published_template(name))
    with pytest.raises(InvalidRecordError, match=r"DeepSeek-V4\.1-Flash .* Qwen/Qwen3-8B"):
        show(tmp_path, record)
    for named in ("deepseekv4_1_flash", "qwen3"):
        assert "ADDS" in show(tmp_path, record, chat_template=read_published_template(named))
