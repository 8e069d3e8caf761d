"""Tests `ciuic-tokenize` with JSON lines, existing tokenizers and invalid input."""

import json
import pydoc_data.topics
from dataclasses import replace
from pathlib import Path

import datasets
import numpy as np
import pyarrow
import pyarrow.parquet
import pytest
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer, models, processors

from ciuic_api.training.spec import Columns
from ciuic_trainer.commands.tokenize import Options, main, tokenize
from ciuic_trainer.data.dataset import (
    DOCUMENT_START,
    MANIFEST,
    NO_LOSS,
    TOKEN_MASK,
    TOKENIZER,
    Manifest,
    Split,
    TokenSplit,
    read_manifest,
)
from ciuic_trainer.data.sources import LocalFiles
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.preparation import builder, readers
from ciuic_trainer.preparation.builder import read_examples
from ciuic_trainer.preparation.conversation import Conversation
from ciuic_trainer.preparation.encoder import END_TOKEN
from ciuic_trainer.preparation.omissions import Omissions
from ciuic_trainer.preparation.raw_files import find_local_files

OPTIONS = Options(vocabulary=300, document_lines=1, held_out_every=4)
TEXTS = [f"the {n}th of these\nhas two lines" for n in range(12)]


def lines_file(path: Path, field: str = "text") -> Path:
    path.write_text("\n".join(json.dumps({field: text, "id": 1}) for text in TEXTS) + "\n\n")
    return path


def decoded(directory: Path, manifest: Manifest, split: Split) -> list[str]:
    tokenizer = Tokenizer.from_file(str(directory / TOKENIZER))
    tokens = np.concatenate([np.fromfile(directory / s.file, "<u4") for s in manifest.shards if s.split is split])
    tokens &= TOKEN_MASK
    ends = np.flatnonzero(tokens == manifest.end_token) + 1
    return [tokenizer.decode(part[:-1].tolist()) for part in np.split(tokens, ends)[:-1]]


@pytest.mark.parametrize(("name", "mark"), [("a.jsonl", ""), ("a.json", ""), ("a.txt", ""), ("A.JSONL", "\ufeff")])
def test_each_line_of_json_is_a_document(tmp_path: Path, name: str, mark: str) -> None:
    file = lines_file(tmp_path / name, "body")
    file.write_text(mark + file.read_text())
    manifest = tokenize([file], tmp_path / "out", replace(OPTIONS, columns=Columns(text="body")))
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
    texts = [f"models end with {END_TOKEN}, as number {number} does" for number in range(8)]
    file.write_text("\n".join(json.dumps({"text": text}) for text in texts))
    manifest = tokenize([file], tmp_path / "out", OPTIONS)
    assert decoded(tmp_path / "out", manifest, Split.HELD_OUT) == texts[3::4]


def test_special_tokens_and_bos_of_an_existing_tokenizer_are_kept(tmp_path: Path) -> None:
    """Rendered conversations contain the end token, so it does not end the document."""
    tokenizer = Tokenizer(models.BPE({"<s>": 0, "</s>": 1, "a": 2}, []))
    tokenizer.add_special_tokens(["<s>", "</s>"])
    tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 0)])
    tokenizer.save(str(tmp_path / "given.json"))
    (tmp_path / "a.jsonl").write_text('{"text": "a</s>a"}\n{"text": "<s>a</s>"}')
    tokenize([tmp_path / "a.jsonl"], tmp_path / "out", Options(tokenizer=tmp_path / "given.json", end_token="</s>"))
    bos = DOCUMENT_START | NO_LOSS
    assert np.fromfile(tmp_path / "out/train-00000.bin", "<u4").tolist() == [bos, 2, 1, 2, 1, bos, 2, 1]


def test_rows_of_a_fine_tune_are_records_and_long_texts_lose_no_token(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_text("\n".join(json.dumps({"text": TEXTS[0][:length]}) for length in range(1, 25)))
    tokenize([file], tmp_path / "bytes", replace(OPTIONS, vocabulary=257))
    options = Options(tokenizer=tmp_path / "bytes", held_out_every=0, is_fine_tuning=True)
    tokenize([file], tmp_path / "out", options)
    whole, split = (TokenSplit([LocalFiles(tmp_path / "out")], Split.TRAIN, length) for length in (64, 8))
    assert (len(whole), len(split), split.records[0].truncated) == (24, 7 * (1 + 2 + 3) + 3 * 4, 0)
    parts = [split[number] for number in range(len(split))]
    assert all(len(part) <= 8 and part[0] >= DOCUMENT_START | NO_LOSS for part in parts)
    assert [token for part in parts for token in part[1:]] == [token for n in range(24) for token in whole[n][1:]]

    (tmp_path / "prose.txt").write_text(TEXTS[0])
    assert tokenize([tmp_path / "prose.txt"], tmp_path / "out", options).record_index is None


def write_compressed(path: Path, codec: str, content: bytes) -> None:
    with pyarrow.CompressedOutputStream(str(path), codec) as stream:
        stream.write(content)


def test_all_file_formats_give_the_same_tokens(tmp_path: Path) -> None:
    plain = lines_file(tmp_path / "a.jsonl")
    records = [{"text": text} for text in TEXTS]
    expected = tokenize([plain], tmp_path / "expected", OPTIONS)
    write_compressed(tmp_path / "a.jsonl.gz", "gzip", plain.read_bytes())
    write_compressed(tmp_path / "a.zst", "zstd", plain.read_bytes())
    (tmp_path / "array.json").write_text(json.dumps(records, indent=1))
    (tmp_path / "parts").mkdir()
    (tmp_path / "parts/README.md").write_text("This is not data.")
    (tmp_path / "parts/index.csv").write_text("file\n0.parquet")
    for number in (0, 1):
        table = pyarrow.Table.from_pylist(records[6 * number : 6 * number + 6])
        pyarrow.parquet.write_table(table, tmp_path / f"parts/{number}.parquet")
    for name in ("a.jsonl.gz", "a.zst", "array.json", "parts", "parts/*.parquet"):
        assert tokenize([tmp_path / name], tmp_path / "out", OPTIONS) == expected, name


def test_cells_of_a_csv_file_are_text(tmp_path: Path) -> None:
    texts = ["007", "None", 'a "b",\nc', "2024-01-01", "1.50"]
    content = '\ufefftext,id\n007,1\nNone,2\n"a ""b"",\nc",3\n2024-01-01,4\n1.50,5\n'
    (tmp_path / "a[1].csv").write_text(content)
    write_compressed(tmp_path / "a.csv.gz", "gzip", content.encode())
    for name in ("a[1].csv", "a.csv.gz"):
        manifest = tokenize([tmp_path / name], tmp_path / "out", replace(OPTIONS, held_out_every=0))
        assert decoded(tmp_path / "out", manifest, Split.TRAIN) == texts


def test_tables_that_the_datasets_library_wrote_keep_their_values(tmp_path: Path) -> None:
    rows = [{"calls": [{"a": 1}, {"b": "x", "c": 0.5}]}]
    table = datasets.Dataset.from_list(rows, features=datasets.Features({"calls": datasets.List(datasets.Json())}))
    table.to_parquet(tmp_path / "a.parquet")
    table.save_to_disk(tmp_path / "saved")
    for pattern in ("a.parquet", "saved/*.arrow"):
        (file,) = find_local_files(str(tmp_path / pattern))
        assert [record.value for record in readers.read_records(file, 1, lambda _: None, None, print)] == rows


def test_invalid_records_are_counted(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = lines_file(tmp_path / "a.jsonl", "body")
    tokenize([file], tmp_path / "expected", replace(OPTIONS, columns=Columns(text="body")))
    file.write_text('{\n{"body": 7}\n' + file.read_text() + '{"body": "\\ud800"}')
    arguments = [str(file), str(tmp_path / "out"), "--columns=text=body", "--held-out-every=4"]
    arguments.append(f"--tokenizer={tmp_path / 'expected'}")
    with pytest.raises(SystemExit, match=r"line 1 is not valid JSON.* Invalid records: 3 of the first 15\. .*Skip"):
        main(arguments)
    main([*arguments, "--on-invalid=Skip"])
    output = capsys.readouterr().out
    assert f"3 of 15 records are invalid and were skipped. For example, {file} line 1 is not" in output
    assert "these columns are not used: 'id';" in output
    assert decoded(tmp_path / "out", read_manifest(tmp_path / "out"), Split.HELD_OUT) == TEXTS[3::4]


def test_a_named_column_that_no_record_has_is_an_error(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_text('{"query": "1 + 1?", "response": 2}\n{"query": "1 + 2?", "steps": "Add.", "response": 3}\n')

    def read(name: str) -> list[object]:
        options = replace(OPTIONS, columns=Columns(prompt="query", response="response", reasoning=name))
        return [
            example for _, example in read_examples(find_local_files(str(file)), options, lambda *_: None, Omissions())
        ]

    assert [type(example) for example in read("steps")] == [Conversation, Conversation]
    with pytest.raises(ConfigurationError, match=r"has the column 'step', .* The unused columns are 'steps'"):
        read("step")


def test_existing_token_files_are_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "TOKEN_BLOCK_BYTES", 160)
    text = lines_file(tmp_path / "a.jsonl")
    expected = tokenize([text], tmp_path / "expected", OPTIONS)
    tokenize([text], tmp_path / "whole", replace(OPTIONS, held_out_every=13, tokenizer=tmp_path / "expected"))
    tokens = np.fromfile(tmp_path / "whole/train-00000.bin", "<u4") & TOKEN_MASK
    tokens.astype("<u2").tofile(tmp_path / "16.bin")
    tokens.astype("<u4").tofile(tmp_path / "32.bin")
    np.save(tmp_path / "64.npy", tokens.astype("<i8"))
    options = replace(OPTIONS, tokenizer=tmp_path / "expected")
    for name in ("16.bin", "32.bin", "64.npy"):
        assert tokenize([tmp_path / name], tmp_path / "out", options) == expected, name
    np.array([5, 7, 50_000], "<u2").tofile(tmp_path / "other.bin")
    with pytest.raises(ConfigurationError, match=r"other\.bin token 3 is 50000 when read as uint16"):
        tokenize([tmp_path / "other.bin"], tmp_path / "out", options)


def test_worker_processes_give_the_same_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = lines_file(tmp_path / "a.jsonl")
    expected = tokenize([text], tmp_path / "serial", OPTIONS)
    monkeypatch.setattr(builder, "count_usable_cpus", lambda: 2)
    monkeypatch.setattr(builder, "CHUNK_EXAMPLES", 1)
    monkeypatch.setattr(builder, "SERIAL_CHUNKS", 1)
    assert tokenize([text], tmp_path / "parallel", OPTIONS) == expected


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
    assert decoded(tmp_path / "given", given, Split.TRAIN) == decoded(tmp_path / "whole", whole, Split.TRAIN)


@pytest.mark.suite("soak")
def test_a_published_tokenizer(tmp_path: Path) -> None:
    """This downloads the GPT-2 tokenizer from Hugging Face and checks its well-known token IDs."""
    given = Path(hf_hub_download("openai-community/gpt2", TOKENIZER))
    texts = ["Hello world", "字 Ä 🙂\r\n\t x", "  two  spaces ", "do n't , this .", *pydoc_data.topics.topics.values()]
    file = tmp_path / "a.jsonl"
    file.write_text("\n".join(json.dumps({"text": text}) for text in texts))
    manifest = tokenize([file], tmp_path / "out", replace(OPTIONS, tokenizer=given))
    assert (manifest.vocabulary_size, manifest.end_token) == (50257, 50256)
    first = next(shard for shard in manifest.shards if shard.split is Split.TRAIN)
    assert np.fromfile(tmp_path / "out" / first.file, "<u4")[:3].tolist() == [
        15496 | DOCUMENT_START | NO_LOSS,
        995,
        50256,
    ]
    assert decoded(tmp_path / "out", manifest, Split.HELD_OUT) == texts[3::4]
    assert decoded(tmp_path / "out", manifest, Split.TRAIN) == [text for n, text in enumerate(texts) if n % 4 != 3]


@pytest.mark.parametrize(
    ("name", "content", "error_text"),
    [
        ("a.jsonl", '{"text": "x"}\n{"body": "x"}', "a.jsonl line 2 has the columns ['body'], which are not"),
        ("a.jsonl", '{"text": 7}', "a.jsonl line 1 has int in 'text'; it must be a string"),
        ("a.jsonl", "{'text': 'x'}", "use json.dumps(record)"),
        ("a.jsonl", "{", "a.jsonl line 1 is not valid JSON: "),
        ("a.json", '[\n{"text": "x"},\n\n{}]', "a.json line 4 has the columns []"),
        ("a.json", '[\n{"text": "x"},\n{"text"', "a.json line 3 is not valid JSON"),
        ("a.json", '[{"text": "x"}]\n[{"text": "y"}]', "a.json has more content after the array"),
        ("a.jsonl", '{"messages": [{"role": "bot", "content": ""}]}', "line 1 has the role 'bot' in message 1"),
        ("a.jsonl", '{"messages": [{"role": "user", "content": ""}]}', "line 1 has no assistant message"),
        ("a.jsonl", '{"messages": [{"role": "user"}]}', "line 1 has no text as the content of message 1"),
        ("a.jsonl", '{"prompt": "a", "completion": "b"}', "line 1 is a conversation, which needs a model's tokenizer"),
        ("a.jsonl", '{"text": "a"}\n{"prompt": "a", "completion": "b"}', "a.jsonl line 2 is a record; put"),
        ("a.jsonl.gz", "not compressed", "a.jsonl.gz cannot be read: "),
        ("a.parquet", "not a table", "a.parquet cannot be read: "),
        ("a.csv", "text,id\na,1\nb,2,3", "a.csv line 3 has 3 cells, but the header has 2"),
        ("a.csv", "text,id\na,b,1\nc,2", "a.csv line 2 has 3 cells"),
        ("a.txt", "text\nit\u2019s from an English Notepad".encode("cp1252"), "a.txt line 2 is not UTF-8 text"),
        ("a.xlsx", b"PK\x03\x04\xff", "a.xlsx cannot be read as a workbook"),
        ("a.xls", b"\xd0\xcf", "a.xls is a kind of spreadsheet that is not supported; save it as .xlsx"),
        ("a.parquet", "version https://git-lfs.github.com/spec/v1\n", "a.parquet is only a Git LFS pointer"),
        ("a.txt", "", "a.txt has no records for training"),
        ("a.txt", b"fine\n\xff\xfe", "a.txt line 2 is not UTF-8 text"),
        ("a.jsonl", '{"text": "\\ud800"}', "a.jsonl line 1 contains invalid Unicode"),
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
    with pytest.raises(ConfigurationError, match="has no token '</s>'; name its end-of-document token as eos_token"):
        tokenize([text], tmp_path / "out", options)


def test_table_in_an_ambiguous_encoding_needs_its_name(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "a.csv").write_bytes("text\r\nJak złożyć zamówienie?\r\n".encode("cp1250"))
    arguments = [str(tmp_path / "a.csv"), str(tmp_path / "out"), "--vocabulary=300"]
    with pytest.raises(SystemExit, match=r'a.csv line 2 is not UTF-8 .*"CSV UTF-8", .*data.encoding \(--encoding\)'):
        main(arguments)
    with pytest.raises(SystemExit):
        main([*arguments, "--encoding=polish"])
    assert "--encoding is 'polish', which Python does not know" in capsys.readouterr().err
    main([*arguments, "--encoding=cp1250"])
    assert decoded(tmp_path / "out", LocalFiles(tmp_path / "out").manifest, Split.TRAIN) == ["Jak złożyć zamówienie?"]


def test_command_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = lines_file(tmp_path / "a.jsonl")
    main([str(text), str(tmp_path / "out"), "--vocabulary", "300", "--held-out-every", "4"])
    output = capsys.readouterr().out
    assert f"training.data.path: {tmp_path / 'out'}, training.model.config.vocab_size: at least 2" in output
    assert END_TOKEN in (tmp_path / "out" / TOKENIZER).read_text()
    with pytest.raises(SystemExit, match=r"error: .*nowhere cannot be read"):
        main([str(tmp_path / "nowhere"), str(tmp_path / "out")])


def test_metadata_of_a_saved_dataset_is_not_data(tmp_path: Path) -> None:
    for name in ("data.arrow", "dataset_info.json", "state.json"):
        (tmp_path / name).write_text("{}")
    assert [Path(file.name).name for file in find_local_files(str(tmp_path))] == ["data.arrow"]
