"""Collection of diagnostics from stalled or failed ranks before they are killed.

py-spy reads stack traces from a rank's memory. The rank is neither signaled nor paused, so this works even if it is
stopped or holds the GIL in native code. Only the flight recorder dump needs the rank's cooperation, and collection does
not wait for it.
"""

import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePosixPath
from typing import Annotated, Any

import msgspec
from msgspec.structs import asdict

from ciuic.ipc import flight_recorder, fork_points
from ciuic.system import cgroup_memory, procfs
from ciuic.system.procfs import list_descendants
from ciuic_agent.ranks.activity import read_traffic
from ciuic_agent.ranks.reporting import RankInfo
from ciuic_api.frames import is_wrapper
from ciuic_api.signatures import SIGNATURES, Scope
from ciuic_api.wire.messages import (
    MAX_OUTPUT_LINE_CHARACTERS,
    MAX_OUTPUT_LINES,
    Collective,
    RankOutput,
    Stack,
    Transfer,
)
from ciuic_store.backends.transfers import run_concurrently

SAMPLE_INTERVAL_SECONDS = 1.0
MAX_SEARCHED_CHARACTERS = 16_000
MAX_CHILDREN = 64
"""At most this many child processes are inspected per rank, which usually fits between the rank's two stack samples."""
CHILDREN_TIMEOUT_SECONDS = 3.0
"""No further child processes are inspected once the inspection of a rank has taken this long."""
MAX_COLLECTIVES = 100
MAX_OUTPUT_CHARACTERS = 8 * 1024
"""The ranks of a pod share this much output in a report."""
MAX_FILE_CHARACTERS = 64 * 1024
POD_FILES = (
    "/sys/fs/cgroup/memory.events",
    "/sys/fs/cgroup/memory.pressure",
    "/sys/fs/cgroup/memory/memory.oom_control",
    "/proc/loadavg",
    "/proc/meminfo",
)
"""The cgroup v2, cgroup v1 and /proc files that are included in diagnostics if they exist."""


def summarize_ranks(targets: Sequence[RankInfo]) -> dict[str, Any]:
    """Return the exit code, progress and last log lines of each rank after a failure, without inspecting any
    process."""
    ranks = [{"rank": entry.rank, "exit_code": entry.exit_code, **_describe_progress(entry)} for entry in targets]
    return {"ranks": ranks, **_inspect_pod()}


def select_output(targets: Sequence[RankInfo]) -> tuple[RankOutput, ...]:
    """Return the last lines of each rank for the operator. They were redacted when they were read."""
    selected = []
    for target in targets:
        lines = [line[:MAX_OUTPUT_LINE_CHARACTERS] for line in target.lines[-MAX_OUTPUT_LINES:]]
        while sum(map(len, lines)) > MAX_OUTPUT_CHARACTERS // len({other.rank for other in targets}):
            del lines[0]
        if lines:
            selected.append(
                RankOutput(rank=target.rank, lines=tuple(lines), signature=_find_hardware_error(target.lines))
            )
    return tuple(selected)


def _find_hardware_error(lines: Sequence[str]) -> str:
    text = "\n".join(lines)[-MAX_SEARCHED_CHARACTERS:]
    for signature in SIGNATURES:
        if signature.scope is Scope.NODE and signature.pattern and re.search(signature.pattern, text):
            return signature.name
    return ""


def _inspect_pod() -> dict[str, Any]:
    """Return the pod's memory usage and the kernel's memory and load statistics."""
    files = {path: text for path in POD_FILES if (text := _read_file(path))}
    return {"memory": vars(cgroup_memory.read_memory_stats()), "pod": files}


def _describe_progress(target: RankInfo) -> dict[str, Any]:
    details = {"progress": dict(target.progress), "last_lines": list(target.lines)}
    if target.process:
        return {"process": target.process, **details}
    return details


def inspect_ranks(targets: Sequence[RankInfo]) -> tuple[tuple[Stack, ...], dict[str, Any]]:
    """Inspect all running ranks in parallel.

    Returns stack summaries for the operator and the full diagnostics document. This takes about two seconds, and at
    most seven even if processes cannot be read.
    """
    running = [(target.pid, target) for target in targets if target.pid is not None]
    results = run_concurrently(
        lambda entry: _inspect_rank(entry[0], entry[1], len(running)), running, len(running) or 1
    )
    return tuple(summary for summary, _ in results), {"ranks": [details for _, details in results], **_inspect_pod()}


def skip_parent(pid: int) -> int:
    """Return the worker of a process that has just reached its fork point, or else the process itself."""
    if _read_file(f"/proc/{pid}/comm").strip() != fork_points.PROCESS_NAME:
        return pid
    return min(list_descendants(pid), default=pid)


def _inspect_rank(root_pid: int, target: RankInfo, rank_count: int) -> tuple[Stack, dict[str, Any]]:
    """Sample a rank's stacks twice to see whether it is progressing, and inspect its children in between.

    The process that writes the progress record is preferred, because `root_pid` may be a wrapper shell.
    """
    reporting_pid = target.progress.get("pid", target.worker_pid)  # initially the agent's PID for the built-in trainer
    descendant_pids = list_descendants(root_pid)
    pid = skip_parent(reporting_pid if reporting_pid in descendant_pids else root_pid)
    started_at = time.monotonic()
    initial_cpu_seconds = _read_cpu_seconds(pid)
    flight_recorder.request_dump(target.collectives_file)
    before, _ = read_stacks(pid)
    second_sample_at = time.monotonic() + SAMPLE_INTERVAL_SECONDS
    others = [child for child in descendant_pids if child != pid]
    children = _inspect_children(others, started_at + CHILDREN_TIMEOUT_SECONDS)
    time.sleep(max(0.0, second_sample_at - time.monotonic()))
    pid = skip_parent(pid)
    state = _read_process_state(pid)
    after, stack_error = read_stacks(pid)
    main_frames = _select_frames(after or before)
    elapsed = max(time.monotonic() - started_at, 0.001)
    calls, transfers = read_dump(target.collectives_file)
    cpu_share = round(max(0.0, _read_cpu_seconds(pid) - initial_cpu_seconds) / elapsed, 2)
    summary = Stack(
        rank=target.rank,
        process=target.process,
        group=target.group,
        process_state=state,
        cpu_share=cpu_share,
        busy_children=any(child["process_state"] in ("R", "D") for child in children["children"]),
        has_traffic_counters=bool(read_traffic([pid])),
        frames=main_frames,
        collectives=select_for_report(calls, rank_count),
        transfers=transfers,
    )
    details = {
        "rank": target.rank,
        "pid": pid,
        "process_state": state,
        "waits_in_kernel": _read_file(f"/proc/{pid}/wchan"),
        "cpu_share": cpu_share,
        "stacks": [[asdict(thread) for thread in threads] for threads in (before, after)],
        "unread": stack_error,
        "collectives": [asdict(call) for call in calls[-MAX_COLLECTIVES:]],
        "transfers": [asdict(transfer) for transfer in transfers],
        **children,
        **_describe_progress(target),
    }
    return summary, details


def _select_frames(threads: "Sequence[ThreadStack]") -> tuple[str, ...]:
    """Return the frames of the main thread, unless it only serves a Ray actor whose methods run in other threads."""
    if not threads:
        return ()
    main = threads[0].frames
    if not main or not main[0].endswith(" main_loop"):
        return main
    executors = [thread.frames for thread in threads[1:] if thread.name.startswith(("AsyncIO", "Dummy"))]
    return max(filter(None, executors), key=len, default=main)


def _inspect_children(pids: list[int], deadline: float) -> dict[str, Any]:
    """Return the state and stacks of child processes, such as data loader workers, and the number skipped."""
    children = [
        {
            "pid": child,
            "name": _read_file(f"/proc/{child}/comm").strip(),
            "process_state": _read_process_state(child),
            "waits_in_kernel": _read_file(f"/proc/{child}/wchan"),
            "stacks": [asdict(thread) for thread in read_stacks(child)[0]],
        }
        for child in pids[:MAX_CHILDREN]
        if time.monotonic() < deadline
    ]
    return {"children": children, "children_left_out": len(pids) - len(children)}


def _read_process_state(pid: int) -> str:
    stat = procfs.read_stat(pid)
    return stat.state if stat is not None else ""


def _read_cpu_seconds(pid: int) -> float:
    stat = procfs.read_stat(pid)
    return stat.cpu_seconds if stat is not None else 0.0


def _read_file(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")[:MAX_FILE_CHARACTERS]
    except OSError:
        return ""


# --- Python stack traces, read from another process's memory with py-spy ---

READ_TIMEOUT_SECONDS = 2.0
"""The timeout for py-spy. It usually needs 16 ms, but can block on a process that is stuck in the kernel."""
PATH_PARTS = 3


class Frame(msgspec.Struct, frozen=True):
    name: str
    filename: str
    line: int


class Thread(msgspec.Struct, frozen=True):
    """The relevant fields of one thread in py-spy's JSON output."""

    frames: list[Frame]
    os_thread_id: int | None = None
    thread_name: str | None = None
    owns_gil: bool = False


class ThreadStack(msgspec.Struct, frozen=True):
    name: str
    holds_gil: bool
    frames: tuple[str, ...]
    """The stack frames in the form `file:line function`, innermost first."""


def read_stacks(pid: int) -> tuple[tuple[ThreadStack, ...], str]:
    """Return the stacks of a process, main thread first, and an error message if they could not be read."""
    program = shutil.which(str(Path(sys.executable).with_name("py-spy"))) or "py-spy"  # as with `pip install --user`
    command = [program, "dump", "--nonblocking", "--json", "--pid", str(pid)]
    try:
        # The exit code is unreliable, because the agent may reap the child before `run` does.
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=READ_TIMEOUT_SECONDS, check=False
        )
        threads = msgspec.json.decode(result.stdout or b"[]", type=list[Thread])
    except (OSError, subprocess.TimeoutExpired, msgspec.DecodeError) as error:
        return (), str(error)
    if not threads:
        return (), result.stderr.decode(errors="replace").strip()
    threads.sort(key=lambda thread: (thread.os_thread_id != pid, thread.thread_name != "MainThread"))
    return tuple(_convert_thread(thread) for thread in threads), ""


def _convert_thread(thread: Thread) -> ThreadStack:
    frames = tuple(frame for frame in map(format_frame, thread.frames) if not is_wrapper(frame))
    return ThreadStack(thread.thread_name or "", thread.owns_gil, frames)


def format_frame(frame: Frame) -> str:
    return f"{_shorten_path(frame.filename)}:{frame.line} {frame.name}"


def _shorten_path(path: str) -> str:
    """Shorten a source path to its last components, such as `distributed/nn/functional.py`."""
    return str(PurePosixPath(*PurePosixPath(path).parts[-PATH_PARTS:]))


# --- Reads a rank's recent collectives from its PyTorch flight recorder dump ---

RECENT_CALLS_PER_GROUP = 2
"""This many of each process group's newest collectives are reported, whether or not they have completed."""
MAX_REPORTED_CALLS = 1024
"""Limits the collectives in a pod's report. With several kinds of parallelism, each rank can be in about 20 process
groups."""
_TRANSFER = re.compile(r"(send|recv)(?: \d+(?:->|<-)(\d{1,9}))?")
"""Matches names such as `send 0->1` and `recv 1<-0`, in which the second number is the peer's rank in the group."""


class _Entry(msgspec.Struct, frozen=True):
    """The fields that we use from one entry of a PyTorch flight recorder dump."""

    process_group: tuple[str, str]
    collective_seq_id: int
    profiling_name: str
    is_p2p: bool = False
    retired: bool = False


class _Record(msgspec.Struct, frozen=True):
    entries: list[_Entry] = []
    members: dict[str, list[Annotated[int, msgspec.Meta(ge=0, le=2**31)]]] = {}


def read_dump(file: Path) -> tuple[tuple[Collective, ...], tuple[Transfer, ...]]:
    """Return the collectives and the unfinished transfers in a rank's dump, oldest first.

    Both are empty without a dump.
    """
    try:
        records = [msgspec.json.decode(dump, type=_Record) for dump in file.read_bytes().splitlines()]
    except (OSError, msgspec.DecodeError):
        return (), ()
    entries = [entry for record in records for entry in record.entries]
    members = {name: ranks for record in records for name, ranks in record.members.items()}
    collectives = []
    follows_transfer = False
    for entry in entries:
        # The entry that closes a batch of transfers is not marked as one, and repeats the number of the previous
        # collective.
        closes_batch = follows_transfer and entry.profiling_name.endswith(":coalesced")
        if not entry.is_p2p and not closes_batch:
            collectives.append(_to_collective(entry))
        follows_transfer = entry.is_p2p
    return tuple(collectives), _find_unfinished_transfers(entries, members)


def _find_unfinished_transfers(entries: Sequence[_Entry], members: dict[str, list[int]]) -> tuple[Transfer, ...]:
    """Return the distinct sends and receives that have not finished.

    The operations of a batch are never marked as finished themselves. An entry named `coalesced` follows and stands for
    them.
    """
    unfinished: list[Transfer] = []
    batched: dict[str, list[Transfer]] = {}
    for entry in entries:
        group = entry.process_group[0]
        operation = entry.profiling_name.rpartition(":")[2]
        if operation == "coalesced":
            batch = batched.pop(group, [])
            if not entry.retired:
                unfinished += batch
        elif entry.is_p2p and not entry.retired and (match := _TRANSFER.match(operation)):
            ranks = members.get(group, [])
            peer = None
            if match[2] and int(match[2]) < len(ranks):
                peer = ranks[int(match[2])]
            batched.setdefault(group, []).append(Transfer(is_send=match[1] == "send", peer=peer))
    unfinished += [transfer for batch in batched.values() for transfer in batch]
    return tuple(dict.fromkeys(unfinished))


def _to_collective(entry: _Entry) -> Collective:
    backend, _, operation = entry.profiling_name.rpartition(":")
    return Collective(
        group=f"{backend}:{entry.process_group[0]}",
        number=entry.collective_seq_id,
        operation=operation,
        completed=entry.retired,
    )


def select_for_report(calls: Iterable[Collective], ranks: int) -> tuple[Collective, ...]:
    """Select each process group's first incomplete collective and its newest ones.

    The pod's `ranks` share the size limit.
    """
    groups: dict[str, list[Collective]] = {}
    for call in calls:
        groups.setdefault(call.group, []).append(call)
    selected: list[Collective] = []
    for group in groups.values():
        first_pending = next((call for call in group if not call.completed), None)
        selected += [call for call in group if call is first_pending or call in group[-RECENT_CALLS_PER_GROUP:]]
    return tuple(selected[-MAX_REPORTED_CALLS // ranks :])
