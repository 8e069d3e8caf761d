"""Reads the traffic counters of TCP connections through sock_diag(7), which needs no privileges.

/proc/PID/io omits `send` and `recv`, and the counters of a network interface include the agent's own uploads.
"""

import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST, _INET_DIAG_INFO = 4, 20, 0x301, 2
_CONNECTED_STATES = sum(1 << state for state in (1, 4, 5, 8))
"""These are ESTABLISHED and the half-closed states FIN_WAIT1, FIN_WAIT2 and CLOSE_WAIT."""
_REQUEST = struct.Struct("=IHH8xBBBxI48x")  # nlmsghdr and inet_diag_req_v2
_MESSAGE_HEADER = struct.Struct("=IH10x")
_ATTRIBUTE_HEADER = struct.Struct("=HH")
_INODE = struct.Struct("=68xI")  # inet_diag_msg
_COUNTERS = struct.Struct("=120xQQ16xII")  # tcp_info


class Traffic(NamedTuple):
    """The cumulative payload of one connection. Keepalive probes and acknowledgments are not included."""

    sent_bytes: int = 0
    received_bytes: int = 0
    received_segments: int = 0
    sent_segments: int = 0


def read_traffic(pids: Iterable[int]) -> dict[int, Traffic]:
    """Return the traffic of the processes' open connections by inode. It is empty if the kernel does not provide it."""
    inodes = {inode for pid in pids for inode in _list_socket_inodes(pid)}
    traffic = {}
    for family in (socket.AF_INET, socket.AF_INET6) if inodes else ():
        with suppress(OSError, struct.error, KeyError):
            for message in _dump_connections(family):
                (inode,) = _INODE.unpack_from(message)
                if inode in inodes:
                    attributes = dict(_split_records(message[_INODE.size :], _ATTRIBUTE_HEADER))
                    traffic[inode] = Traffic(*_COUNTERS.unpack_from(attributes[_INET_DIAG_INFO]))
    return traffic


def _list_socket_inodes(pid: int) -> Iterator[int]:
    with suppress(OSError):
        for descriptor in Path("/proc", str(pid), "fd").iterdir():
            with suppress(OSError):
                target = str(descriptor.readlink())
                if target.startswith("socket:["):
                    yield int(target.removeprefix("socket:[").removesuffix("]"))


def _dump_connections(family: int) -> Iterator[bytes]:
    header = (_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST)
    request = _REQUEST.pack(*header, family, socket.IPPROTO_TCP, 1 << (_INET_DIAG_INFO - 1), _CONNECTED_STATES)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as netlink:
        netlink.settimeout(1.0)
        netlink.send(request)
        while data := netlink.recv(1 << 16):
            for kind, message in _split_records(data, _MESSAGE_HEADER):
                if kind != _SOCK_DIAG_BY_FAMILY:  # The dump has ended or failed.
                    return
                yield message


def _split_records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each netlink message or attribute. Records are aligned to 4 bytes."""
    offset = 0
    while offset < len(data):
        length, kind = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += max(header.size, length + -length % 4)
