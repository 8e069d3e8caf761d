"""Tests that text is the same in each supported encoding, and that damage is refused with its line."""

import io

import pytest

from ciuic_api.decoding import SAMPLE_BYTES, DecodingError, decode_lines


def decode(content: bytes) -> tuple[str, list[str]]:
    notes: list[str] = []
    return "".join(decode_lines(io.BytesIO(content), "a", notes.append)), notes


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
    assert decode(content) == (text, [f"a is read as {shown}"] if shown else [])


@pytest.mark.parametrize("text", ["", "¿Qué? ¡Sí!", "\0\1\2 ├── é", "# coding: gbk\n你好"])
def test_valid_utf_8_is_never_read_as_something_else(text: str) -> None:
    assert decode(text.encode()) == (text, [])


@pytest.mark.parametrize("lines", [2, SAMPLE_BYTES])
@pytest.mark.parametrize("damaged", [b"an \xe1nswer", "它叫蓝鲸".encode()[1:], b"it\x92s"])
def test_a_damaged_byte_is_refused_with_its_line(lines: int, damaged: bytes) -> None:
    with pytest.raises(DecodingError, match=f"a line {lines + 1} is not UTF-8 text"):
        decode(b"a whole line\n" * lines + damaged + b"\n")
