"""Turns the bytes of a user's file into text. Windows and spreadsheets save it in the encoding of their region.

chardet judges the text of a sample that is not ASCII, and the whole file is then decoded with that encoding. Encodings
with one byte for each character fit almost any bytes, so they are used only if the user names one.
"""

import codecs
import io
import itertools
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any, NamedTuple


class Encoding(NamedTuple):
    name: str
    codec: str


UTF_8 = Encoding("UTF-8", "utf-8")
ENCODINGS = {
    "utf-8": UTF_8,
    "utf-16": Encoding("UTF-16", "utf-16"),
    "gb18030": Encoding("GB18030", "gb18030"),
    "big5hkscs": Encoding("Big5", "cp950"),  # Windows has other punctuation than the variant of Hong Kong.
    "cp932": Encoding("Shift-JIS", "cp932"),
    "cp949": Encoding("Korean (CP949)", "cp949"),
}
"""The encodings that are detected, by their names in chardet."""
_CANDIDATES = (*ENCODINGS, "cp874", *(f"cp{page}" for page in range(1250, 1259)))
"""A match of Windows' single-byte encodings means a refusal. Without them, "Größe" would have to be Chinese."""
ENCODING_EXAMPLES = "cp1250 for Polish, cp1251 for Russian or cp1252 for German"
SAMPLE_BYTES = 64 * 1024
MAX_EXCERPTS = 20
"""More add no certainty, and a damaged byte in one of them would rule out the file's real encoding."""
MAX_COUNTED_WORDS = 1000
SHOWN_CHARACTERS = 40
"""A note shows this much of a line before and after its first character that is not ASCII."""
BYTE_ORDER_MARK = "\ufeff"
_ENCODED_MARK = re.compile(rb"\xef\xbb\xbf|\xfe\xff|\xff\xfe(?!\0\0)")
_DOUBLE_BYTE = re.compile(rb"[\x80-\xff]{2}")
_NON_ASCII_WORD = re.compile(rb"(?<![0-9@-\xff])[0-9@-\x7f]*+[\x80-\xff][0-9@-\xff]*")
"""It ends only at a byte that cannot be part of a longer character in any of the encodings."""
_NON_ASCII = re.compile(r"[^\0-\x7f]")
_NUL_OR_ESCAPE = re.compile(rb"[\0\x1b]")
_DAMAGE = "\udcff"
"""This stands for bad bytes. A strict decoder fails for a whole buffer, and could not name the line."""
_MARK_DAMAGE = "ciuic.mark_damage"
codecs.register_error(_MARK_DAMAGE, lambda error: (_DAMAGE, error.end))  # type: ignore[attr-defined]

OnNote = Callable[[str], object]
"""Receives a sentence for the user about how a file is read."""


class DecodingError(ValueError):
    """A file has bytes that are not text. The message names the file, the line and the remedy."""


def find_encoding_error(codec: str) -> str | None:
    """Check an encoding that the user has named. The error continues a sentence that starts with the setting."""
    try:
        "a".encode(codec).decode(codec, "replace")
    except (LookupError, ValueError):
        return f"is {codec!r}, which Python does not know as a text encoding; use a name such as {ENCODING_EXAMPLES}"
    return None


def read_sample(stream: IO[bytes]) -> bytes:
    """Read the start of a stream, up to the end of a line."""
    sample = stream.read(SAMPLE_BYTES) + stream.readline()
    if sample.startswith(codecs.BOM_UTF16_LE):  # Its line feed has a second byte.
        sample += stream.read(len(sample) % 2)
    return sample


def detect_encoding(sample: bytes) -> Encoding:
    """Return the encoding of a sample. If none fits, it is UTF-8, whose decoder finds the damaged line."""
    if sample.isascii():
        return UTF_8
    import chardet  # Most files are ASCII, and this import would slow down every command and agent.

    match = chardet.detect(
        _extract_evidence(sample), include_encodings=_CANDIDATES, compat_names=False, no_match_encoding=None
    )
    return ENCODINGS.get(match["encoding"] or "", UTF_8)


def _is_ascii_text(sample: bytes, codec: str) -> bool:
    """Return whether a sample is only ASCII. ISO-2022 and UTF-16 can write other characters with the same bytes."""
    if not sample.isascii():
        return False
    return not _NUL_OR_ESCAPE.search(sample) or sample.decode(codec, "replace") == sample.decode()


def _choose_encoding(sample: bytes, codec: str) -> Encoding:
    """Choose between UTF-8 and the user's encoding, for a sample that is not ASCII text.

    The majority of its words decides. Otherwise one damaged byte would garble all other words of a file in UTF-8.
    """
    words = [word[0] for word in itertools.islice(_NON_ASCII_WORD.finditer(sample), MAX_COUNTED_WORDS)]
    valid = sum(_DAMAGE not in word.decode(UTF_8.codec, _MARK_DAMAGE) for word in words)
    return UTF_8 if words and 2 * valid >= len(words) else Encoding(codec, codec)


def _extract_evidence(sample: bytes) -> bytes:
    """Return the parts of a sample that show its encoding: its byte order mark, or its lines that are not ASCII."""
    if mark := _ENCODED_MARK.match(sample):
        return mark[0]
    excerpts = (excerpt for line in sample.splitlines() if not line.isascii() for excerpt in _split_line(line))
    # chardet rules out Chinese if the same few characters fill the text, as in a column of yes and no.
    distinct: list[bytes] = []
    for excerpt in excerpts:
        if excerpt not in distinct:
            distinct.append(excerpt)
        if len(distinct) == MAX_EXCERPTS:
            break
    # Without the line ends, the first bytes could pass for a file's signature, and the last for a cut character.
    return b"\n" + b" ".join(distinct) + b"\n"


def _split_line(line: bytes) -> Iterator[bytes]:
    """Yield a line without the English words that would outweigh its Chinese ones. A lone accent needs its context."""
    if _DOUBLE_BYTE.search(line):
        yield from (word[0] for word in _NON_ASCII_WORD.finditer(line))
    else:
        yield line


def _describe_encoding(sample: bytes, encoding: Encoding, first_line: int) -> str:
    """Name an encoding, and show the first line whose text depends on it."""
    text = sample.decode(encoding.codec, "replace").removeprefix(BYTE_ORDER_MARK)
    for number, line in enumerate(io.StringIO(text, newline=None), first_line):
        if first := _NON_ASCII.search(line):
            shown = line[max(0, first.start() - SHOWN_CHARACTERS) : first.start() + SHOWN_CHARACTERS].strip()
            return f"{encoding.name}, so line {number} has {shown!r}; if that is wrong, save the file as UTF-8"
    return encoding.name


def decode_lines(
    stream: IO[bytes],
    name: str,
    on_note: OnNote,
    *,
    codec: str | None = None,
    setting: str | None = None,
    is_table: bool = False,
    is_strict: bool = True,
) -> Iterator[str]:
    """Yield the lines of a file of any size, and report an encoding other than UTF-8.

    `codec` is the user's encoding for a file that is not UTF-8 and has no byte order mark, and `setting` says where to
    name it. The lines of a table keep their own ends. Raises DecodingError for a damaged byte, or replaces it if
    `is_strict` is false.
    """
    newline = "" if is_table else None
    first_line = 1
    sample = read_sample(stream)
    if _ENCODED_MARK.match(sample):
        codec = setting = None
    if codec is None:
        encoding = detect_encoding(sample)
    else:
        while _is_ascii_text(sample, codec):
            if not sample:
                return
            ascii_lines = io.StringIO(sample.decode(), newline).readlines()
            yield from ascii_lines
            first_line += len(ascii_lines)
            sample = read_sample(stream)
        sample += read_sample(stream)  # The evidence may have begun only in the last line.
        encoding = _choose_encoding(sample, codec)
        if encoding == UTF_8:  # No other value would change that.
            setting = None
    if encoding != UTF_8:
        on_note(f"{name} is read as {_describe_encoding(sample, encoding, first_line)}")
    remedy = 'save the file as "CSV UTF-8"' if is_table else "save the file as UTF-8"
    if setting is not None:
        remedy += f", or name its encoding in {setting}, such as {ENCODING_EXAMPLES}"
    whole = io.BufferedReader(_RewoundStream(sample, stream))
    lines = io.TextIOWrapper(whole, encoding.codec, _MARK_DAMAGE if is_strict else "replace", newline)
    try:
        for number, line in enumerate(lines, first_line):
            if _DAMAGE in line:
                raise DecodingError(
                    f"{name} line {number} is not {encoding.name} text (column {line.index(_DAMAGE) + 1}), so the file"
                    f" is damaged or has another encoding; correct the line, or {remedy}"
                )
            yield line.removeprefix(BYTE_ORDER_MARK) if number == 1 else line
    except UnicodeError as error:  # For example, "utf-16" demands a byte order mark.
        raise DecodingError(f"{name} cannot be read as {encoding.name} ({error}); {remedy}") from error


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
