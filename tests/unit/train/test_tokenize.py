"""Tests `ciuic-tokenize` with JSON lines, existing tokenizers and invalid input."""

import json
import pydoc_data.topics
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer, models

from ciuic_trainer.commands.tokenize import END_TOKEN, Options, main, tokenize
from ciuic_trainer.train.base.errors import ConfigurationError
from ciuic_trainer.train.data.dataset import MANIFEST, TOKENIZER, Manifest, Split

OPTIONS = Options(vocabulary=300, document_lines=1, held_out_every=4)
TEXTS = [f"the {n}th of these\nhas two lines" for n in range(12)]


def lines_file(path: Path, field: str = "text") -> Path:
    path.write_text("\n".join(json.dumps({field: text, "id": 1}) for text in TEXTS) + "\n\n")
    return path


def decoded(directory: Path, manifest: Manifest, split: Split) -> list[str]:
    tokenizer = Tokenizer.from_file(str(directory / TOKENIZER))
    tokens = np.concatenate([np.fromfile(directory / s.file, "<u4") for s in manifest.shards if s.split is split])
    ends = np.flatnonzero(tokens == manifest.end_token) + 1
    return [tokenizer.decode(part[:-1].tolist()) for part in np.split(tokens, ends)[:-1]]


@pytest.mark.parametrize(("name", "mark"), [("a.jsonl", ""), ("a.json", ""), ("A.JSONL", "\ufeff")])
def test_each_line_of_json_is_a_document(tmp_path: Path, name: str, mark: str) -> None:
    file = lines_file(tmp_path / name, "body")
    file.write_text(mark + file.read_text())
    manifest = tokenize([file], tmp_path / "out", replace(OPTIONS, field="body"))
    assert decoded(tmp_path / "out", manifest, Split.HELD_OUT) == TEXTS[3::4]
    assert decoded(tmp_path / "out", manifest, Split.TRAIN) == [t for n, t in enumerate(TEXTS) if n % 4 != 3]


def test_existing_tokenizer_is_used(tmp_path: Path) -> None:
    tokenize([lines_file(tmp_path / "a.jsonl")], tmp_path / "first", OPTIONS)
    given = tmp_path / "first" / TOKENIZER
    other = tmp_path / "b.txt"
    other.write_text("quite other words\n" * 8)
    manifest = tokenize([other], tmp_path / "second", replace(OPTIONS, tokenizer=given))
    assert (tmp_path / "second" / TOKENIZER).read_bytes() == given.read_bytes()
    assert decoded(tmp_path / "second", manifest, Split.HELD_OUT) == ["quite other words\n"] * 2


def test_literal_end_token_does_not_split_a_document(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    texts = [f"models end with {OPTIONS.end_token}, as number {number} does" for number in range(8)]
    file.write_text("\n".join(json.dumps({"text": text}) for text in texts))
    manifest = tokenize([file], tmp_path / "out", OPTIONS)
    assert decoded(tmp_path / "out", manifest, Split.HELD_OUT) == texts[3::4]


def test_literal_end_token_does_not_split_a_document_with_unigram(tmp_path: Path) -> None:
    """A Unigram vocabulary also has `</s>` as ordinary text, and HTML uses it as a closing tag."""
    letters = [(letter, -5.0) for letter in "abc <>/s"]
    tokenizer = Tokenizer(models.Unigram([("?", -9.0), ("</s>", -1.0), *letters], unk_id=0))
    tokenizer.add_special_tokens(["</s>"])
    tokenizer.save(str(tmp_path / "given.json"))
    file = tmp_path / "a.jsonl"
    texts = [f"a <s>b</s> c </s>{'a' * number}" for number in range(8)]
    file.write_text("\n".join(json.dumps({"text": text}) for text in texts))
    options = replace(OPTIONS, tokenizer=tmp_path / "given.json", end_token="</s>")
    manifest = tokenize([file], tmp_path / "out", options)
    tokens = np.concatenate([np.fromfile(tmp_path / "out" / shard.file, "<u4") for shard in manifest.shards])
    assert (tokens == manifest.end_token).sum() == len(texts)


def test_smallest_vocabulary_is_byte_level(tmp_path: Path) -> None:
    text = "Ä 字\n"
    (tmp_path / "a.txt").write_text(text * 8)
    manifest = tokenize([tmp_path / "a.txt"], tmp_path / "out", replace(OPTIONS, vocabulary=257))
    assert manifest.vocabulary_size == 257
    assert sum(manifest.tokens(split) for split in Split) == 8 * (len(text.encode()) + 1)
    assert decoded(tmp_path / "out", manifest, Split.HELD_OUT) == [text] * 2


def test_truncation_and_padding_are_disabled(tmp_path: Path) -> None:
    """Many published tokenizers enable them."""
    text = lines_file(tmp_path / "a.jsonl")
    whole = tokenize([text], tmp_path / "whole", OPTIONS)
    truncating = Tokenizer.from_file(str(tmp_path / "whole" / TOKENIZER))
    truncating.enable_truncation(4)
    truncating.enable_padding(length=30)
    truncating.save(str(tmp_path / "cutting.json"))
    given = tokenize([text], tmp_path / "given", replace(OPTIONS, tokenizer=tmp_path / "cutting.json"))
    assert [shard.crc32 for shard in given.shards] == [shard.crc32 for shard in whole.shards]


@pytest.mark.soak
def test_a_published_tokenizer(tmp_path: Path) -> None:
    """This downloads the GPT-2 tokenizer from Hugging Face and checks its well-known token IDs."""
    given = Path(hf_hub_download("openai-community/gpt2", TOKENIZER))
    texts = ["Hello world", "字 Ä 🙂\r\n\t x", "  two  spaces ", "do n't , this .", *pydoc_data.topics.topics.values()]
    file = tmp_path / "a.jsonl"
    file.write_text("\n".join(json.dumps({"text": text}) for text in texts))
    manifest = tokenize([file], tmp_path / "out", replace(OPTIONS, tokenizer=given))
    assert (manifest.vocabulary_size, manifest.end_token) == (50257, 50256)
    first = next(shard for shard in manifest.shards if shard.split is Split.TRAIN)
    assert np.fromfile(tmp_path / "out" / first.file, "<u4")[:3].tolist() == [15496, 995, 50256]
    assert decoded(tmp_path / "out", manifest, Split.HELD_OUT) == texts[3::4]
    assert decoded(tmp_path / "out", manifest, Split.TRAIN) == [text for n, text in enumerate(texts) if n % 4 != 3]


@pytest.mark.parametrize(
    ("name", "content", "error_text"),
    [
        ("a.jsonl", '{"text": "x"}\n{"body": "x"}', "a.jsonl line 2 has no field 'text'; specify the text field"),
        ("a.jsonl", '{"text": 7}', "a.jsonl line 1: 'text' must be a string, not int"),
        ("a.jsonl", "{", "a.jsonl line 1 is not valid JSON: "),
        ("a.json", '[{"text": "x"}]', "a.json is one JSON array; write each of its objects on a line of its own"),
        ("a.txt", "one line", "the held-out split is empty: there are fewer documents than --held-out-every = 4"),
        ("a.txt", b"\xff\xfe", "a.txt is not UTF-8 text; convert it first"),
        ("a.jsonl", '{"text": "\\ud800"}', "a.jsonl line 1: 'text' contains invalid Unicode"),
        ("nowhere.txt", None, "nowhere.txt cannot be read: No such file or directory"),
    ],
)
def test_invalid_input_is_reported(tmp_path: Path, name: str, content: str | bytes | None, error_text: str) -> None:
    if content is not None:
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(ConfigurationError) as raised:
        tokenize([tmp_path / name], tmp_path / "out", OPTIONS)
    assert error_text in str(raised.value)
    assert not (tmp_path / "out" / MANIFEST).exists()


def test_tokenizer_without_the_end_token_is_rejected(tmp_path: Path) -> None:
    text = lines_file(tmp_path / "a.jsonl")
    tokenize([text], tmp_path / "first", OPTIONS)
    options = replace(OPTIONS, tokenizer=tmp_path / "first" / TOKENIZER, end_token="</s>")
    with pytest.raises(
        ConfigurationError, match="has no token '</s>'; specify its end-of-document token with --end-token"
    ):
        tokenize([text], tmp_path / "out", options)


def test_command_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = lines_file(tmp_path / "a.jsonl")
    main([str(text), str(tmp_path / "out"), "--vocabulary", "300", "--held-out-every", "4"])
    output = capsys.readouterr().out
    assert f"training.data.path: {tmp_path / 'out'}, training.model.vocabSize: at least 2" in output
    assert END_TOKEN in (tmp_path / "out" / TOKENIZER).read_text()
    with pytest.raises(SystemExit, match=r"error: .*nowhere cannot be read"):
        main([str(tmp_path / "nowhere"), str(tmp_path / "out")])
