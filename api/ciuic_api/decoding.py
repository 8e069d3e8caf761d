"""Turns the bytes of a user's file into text. Windows and spreadsheets save UTF-16 and GB18030 as well as UTF-8.

charset_normalizer judges a sample that ends at a line, and the whole file is then decoded with that encoding.
"""

import codecs
import io
import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

from charset_normalizer import from_bytes

UTF_8 = "UTF-8"
ENCODINGS = {"utf_8": UTF_8, "utf_16": "UTF-16", "gb2312": "GB18030", "gb18030": "GB18030"}
"""The library's candidates in the order of preference, and the encoding of each. GB2312 is a subset of GB18030."""
MIN_GB18030_USAGE = 0.05
"""A stray byte before a letter is valid GB18030, though not valid GB2312. A sample that needs the larger set must
therefore have this many multibyte characters per byte."""
SAMPLE_BYTES = 64 * 1024
BYTE_ORDER_MARK = "\ufeff"
_DAMAGE = "\udcff"
"""This stands for bad bytes. A strict decoder fails for a whole buffer, and could not name the line."""
_MARK_DAMAGE = "ciuic.mark_damage"
codecs.register_error(_MARK_DAMAGE, lambda error: (_DAMAGE, error.end))  # type: ignore[attr-defined]

OnNote = Callable[[str], object]
"""Receives a sentence for the user about how a file is read."""


class DecodingError(ValueError):
    """A file has bytes that are not text. The message names the file, the line and the remedy."""


def read_sample(stream: IO[bytes]) -> bytes:
    """Read the start of a stream, up to the end of a line."""
    sample = stream.read(SAMPLE_BYTES) + stream.readline()
    if sample.startswith(codecs.BOM_UTF16_LE):  # Its line feed has a second byte.
        sample += stream.read(len(sample) % 2)
    return sample


def detect_encoding(sample: bytes) -> str:
    """Return the encoding of a sample. If none fits, it is UTF-8, whose decoder finds the damaged line."""
    # With a threshold, the library would reject valid UTF-8 that looks unusual, and read "¿Qué?" as Chinese.
    matches = from_bytes(sample, cp_isolation=list(ENCODINGS), threshold=math.inf, preemptive_behaviour=False)
    usages = {name: match.multi_byte_usage for match in matches for name in match.could_be_from_charset}
    if usages.get("gb18030", 0) < MIN_GB18030_USAGE:
        usages.pop("gb18030", None)
    return next((encoding for name, encoding in ENCODINGS.items() if name in usages), UTF_8)


def decode_lines(
    stream: IO[bytes], name: str, on_note: OnNote, *, keeps_line_ends: bool = False, is_strict: bool = True
) -> Iterator[str]:
    """Yield the lines of a file of any size, and report an encoding other than UTF-8.

    Raises DecodingError for a damaged byte, or replaces it if `is_strict` is false.
    """
    sample = read_sample(stream)
    encoding = detect_encoding(sample)
    if encoding != UTF_8:
        on_note(f"{name} is read as {encoding}")
    whole = io.BufferedReader(_RewoundStream(sample, stream))
    lines = io.TextIOWrapper(whole, encoding, _MARK_DAMAGE if is_strict else "replace", "" if keeps_line_ends else None)
    for number, line in enumerate(lines, 1):
        if _DAMAGE in line:
            raise DecodingError(
                f"{name} line {number} is not {encoding} text (column {line.index(_DAMAGE) + 1}), so the file is"
                " damaged or has another encoding; correct the line, or save the file as UTF-8"
            )
        yield line.removeprefix(BYTE_ORDER_MARK) if number == 1 else line


def read_text(file: Path, on_note: OnNote = lambda note: None, *, is_strict: bool = True) -> str:
    """Return the text of a small file. Raises OSError and DecodingError.

    A list of packages or patterns is not read strictly, because a comment in another encoding does no harm.
    """
    with file.open("rb") as stream:
        return "".join(decode_lines(stream, str(file), on_note, is_strict=is_strict))


class _RewoundStream(io.RawIOBase):
    """Gives the sample and then the rest of a stream, which may be unable to seek."""

    def __init__(self, sample: bytes, rest: IO[bytes]) -> None:
        self._sample = io.BytesIO(sample)
        self._rest = rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any, /) -> int:
        data = self._sample.read(len(buffer)) or self._rest.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)
