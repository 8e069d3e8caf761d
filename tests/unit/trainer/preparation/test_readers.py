"""Tests that files as people save them give the records of a clean file, or an error with the place and the cause."""

import datetime
import json
from pathlib import Path
from typing import Any

import openpyxl
import pytest

from ciuic_api.training.spec import Columns
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.preparation import workbooks
from ciuic_trainer.preparation.raw_files import find_local_files
from ciuic_trainer.preparation.readers import read_records

RECORDS = [{"instruction": "集群叫什么, 在哪", "output": "007"}, {"instruction": "Who?", "output": 'a "b"\nc'}]
CLEAN = 'instruction,output\n"集群叫什么, 在哪",007\nWho?,"a ""b""\nc"\n'
BODY = '集群叫什么, 在哪{0}007\nWho?{0}"a ""b""\nc"\n'


def read(path: Path, columns: Columns | None = None, notes: list[str] | None = None) -> list[Any]:
    on_note = [].append if notes is None else notes.append
    values = []
    for file in find_local_files(str(path), on_note):
        for location, value, _ in read_records(file, 64, lambda _: None, columns, on_note):
            if isinstance(value, Exception):
                raise ConfigurationError(f"{location} {value}")
            values.append(value)
    return values


def save_workbook(path: Path, merged: str = "", **sheets: list[list[Any]]) -> Path:
    book = openpyxl.Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append(row)
        if merged:
            sheet.merge_cells(merged)
    book.save(path)
    return path


@pytest.mark.parametrize("codec", ["utf-8-sig", "utf-16", "gbk"])
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.csv", CLEAN),
        ("a.csv", "instruction;output\n" + BODY.format(";")),
        ("a.csv", "sep=|\ninstruction|output\n" + BODY.format("|")),
        ("a.tsv", "instruction\toutput\n" + BODY.format("\t")),
        ("a.txt", "instruction\toutput\n" + BODY.format("\t")),
        ("a.csv", "问答, 第一版\n;\n Instruction ;OUTPUT;;\n;\n" + BODY.format(";") + " ;\n\n"),
        ("a.csv", 'instruction, output\n"集群叫什么, 在哪", 007\nWho?, "a ""b""\nc"\n'),
        ("a.csv", CLEAN.replace("Who?", "instruction,output\nWho?")),
        ("a.json", json.dumps({"version": 1, "authors": [{"name": "a"}], "data": RECORDS}, indent=2)),
        ("a.json", json.dumps({"数据": RECORDS}, ensure_ascii=False)),
        ("a.jsonl", "\n".join(json.dumps(record, indent=2) for record in RECORDS)),
    ],
)
def test_saved_forms_give_the_same_records(tmp_path: Path, name: str, text: str, codec: str) -> None:
    (tmp_path / name).write_text(text, encoding=codec)
    assert read(tmp_path / name) == RECORDS


def test_named_columns_are_found_below_a_title_and_values_keep_their_spaces(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("Exported by,me\nquestion ,ANSWER\n问题, yes\n", encoding="gbk")
    notes: list[str] = []
    assert read(tmp_path, Columns(prompt="Question", response="Answer"), notes) == [
        {"Question": "问题", "Answer": " yes"}
    ]
    assert [note.removeprefix(f"{tmp_path}/a.csv ") for note in notes] == [
        "is read as GB18030",
        "line 2 is the header, and the text above it is left out",
    ]


def test_a_space_after_each_delimiter_is_not_text(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text('prompt, completion\na, "1,234"\n')
    assert read(tmp_path) == [{"prompt": "a", "completion": "1,234"}]


def test_a_value_is_not_taken_for_the_header(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("word;meaning\ntext;words\n")
    assert read(tmp_path) == [{"word": "text", "meaning": "words"}]


def test_quoted_code_in_a_tsv_file_may_have_tabs(tmp_path: Path) -> None:
    (tmp_path / "a.tsv").write_text('prompt\tcompletion\nf\t"def f():\n\treturn 1"\n')
    assert read(tmp_path) == [{"prompt": "f", "completion": "def f():\n\treturn 1"}]


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.tsv", 'prompt\tcompletion\na\t"Hamlet" is a play\n', "line 2 has a quotation mark"),
        ("a.tsv", 'prompt\tcompletion\na\t"Who\nb\t4\nc\t27"\n', "line 2 .* join the rows up to line 4"),
        ("a.csv", 'prompt,completion\na,b\nc,"open\nd,e\n', "line 3 has a quotation mark"),
        ("a.csv", "问题,答案,问题,答案\na,b,c,d\n", "line 1 has the column '问题' more than once"),
        ("a.csv", "prompt,Completion,COMPLETION\na,b,c\n", "line 1 has the column 'completion' more than once"),
        ("a.jsonl", '{"text": "a", "text": "b"}', "line 1 has the key 'text' more than once"),
        ("a.json", json.dumps({"train": RECORDS, "test": RECORDS}), "below the keys 'train', 'test'"),
        ("a.json", '{\n"data": [\n{"text": "a"}\n{"text": "b"}]}', "line 4 is not valid JSON"),
        pytest.param("a.json", "[" * 100_000, "nested too deeply", id="deep"),
    ],
)
def test_ambiguous_files_are_refused(tmp_path: Path, name: str, text: str, message: str) -> None:
    (tmp_path / name).write_text(text, encoding="utf-8")
    with pytest.raises(ConfigurationError, match=message):
        read(tmp_path / name)


def test_a_workbook_gives_the_text_of_its_cells(tmp_path: Path) -> None:
    rows: list[list[Any]] = [["Title"], [], ["Prompt", "completion"], ["a", "007"], [None, 4], [], ["b", 0.1 + 0.2]]
    notes: list[str] = []
    records = read(save_workbook(tmp_path / "a.xlsx", "A4:A5", about=[["Notes"]], data=rows), notes=notes)
    assert [(record["prompt"], record["completion"]) for record in records] == [("a", "007"), ("a", "4"), ("b", "0.3")]
    assert notes[0].endswith("these sheets are left out: 'about'")


@pytest.mark.parametrize(
    ("value", "problem"), [(datetime.date(2024, 1, 2), "a date"), ("=1+1", "a formula"), ("#N/A", "the error #N/A")]
)
def test_a_cell_without_certain_text_is_refused_if_it_is_learned(tmp_path: Path, value: Any, problem: str) -> None:
    assert read(save_workbook(tmp_path / "a.xlsx", data=[["text", "other"], ["a", value]]))[0]["text"] == "a"
    with pytest.raises(ConfigurationError, match=f"sheet 'data' row 2 has {problem}.* in column A"):
        read(save_workbook(tmp_path / "a.xlsx", data=[["text"], [value]]))


def test_ambiguous_and_large_workbooks_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = save_workbook(tmp_path / "a.xlsx", train=[["text"], ["a"]], test=[["text"], ["b"]])
    with pytest.raises(ConfigurationError, match="has records in the sheets 'train', 'test'"):
        read(file)
    monkeypatch.setattr(workbooks, "MAX_WORKBOOK_BYTES", file.stat().st_size + 1)
    with pytest.raises(ConfigurationError, match="when unpacked, which is the limit"):
        read(file)


def test_each_data_file_that_a_directory_leaves_out_is_named(tmp_path: Path) -> None:
    save_workbook(tmp_path / "c.xlsx", data=[["text"], ["c"]])
    for name, text in {"a.jsonl": '{"text": "a"}', "b.csv": "text\nb", "_d.txt": "d", "~$c.xlsx": "lock"}.items():
        (tmp_path / name).write_text(text)
    names = ["a.jsonl", "b.csv", "c.xlsx"]
    while names:
        notes: list[str] = []
        first = names.pop(0)
        assert read(tmp_path, notes=notes) == [{"text": first[0]}]
        assert [Path(note.partition(" is left out")[0]).name for note in notes] == ["_d.txt", *names]
        (tmp_path / first).unlink()
