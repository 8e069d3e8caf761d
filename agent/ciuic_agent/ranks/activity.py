"""Observation of the work that a custom script does between its steps: collectives, forward passes and I/O."""

from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc.progress import Activity
from ciuic_agent.ranks.tcp_traffic import Traffic, read_traffic
from ciuic_api.wire.messages import RankState

from .processes import list_descendants

SAMPLE_INTERVAL_SECONDS = 1.5
MIN_IO_BYTES_PER_SECOND = 100_000
"""Slower I/O is ignored, because loggers and metric collectors keep running in a hung process."""
MIN_SEGMENT_BYTES = 512
"""TCP traffic with a smaller average payload is polling or keepalives, which a large hung job can produce at any rate."""
IO_COUNTERS = ("rchar", "wchar", "read_bytes", "write_bytes")
"""The first pair in /proc/PID/io covers all file systems. The second also covers memory-mapped files."""
INSPECTION_SECONDS = 3.0
"""I/O is ignored for this long after a diagnostics request, which makes the rank write its flight recorder to a file."""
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


@dataclass
class ActivityTracker:
    """Tracks when one rank was last active. All times are in monotonic seconds."""

    _counters: Activity = field(default_factory=Activity)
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
            self._counters, self._active_at = counters, now
        if max(state.stalled_seconds, state.no_output_seconds) < SAMPLE_INTERVAL_SECONDS:
            self._sample = None  # Scanning /proc is unnecessary while the rank makes progress.
        elif now - self._sampled_at >= SAMPLE_INTERVAL_SECONDS:
            self._record_sample(sample_process(pid), now)
        idle_seconds = now - self._active_at
        stalled_seconds = min(state.stalled_seconds, idle_seconds)
        return replace(
            state,
            stalled_seconds=stalled_seconds,
            no_output_seconds=min(state.no_output_seconds, idle_seconds),
            instrumented=counters != Activity(),
            stopped=self._sample is not None and self._sample.stopped,
            printing=now - last_output_at < min(RECENT_OUTPUT_SECONDS, stalled_seconds - TRAILING_OUTPUT_SECONDS),
        )

    def _record_sample(self, sample: ProcessSample, now: float) -> None:
        if self._sample is not None and self._sampled_at >= self._ignore_io_until:
            bytes_per_second = sample.count_bytes_since(self._sample) / (now - self._sampled_at)
            if bytes_per_second >= MIN_IO_BYTES_PER_SECOND:
                self._active_at = now
        self._sample, self._sampled_at = sample, now


def sample_process(pid: int) -> ProcessSample:
    """Read a process tree from /proc. Processes that have exited or cannot be read are left out."""
    io_bytes, stopped = 0, False
    members = (pid, *list_descendants(pid))
    for member in members:
        counters = _read_fields(member, "io")
        io_bytes += sum(int(counters.get(name, 0)) for name in IO_COUNTERS)
        stopped = stopped or _read_fields(member, "status").get("State", "").startswith("T")
    return ProcessSample(io_bytes, stopped, read_traffic(members))


def _read_fields(pid: int, name: str) -> dict[str, str]:
    try:
        lines = Path("/proc", str(pid), name).read_text(errors="replace").splitlines()
    except OSError:
        return {}
    return {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}
