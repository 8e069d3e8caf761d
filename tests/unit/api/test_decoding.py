"""Tests that text is the same in each supported encoding, and that damage is refused with its line."""

import io
import subprocess
import sys

import pytest

from ciuic_api.decoding import SAMPLE_BYTES, DecodingError, decode_lines, find_encoding_error

SINGLE_BYTE_ROWS = [
    ("cp1252", "What\u2019s the refund?,You\u2019ll get £20 back."),
    ("cp1252", "Welche Größe passt?,Bitte wählen Sie M."),
    ("cp1251", "Когда вы открыты?,Мы работаем до шести."),
    ("cp1250", "Jak złożyć zamówienie?,Wypełnij formularz."),
    ("cp1254", "Şifremi nas\u0131l değiştiririm?,Ayarlardan."),
    ("cp874", "ร้านเปิดกี่โมง,เปิดเก้าโมงเช้า"),
    ("cp874", "สวัสดี,ขอบคุณ"),  # These bytes are also valid in GB18030.
    ("cp1250", "Wyłącz,Włącz"),  # These are also valid in Big5.
]


def decode(content: bytes, is_table: bool = False, codec: str | None = None) -> tuple[str, list[str]]:
    notes: list[str] = []
    lines = decode_lines(io.BytesIO(content), "a", notes.append, codec=codec, setting="--encoding", is_table=is_table)
    return "".join(lines), notes


@pytest.mark.parametrize(
    "text", ["问题\n", "a: 1  # 注释\n" + "b: 2\n" * 99, "朱镕基在上海😊\n" * SAMPLE_BYTES], ids=len
)
@pytest.mark.parametrize(
    ("codec", "mark", "shown"),
    [
        ("utf-8", "", None),
        ("utf-8", "\ufeff", None),
        ("utf-16-le", "\ufeff", "UTF-16"),
        ("utf-16-be", "\ufeff", "UTF-16"),
        ("gb18030", "", "GB18030"),
    ],
)
def test_each_encoding_gives_the_same_text(text: str, codec: str, mark: str, shown: str | None) -> None:
    content = (mark + text.replace("\n", "\r\n")).encode(codec)
    decoded, notes = decode(content)
    assert decoded == text
    assert [note.partition(",")[0] for note in notes] == ([f"a is read as {shown}"] if shown else [])


@pytest.mark.parametrize("rows", [1, 40])
@pytest.mark.parametrize(
    ("codec", "shown", "row"),
    [
        ("gbk", "GB18030", "你们几点开门,周一到周五上午九点"),
        ("cp950", "Big5", "請問你們幾點開門,週一至週五\uff5e上午九點"),
        ("cp932", "Shift-JIS", "営業時間を教えてください。,平日の午前九時からです。"),
        ("cp949", "Korean (CP949)", "영업 시간이 어떻게 되나요?,평일 오전 9시부터입니다."),
    ],
)
def test_a_table_is_read_in_the_encoding_of_its_region(codec: str, shown: str, row: str, rows: int) -> None:
    text = "instruction,output\r\n" + f"{row}\r\n" * rows
    note = f"a is read as {shown}, so line 2 has {row!r}; if that is wrong, save the file as UTF-8"
    assert decode(text.encode(codec), is_table=True) == (text, [note])


@pytest.mark.parametrize("rows", [1, 40])
@pytest.mark.parametrize("answer", ["北京", "朱镕基", "It is written as 北京 on the signs of the station."])
def test_one_chinese_cell_in_an_english_table_is_chinese(answer: str, rows: int) -> None:
    question = "What is the name that a visitor has asked for and how would you write it in the local script?"
    text = "instruction,output\n" + f"{question},None\n" * 99 + f"{question},{answer}\n" * rows
    assert decode(text.encode("gbk"), is_table=True)[0] == text


@pytest.mark.parametrize("is_table", [False, True])
@pytest.mark.parametrize(("codec", "row"), SINGLE_BYTE_ROWS)
def test_an_ambiguous_encoding_is_refused_with_both_remedies(codec: str, row: str, is_table: bool) -> None:
    saved_as = '"CSV UTF-8"' if is_table else "UTF-8"
    with pytest.raises(DecodingError, match=f"a line 2 is not UTF-8 text .* save the file as {saved_as}, .*--encoding"):
        decode(f"instruction,output\r\n{row}\r\n".encode(codec), is_table)


@pytest.mark.parametrize("ascii_rows", [1, SAMPLE_BYTES // 2])
@pytest.mark.parametrize(("codec", "row"), [*SINGLE_BYTE_ROWS, ("gbk", "Label?,茶"), ("iso2022_jp", "何時?,九時")])
def test_a_named_encoding_applies_to_files_that_are_not_utf_8(codec: str, row: str, ascii_rows: int) -> None:
    text = "a,b\r\n" * ascii_rows + f"{row}\r\n"
    note = f"a is read as {codec}, so line {ascii_rows + 1} has {row!r}; if that is wrong, save the file as UTF-8"
    assert decode(text.encode(codec), True, codec) == (text, [note])
    assert decode(text.encode(codec), False, codec)[0] == text.replace("\r", "")
    assert decode(text.encode(), True, codec) == decode(text.encode("utf-8-sig"), True, codec) == (text, [])
    assert decode(text.encode("utf-16"), True, codec)[0] == text


def test_utf_16_without_a_byte_order_mark_needs_its_byte_order() -> None:
    content = "a,b\n".encode("utf-16-le")
    assert decode(content, codec="utf-16-le")[0] == decode(b"a,b\n", codec="utf-16-le")[0] == "a,b\n"
    with pytest.raises(DecodingError, match="a cannot be read as utf-16"):
        decode(content, codec="utf-16")


def test_damage_is_refused_although_an_encoding_is_named() -> None:
    with pytest.raises(DecodingError, match=f"a line {SAMPLE_BYTES + 1} is not cp1252 text"):
        decode(b"a\n" * SAMPLE_BYTES + b"\x81\n", codec="cp1252")
    whole = "".join(f"Größe {number}\n" for number in range(30)).encode()
    with pytest.raises(DecodingError, match=r"a line 31 is not UTF-8 text .* save the file as UTF-8$"):
        decode(whole + b"it\x92s\n", codec="cp1252")


@pytest.mark.parametrize("codec", ["ansi", "base64", "idna", "undefined", "locale", "a\0"])
def test_only_a_text_encoding_can_be_named(codec: str) -> None:
    assert "does not know as a text encoding" in (find_encoding_error(codec) or "")
    assert find_encoding_error("Windows-1250") is find_encoding_error("utf-16") is None


@pytest.mark.parametrize(("codec", "damage"), [("utf-8", b"\x92s"), ("utf-16-le", b"\0\xdc")])
def test_a_byte_order_mark_holds_for_a_damaged_table(codec: str, damage: bytes) -> None:
    with pytest.raises(DecodingError, match=f"a line 2 is not {codec[:6].upper()} text"):
        decode("\ufefftext\nit".encode(codec) + damage, is_table=True)


def test_later_damage_does_not_change_the_encoding_of_a_table() -> None:
    text = "".join(f"第{number}个问题是什么,这是它的答案\n" for number in range(30))
    with pytest.raises(DecodingError, match="a line 31 is not GB18030 text"):
        decode(text.encode("gbk") + b"\xb0,\n", is_table=True)


def test_ascii_needs_no_import_of_the_detector() -> None:
    code = "import sys; from ciuic_api.decoding import *; detect_encoding(b'a'); print('chardet' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60) == "False\n"


@pytest.mark.parametrize("text", ["", "¿Qué? ¡Sí!", "\0\1\2 ├── é", "# coding: gbk\n你好"])
def test_valid_utf_8_is_never_read_as_something_else(text: str) -> None:
    assert decode(text.encode()) == decode(text.encode(), is_table=True) == (text, [])


@pytest.mark.parametrize("lines", [2, SAMPLE_BYTES])
@pytest.mark.parametrize("damaged", [b"an \xe1nswer", "它叫蓝鲸".encode()[1:], b"it\x92s"])
def test_a_damaged_byte_is_refused_with_its_line(lines: int, damaged: bytes) -> None:
    with pytest.raises(DecodingError, match=f"a line {lines + 1} is not UTF-8 text"):
        decode(b"a whole line\n" * lines + damaged + b"\n")
