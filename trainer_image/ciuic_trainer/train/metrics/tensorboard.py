"""Writes curves as TensorBoard reads them, without any library. Used by trackers.py.

A file is a row of records, each with its length and two checksums. A record is one event as a protobuf message: a time, a step
and the numbers of that step by name. So little of both formats is needed that it stands here.
"""

import struct
import time
from collections.abc import Mapping
from pathlib import Path

from .rotating_file import Parts

VERSION = "brain.Event:2"
"""Said by the first event of a file."""
_POLYNOMIAL = 0x82F63B78
"""CRC-32C, lowest bit first."""
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
"""How a field of a message is written."""


class EventFile:
    def __init__(self, folder: Path) -> None:
        began = round(time.time())
        version = _record(_bytes(3, VERSION.encode()))
        self._parts = Parts(folder, lambda number: f"events.out.tfevents.{began}.{number:05d}", version)

    def add(self, step: int, numbers: Mapping[str, float]) -> None:
        values = (_bytes(1, name.encode()) + _key(2, _FIXED32) + struct.pack("<f", n) for name, n in numbers.items())
        summary = _bytes(5, b"".join(_bytes(1, value) for value in values))
        self._parts.write(_record(_key(2, _VARINT) + _varint(step) + summary))


def _record(what: bytes) -> bytes:
    event = _key(1, _FIXED64) + struct.pack("<d", time.time()) + what
    length = struct.pack("<Q", len(event))
    return length + _checksum(length) + event + _checksum(event)


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ _TABLE[(crc ^ byte) & 0xFF]
    return crc ^ 0xFFFFFFFF


def _remainder(byte: int) -> int:
    for _ in range(8):
        byte = byte >> 1 ^ (_POLYNOMIAL if byte & 1 else 0)
    return byte


_TABLE = tuple(map(_remainder, range(256)))


def _checksum(data: bytes) -> bytes:
    """Turned and shifted, so that a checksum of data that holds checksums is worth something."""
    crc = crc32c(data)
    return struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF)


def _key(field: int, kind: int) -> bytes:
    return bytes([field << 3 | kind])


def _bytes(field: int, data: bytes) -> bytes:
    return _key(field, _BYTES) + _varint(len(data)) + data


def _varint(number: int) -> bytes:
    """Seven bits at a time, the lowest first; the eighth says that more follow."""
    found = bytearray()
    while number > 0x7F:
        found.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*found, number])
