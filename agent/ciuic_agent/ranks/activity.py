"""Observation of the work that a custom script does between its steps: collectives, forward passes and I/O.

TCP traffic is read per connection through sock_diag(7), which needs no privileges. /proc/PID/io omits `send` and
`recv`, and the counters of a network interface include the agent's own uploads. The few counters that are needed are
decoded here, because pyroute2's `DiagSocket` decodes every field of every connection, which takes about 10 times as
long.
"""

import os
import socket
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from ciuic.ipc.progress import Activity
from ciuic.system import procfs
from ciuic_agent.threads import BackgroundCall
from ciuic_api.wire.messages import RankState

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_DUMP_REQUEST = 0x301
_INET_DIAG_INFO = 2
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
    if not inodes:
        return {}
    traffic = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError, struct.error, KeyError):
            for message in _dump_connections(family):
                (inode,) = _INODE.unpack_from(message)
                if inode in inodes:
                    attributes = dict(_split_records(message[_INODE.size :], _ATTRIBUTE_HEADER))
                    traffic[inode] = Traffic(*_COUNTERS.unpack_from(attributes[_INET_DIAG_INFO]))
    return traffic


def _list_socket_inodes(pid: int) -> Iterator[int]:
    for target in procfs.list_open_files(pid) or ():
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


SAMPLE_INTERVAL_SECONDS = 1.5
MIN_IO_BYTES_PER_SECOND = 100_000
"""Slower I/O is ignored, because loggers and metric collectors keep running in a hung process."""
MIN_SEGMENT_BYTES = 512
"""TCP traffic with a smaller average payload is polling or keepalives, which a large hung job can produce at any
rate."""
IO_COUNTERS = ("rchar", "wchar", "read_bytes", "write_bytes")
"""The first pair in /proc/PID/io covers all file systems. The second also covers memory-mapped files."""
WRITE_COUNTERS = ("wchar", "write_bytes")
RECENT_WRITE_SECONDS = 10.0
RECENT_STEP_SECONDS = 20.0
INSPECTION_SECONDS = 3.0
"""I/O is ignored for this long after a diagnostics request, which makes the rank write its flight recorder to a
file."""
TRAILING_OUTPUT_SECONDS = 30.0
"""Output this soon after the last progress belongs to that progress and is no sign of further work."""
RECENT_OUTPUT_SECONDS = 600.0


@dataclass(frozen=True)
class ProcessSample:
    """The cumulative I/O of a rank and its descendants, and whether any of them is stopped by a signal."""

    io_bytes: int = 0
    stopped: bool = False
    connections: dict[int, Traffic] = field(default_factory=dict)

    def count_bytes_since(self, earlier: "ProcessSample") -> int:
        """Return the bytes of file I/O and bulk TCP transfers since an earlier sample."""
        total = max(0, self.io_bytes - earlier.io_bytes)
        for inode, after in self.connections.items():
            before = earlier.connections.get(inode, Traffic())
            for size_bytes, segments in (
                (after.sent_bytes - before.sent_bytes, after.sent_segments - before.sent_segments),
                (after.received_bytes - before.received_bytes, after.received_segments - before.received_segments),
            ):
                if size_bytes >= segments * MIN_SEGMENT_BYTES:
                    total += size_bytes
        return total


def _list_process_tree(pid: int) -> Sequence[int]:
    return pid, *procfs.list_descendants(pid)


@dataclass
class ActivityTracker:
    """Tracks when one rank was last active. All times are in monotonic seconds."""

    sampler: BackgroundCall[tuple[ProcessSample, float]] = field(default_factory=BackgroundCall)
    """Reads the rank's processes, and returns the sample with the time of its request."""
    list_pids: Callable[[int], Sequence[int]] = _list_process_tree
    """Returns the processes that do the work of the rank with this PID."""
    _counters: Activity = field(default_factory=Activity)
    _has_run_model: bool = False
    _active_at: float = float("-inf")
    _sample: ProcessSample | None = None
    _sampled_at: float = 0.0
    _ignore_io_until: float = 0.0

    def begin_inspection(self, now: float) -> None:
        """Keep the collection of diagnostics from ending the stall that it investigates."""
        self._ignore_io_until = now + INSPECTION_SECONDS

    def update(self, state: RankState, pid: int, counters: Activity, last_output_at: float, now: float) -> RankState:
        """Return the state of a running rank with its idle times measured from its last activity."""
        if counters != self._counters:
            self._counters = counters
            self._has_run_model |= counters.forward_passes > 1  # Importing PyTorch sets the counter to 1.
            self._active_at = now
        if max(state.stalled_seconds, state.no_output_seconds) < SAMPLE_INTERVAL_SECONDS:
            self._sample = None  # Scanning /proc is unnecessary while the rank makes progress.
            self.sampler.take_result()
        else:
            self._collect_sample(now)
            if now - self._sampled_at >= SAMPLE_INTERVAL_SECONDS:
                self.sampler.start(lambda: (sample_processes(self.list_pids(pid)), now))
                self._collect_sample(now)
        idle_seconds = now - self._active_at
        stalled_seconds = min(state.stalled_seconds, idle_seconds)
        return replace(
            state,
            stalled_seconds=stalled_seconds,
            no_output_seconds=min(state.no_output_seconds, idle_seconds),
            instrumented=counters != Activity(),
            has_run_model=self._has_run_model,
            stopped=self._sample is not None and self._sample.stopped,
            printing=now - last_output_at < min(RECENT_OUTPUT_SECONDS, stalled_seconds - TRAILING_OUTPUT_SECONDS),
        )

    def _collect_sample(self, now: float) -> None:
        result = self.sampler.take_result()
        if result is None:
            return
        sample, sampled_at = result
        if self._sample is not None and self._sampled_at >= self._ignore_io_until:
            bytes_per_second = sample.count_bytes_since(self._sample) / (sampled_at - self._sampled_at)
            if bytes_per_second >= MIN_IO_BYTES_PER_SECOND:
                self._active_at = now
        self._sample = sample
        self._sampled_at = sampled_at


@dataclass
class WriteMeter:
    """Tells whether the processes of a stopping pod are writing a save, to a file or over the network.

    Ranks that ignore the stop may write too, so nothing counts while their steps advance.
    """

    sampler: BackgroundCall[tuple[ProcessSample, float]] = field(default_factory=BackgroundCall)
    list_pids: Callable[[], Sequence[int]] = lambda: procfs.list_descendants(os.getpid())
    _sample: ProcessSample | None = None
    _sampled_at: float = float("-inf")
    _written_at: float = float("-inf")
    _steps: Sequence[int] = ()
    _stepped_at: float = float("-inf")

    def poll(self, steps: Sequence[int], now: float) -> bool:
        """Measure again, and return whether data was written in the last RECENT_WRITE_SECONDS."""
        if steps != self._steps:
            self._steps = steps
            self._stepped_at = now
        if (result := self.sampler.take_result()) is not None:
            sample, sampled_at = result
            min_bytes = MIN_IO_BYTES_PER_SECOND * (sampled_at - self._sampled_at)
            if self._sample is not None and sample.count_bytes_since(self._sample) >= min_bytes:
                self._written_at = now
            self._sample = sample
            self._sampled_at = sampled_at
        if now - self._sampled_at >= SAMPLE_INTERVAL_SECONDS:
            self.sampler.start(lambda: (_sample_writes(self.list_pids()), now))
        return now - self._written_at < RECENT_WRITE_SECONDS and now - self._stepped_at >= RECENT_STEP_SECONDS


def _sample_writes(members: Sequence[int]) -> ProcessSample:
    sample = sample_processes(members, WRITE_COUNTERS)
    sent = {inode: traffic._replace(received_bytes=0) for inode, traffic in sample.connections.items()}
    return ProcessSample(sample.io_bytes, connections=sent)


def sample_processes(members: Sequence[int], io_counters: Sequence[str] = IO_COUNTERS) -> ProcessSample:
    """Read processes from /proc. Those that have exited or cannot be read are left out."""
    io_bytes = 0
    stopped = False
    for member in members:
        counters = procfs.read_fields(member, "io")
        io_bytes += sum(int(counters.get(name, 0)) for name in io_counters)
        stopped = stopped or procfs.read_fields(member, "status").get("State", "").startswith("T")
    return ProcessSample(io_bytes, stopped, read_traffic(members))
