"""Tells from a few bytes of a file what it holds and whether it was cut off. The names of directories play no part.

Each function reads at most a few blocks, whatever the size of the file, and tolerates that the script changes it meanwhile.
"""

import ast
import codecs
import enum
import json
import math
import os
import re
import zipfile
import zlib
from pathlib import Path
from typing import BinaryIO, NamedTuple

SAMPLE_BYTES = 4096
_MAX_HEADER_BYTES = 100 * 1024**2
_MEDIA_SIGNATURE = re.compile(
    rb"\x89PNG|\xff\xd8\xff|GIF8|RIFF|OggS|fLaC|%PDF|....ftyp|<\?xml|<svg|<!DOCTYPE", re.DOTALL
)
_DATABASE_SIGNATURE = re.compile(rb"SQLite format 3\x00|........DUCK|[\xcd-\xcf]\x9a\x57\x13", re.DOTALL)
_DATABASE_COMPANIONS = ("-wal", "-shm", "-journal", ".wal")
_PICKLE_START = re.compile(rb"\x80[\x02-\x05]")
_PICKLE_END = re.compile(rb"[abestuR\x85-\x87\x94]\.")
"""Matches an opcode that completes a container or an object, followed by STOP."""


class Kind(enum.Enum):
    BINARY = enum.auto()
    VALUE = enum.auto()
    """Text without a line break, such as a step number or the name of the newest checkpoint. An empty file is one too."""
    JSON = enum.auto()
    LINES = enum.auto()
    """Other text, such as a log, a table or a configuration."""
    MEDIA = enum.auto()
    """An image, a sound, a video or a page."""
    DATABASE = enum.auto()


class Content(NamedTuple):
    kind: Kind
    inode: int = 0


class FileReader:
    """Reads the files of a volume. Tests of the decisions replace it."""

    def read_content(self, path: str) -> Content:
        try:
            with Path(path).open("rb") as file:
                return Content(_classify(path, file.read(SAMPLE_BYTES)), os.fstat(file.fileno()).st_ino)
        except OSError:
            return Content(Kind.VALUE)

    def read_sample(self, path: str, size_bytes: int) -> int | None:
        """Return a checksum of the start, middle and end of a file's first `size_bytes`. Appending does not change it."""
        checksum = 0
        try:
            with Path(path).open("rb") as file:
                for offset in (0, size_bytes // 2, max(0, size_bytes - SAMPLE_BYTES)):
                    file.seek(offset)
                    checksum = zlib.crc32(file.read(min(SAMPLE_BYTES, size_bytes - offset)), checksum)
        except OSError:
            return None
        return checksum

    def check_end(self, path: str) -> bool | None:
        """Return whether a file has its end, or None if its format does not show that."""
        if Path(path).is_symlink():
            return None
        try:
            with Path(path).open("rb") as file:
                return _check_end(path, file)
        except FileNotFoundError:
            return False
        except PermissionError:
            return None


def _classify(path: str, start: bytes) -> Kind:
    if _DATABASE_SIGNATURE.match(start) or path.endswith(_DATABASE_COMPANIONS):
        return Kind.DATABASE
    if _MEDIA_SIGNATURE.match(start):
        return Kind.MEDIA
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(start)  # The sample may end within a character.
    except UnicodeDecodeError:
        return Kind.BINARY
    if "\0" in text:
        return Kind.BINARY
    has_one_object_per_line = re.match(r"\{.*\}\r?\n\{", text) is not None
    if path.endswith(".json") and not has_one_object_per_line:
        return Kind.JSON
    if "\n" in text or "\r" in text:
        return Kind.LINES
    return Kind.VALUE


def _check_end(path: str, file: BinaryIO) -> bool | None:
    start, size_bytes = file.read(SAMPLE_BYTES), os.fstat(file.fileno()).st_size
    file.seek(max(0, size_bytes - 64))
    end = file.read(64)
    if start.startswith(b"PK\x03\x04"):  # `torch.save`, Keras and NumPy write ZIP files.
        return zipfile.is_zipfile(file)
    if start.startswith(b"\x93NUMPY\x01"):
        return _check_array_end(start, size_bytes)
    if start[8:10] == b'{"' and int.from_bytes(start[:8], "little") <= _MAX_HEADER_BYTES:
        return _check_safetensors_end(file, size_bytes)
    if _PICKLE_START.match(start):
        if _PICKLE_END.fullmatch(end[-2:]):
            return True
        return None  # Raw data can follow a pickle, so another end proves nothing.
    if _classify(path, start) is Kind.JSON and start[:1] in b"{[":
        return end.rstrip().endswith((b"}", b"]"))
    return None


def _check_array_end(start: bytes, size_bytes: int) -> bool | None:
    data_offset = 10 + int.from_bytes(start[8:10], "little")
    try:
        header = ast.literal_eval(start[10:data_offset].decode())
        return bool(size_bytes >= data_offset + math.prod(header["shape"]) * int(header["descr"][2:]))
    except (SyntaxError, ValueError, TypeError, LookupError):
        return None


def _check_safetensors_end(file: BinaryIO, size_bytes: int) -> bool | None:
    file.seek(0)
    header_bytes = int.from_bytes(file.read(8), "little")
    if size_bytes < 8 + header_bytes:
        return False
    try:
        tensors = json.loads(file.read(header_bytes))
        ends = [tensor["data_offsets"][1] for tensor in tensors.values() if "data_offsets" in tensor]
        return bool(size_bytes >= 8 + header_bytes + max(ends))
    except (ValueError, TypeError, LookupError):  # The header is invalid or lists no tensor.
        return None
