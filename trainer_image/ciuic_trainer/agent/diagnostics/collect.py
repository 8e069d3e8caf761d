"""Collection of diagnostics from stalled or failed ranks before they are killed.

Only the flight recorder dump needs the rank's cooperation, and collection does not wait for it.
"""

import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from msgspec.structs import asdict

from ciuic_api.wire.messages import Stack
from ciuic_trainer.agent.ranks.group import Subject
from ciuic_trainer.agent.ranks.processes import descendants
from ciuic_trainer.ipc import flight_recorder
from ciuic_trainer.system import cgroup_memory

from . import stacks

BETWEEN_SECONDS = 1.0
FRAMES = 12
FRAME_CHARACTERS = 160
CHILDREN = 64
"""At most this many child processes are inspected per rank, which usually fits between the rank's two stack samples."""
CHILDREN_SECONDS = 3.0
"""No further child processes are inspected once the inspection of a rank has taken this long."""
COLLECTIVES = 100
FILE_CHARACTERS = 64 * 1024
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
POD_FILES = (
    "/sys/fs/cgroup/memory.events",
    "/sys/fs/cgroup/memory.pressure",
    "/sys/fs/cgroup/memory/memory.oom_control",
    "/proc/loadavg",
    "/proc/meminfo",
)
"""The cgroup v2, cgroup v1 and /proc files that are included in diagnostics if they exist."""


def known(subjects: Sequence[Subject]) -> dict[str, Any]:
    """Return the exit code, progress and last log lines of each rank after a failure, without inspecting any process."""
    ranks = [{"rank": one.rank, "exit_code": one.exit_code, **_kept(one)} for one in subjects]
    return {"ranks": ranks, **_pod()}


def _pod() -> dict[str, Any]:
    """Return the pod's memory usage and the kernel's memory and load statistics."""
    files = {path: text for path in POD_FILES if (text := _read(path))}
    return {"memory": vars(cgroup_memory.read_memory_stats()), "pod": files}


def _kept(subject: Subject) -> dict[str, Any]:
    return {"progress": dict(subject.progress), "last_lines": list(subject.lines)}


def collect(subjects: Sequence[Subject]) -> tuple[tuple[Stack, ...], dict[str, Any]]:
    """Inspect all running ranks in parallel. Returns stack summaries for the operator and the full diagnostics document.

    This takes about two seconds, and at most seven even if processes cannot be read.
    """
    living = [(subject.pid, subject) for subject in subjects if subject.pid is not None]
    with ThreadPoolExecutor(max_workers=len(living) or 1) as each:
        found = list(each.map(lambda one: _look(one[0], one[1], len(living)), living))
    return tuple(told for told, _ in found), {"ranks": [whole for _, whole in found], **_pod()}


def _look(started: int, subject: Subject, ranks: int) -> tuple[Stack, dict[str, Any]]:
    """Sample a rank's stacks twice to see whether it is progressing, and inspect its children in between.

    The process that writes the progress record is preferred, because `root_pid` may be a wrapper shell.
    """
    tells = subject.progress.get("pid", 0)  # this is the agent's PID until the rank first writes its record
    below = descendants(started)
    pid = tells if tells in below else started
    began, cpu = time.monotonic(), _cpu_seconds(pid)
    flight_recorder.request_dump(subject.collectives_file)
    before, _ = stacks.read(pid)
    again_at = time.monotonic() + BETWEEN_SECONDS
    others = [child for child in below if child != pid]
    children = _children(others, began + CHILDREN_SECONDS)
    time.sleep(max(0.0, again_at - time.monotonic()))
    state = _state(pid)
    after, unread = stacks.read(pid)
    main = next((threads[0].frames for threads in (after, before) if threads), ())
    elapsed = max(time.monotonic() - began, 0.001)
    calls = flight_recorder.read_dump(subject.collectives_file)
    share = round(max(0.0, _cpu_seconds(pid) - cpu) / elapsed, 2)
    told = Stack(
        rank=subject.rank,
        process_state=state,
        cpu_share=share,
        frames=tuple(frame[:FRAME_CHARACTERS] for frame in main[:FRAMES]),
        collectives=flight_recorder.select_for_report(calls, ranks),
    )
    whole = {
        "rank": subject.rank,
        "pid": pid,
        "process_state": state,
        "waits_in_kernel": _read(f"/proc/{pid}/wchan"),
        "cpu_share": share,
        "stacks": [[asdict(thread) for thread in threads] for threads in (before, after)],
        "unread": unread,
        "collectives": [asdict(call) for call in calls[-COLLECTIVES:]],
        **children,
        **_kept(subject),
    }
    return told, whole


def _children(living: list[int], until: float) -> dict[str, Any]:
    """Return the state and stacks of child processes, such as data loader workers, and the number skipped."""
    seen = [
        {
            "pid": child,
            "name": _read(f"/proc/{child}/comm").strip(),
            "process_state": _state(child),
            "waits_in_kernel": _read(f"/proc/{child}/wchan"),
            "stacks": [asdict(thread) for thread in stacks.read(child)[0]],
        }
        for child in living[:CHILDREN]
        if time.monotonic() < until
    ]
    return {"children": seen, "children_left_out": len(living) - len(seen)}


def _state(pid: int) -> str:
    fields = _stat(pid)
    return fields[0] if fields else ""


def _cpu_seconds(pid: int) -> float:
    """Return the user and system CPU time of all threads of a process, in seconds."""
    fields = _stat(pid)
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND if fields else 0.0


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the process name."""
    return _read(f"/proc/{pid}/stat").rpartition(")")[2].split()


def _read(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")[:FILE_CHARACTERS]
    except OSError:
        return ""
