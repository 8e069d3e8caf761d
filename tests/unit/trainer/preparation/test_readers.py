"""Tests that files as people save them give the records of a clean file, or an error with the place and the cause."""

import datetime
import json
import zipfile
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
LONG = "7" * 5000


def read(path: Path, columns: Columns | None = None, notes: list[str] | None = None) -> list[Any]:
    on_note = [].append if notes is None else notes.append
    values = []
    for file in find_local_files(str(path), on_note):
        for location, value, _ in read_records(file, 64, lambda _: None, columns, on_note):
            if isinstance(value, Exception):
                raise ConfigurationError(f"{location} {value}")
            values.append(value)
    return values


def save_workbook(path: Path, merged: str = "", hidden: tuple[int, ...] = (), **sheets: list[list[Any]]) -> Path:
    book = openpyxl.Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append(row)
        for cells in merged.split():
            sheet.merge_cells(cells)
        for number in hidden:
            sheet.row_dimensions[number].hidden = True
    book.save(path)
    return path


def edit_workbook(path: Path, old: str, new: str) -> Path:
    with zipfile.ZipFile(path) as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    assert any(old in part for part in parts.values())
    with zipfile.ZipFile(path, "w") as archive:
        for name, part in parts.items():
            archive.writestr(name, part.replace(old, new))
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
        "is read as GB18030, so line 3 has '问题, yes'; if that is wrong, save the file as UTF-8",
        "line 2 is the header, and the text above it is left out",
    ]


@pytest.mark.parametrize("name", ["System", "History", "Tools", "Chat_Template_Kwargs"])
def test_optional_columns_keep_their_case_if_the_job_names_its_columns(tmp_path: Path, name: str) -> None:
    (tmp_path / "a.csv").write_text(f"prompt,completion,{name}\na,b,c\n")
    assert list(read(tmp_path)[0]) == ["prompt", "completion", name.lower()]
    assert list(read(tmp_path, Columns(prompt="prompt", response="completion"))[0]) == ["prompt", "completion", name]


def test_only_unused_columns_may_share_a_name(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("Q,A,text,text\na,b,c,d\n")
    assert read(tmp_path, Columns(prompt="Q", response="A")) == [
        {"Q": "a", "A": "b", "text": "c", "text (column 4)": "d"}
    ]
    with pytest.raises(ConfigurationError, match="line 1 has the column 'text' more than once"):
        read(tmp_path, Columns(prompt="Q", response="text"))
    (tmp_path / "a.jsonl").write_text('{"id": 1, "text": "a", "id": 2}')
    assert read(tmp_path / "a.jsonl") == [{"id": 2, "text": "a"}]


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
        ("a.csv", "prompt,completion,prompt\na,b,c\n", "line 1 has the column 'prompt' more than once"),
        ("a.csv", "prompt,Completion,COMPLETION\na,b,c\n", "line 1 has the column 'completion' more than once"),
        ("a.csv", "prompt,completion\na,b,c\n", "line 2 has 3 cells, but the header has 2"),
        ("a.jsonl", '{"text": "a", "text": "b"}', "line 1 has the key 'text' more than once"),
        ("a.json", json.dumps({"train": RECORDS, "test": RECORDS}), "below the keys 'train', 'test'"),
        ("a.json", '{\n"data": [\n{"text": "a"}\n{"text": "b"}]}', "line 4 is not valid JSON"),
        pytest.param("a.json", "[\n" + "[" * 100_000, "a.json line 2 .* nested too deeply", id="deep"),
        pytest.param("a.jsonl", "{}\n" + "[" * 100_000, "a.jsonl line 2 is nested too deeply", id="deep line"),
        pytest.param("a.jsonl", f'{{"a": {LONG}}}\n{{}}', "a.jsonl line 1 has a number with more than", id="long"),
        pytest.param("a.json", f'[{{}},\n{{"a": {LONG}}}]', "a.json line 2 .* a number with more", id="long in array"),
        pytest.param("a.json", f'{{\n"a": {LONG}\n}}', "a.json line 1 .* a number with more", id="long indented"),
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


def test_a_date_in_a_chinese_format_is_not_read_as_its_number(tmp_path: Path) -> None:
    file = save_workbook(tmp_path / "a.xlsx", data=[["text"], [datetime.date(2024, 1, 2)]])
    with pytest.raises(ConfigurationError, match="row 2 has a date"):
        read(edit_workbook(file, '<xf numFmtId="164"', '<xf numFmtId="31"'))


@pytest.mark.parametrize("hidden", [(), (2,), (3,)])
def test_a_merged_record_counts_once(tmp_path: Path, hidden: tuple[int, ...]) -> None:
    rows = [["prompt", "completion", "tag"], ["a", "b", "x"], [None, None, "y"], [None, None, "z"], ["a", "b"], [None]]
    records = read(save_workbook(tmp_path / "a.xlsx", "A2:A4 B2:B4 A5:A6 B5:B6", hidden, data=rows))
    assert [(record["prompt"], record["completion"]) for record in records] == [("a", "b")] * 2


def test_hidden_rows_are_left_out_with_a_note(tmp_path: Path) -> None:
    notes: list[str] = []
    file = save_workbook(tmp_path / "a.xlsx", hidden=(3, 4, 6), data=[["text"], ["a"], ["b"], ["c"], ["d"]])
    assert read(file, notes=notes) == [{"text": "a"}, {"text": "d"}]
    assert notes == [f"{file} sheet 'data' row 3 is hidden, so it is left out (2 hidden rows in all)"]


def test_cell_beside_the_table_makes_no_record(tmp_path: Path) -> None:
    notes: list[str] = []
    file = save_workbook(tmp_path / "a.xlsx", data=[["text"], ["a"], [None, None, "x"], ["b"]])
    assert read(file, notes=notes) == [{"text": "a"}, {"text": "b"}]
    assert len(notes) == 1 and "row 3 has cells only in columns without a header" in notes[0]


def test_the_gaps_before_distant_cells_are_not_filled(tmp_path: Path) -> None:
    far = '<row r="2000000000"><c r="A2000000000"><v>1</v></c><c r="XFD2000000000"><v>2</v></c></row></sheetData>'
    file = edit_workbook(
        save_workbook(tmp_path / "a.xlsx", data=[["text"], ["a"]]), "</row></sheetData>", "</row>" + far
    )
    assert read(file) == [{"text": "a"}, {"text": "1", "column 16384": "2"}]


def test_ambiguous_and_large_workbooks_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = save_workbook(tmp_path / "a.xlsx", train=[["text"], ["a"]], test=[["text"], ["b"]])
    with pytest.raises(ConfigurationError, match="has records in the sheets 'train', 'test'"):
        read(file)
    monkeypatch.setattr(workbooks, "MAX_STYLE_BYTES", 100)
    with pytest.raises(ConfigurationError, match=r"of styles in xl/styles\.xml, which is the limit"):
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
