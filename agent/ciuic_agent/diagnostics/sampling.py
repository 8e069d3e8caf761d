"""Sample the stacks of this pod's running ranks and print them as JSON:
`python -m ciuic_agent.diagnostics.sampling SECONDS`.

The main thread of each rank is sampled, and its DataLoader worker processes in turn.
The processes are neither paused nor signaled. The output has the names of files and functions, but no source code or
values.
"""

import linecache
import os
import re
import sys
import time
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path

import msgspec

from ciuic.ipc.processes import read_workers
from ciuic.ipc.progress import Phase, ProgressReader
from ciuic.system import procfs
from ciuic_agent.diagnostics.collect import Frame, format_frame, is_wrapper, read_threads, skip_parent
from ciuic_agent.ranks.cleanup import find_latest_attempt
from ciuic_api.frames import hide_own_frames
from ciuic_api.wire.stack_samples import Activity, Place, RankSamples, SampledStack
from ciuic_store.backends.transfers import run_concurrently

INTERVAL_SECONDS = 0.1
MAX_PLACES, MAX_STACKS, MAX_FRAMES = 32, 256, 128
_LOADER_LOOP = ("/torch/utils/data/_utils/worker.py", "_worker_loop")
_LIBRARY = re.compile(r"^<frozen |/python3\.\d+/(?!(site|dist)-packages/)|-packages/torch/|/ciuic/hook/")
_ACTIVITIES = {
    "/torch/utils/data/": Activity.DATA_LOADER,
    "/torch/autograd/": Activity.BACKWARD,
    "/torch/distributed/": Activity.COMMUNICATION,
    "/torch/nn/parallel/": Activity.COMMUNICATION,
    "/deepspeed/comm/": Activity.COMMUNICATION,
    "/torch/cuda/": Activity.RESULT,
}
_WAITING_CALL = re.compile(r"\.(item|tolist|cpu|wait|synchronize)\(")
"""These native functions have no frame, so only the line that calls them shows the wait."""


def find_rank_pids(attempt_dir: Path) -> dict[int, int | None]:
    """Return the process of each of the pod's ranks by global rank, or None if it is unknown or has exited."""
    registered, pids = read_workers(attempt_dir), {}
    for local_rank, file in enumerate(sorted(attempt_dir.glob("progress-" + "[0-9]" * 5))):
        with closing(ProgressReader(file)) as reader:
            progress = reader.read()
        candidates = []
        if local_rank in registered:
            candidates.append(registered[local_rank].pid)
        if progress is not None and progress.phase is not Phase.INIT:  # The agent writes the first record.
            candidates.append(progress.pid)
        pids[int(file.name.partition("-")[2])] = next(filter(procfs.is_running, candidates), None)
    return pids


def locate_sample(frames: Sequence[Frame]) -> tuple[str, Activity | None]:
    """Return the innermost frame outside of Python and PyTorch, and the kind of call that it is in, if that is
    known."""
    frames = [frame for frame in frames if not is_wrapper(frame)] or frames
    index = next((index for index, frame in enumerate(frames) if not _LIBRARY.search(frame.filename)), 0)
    own = frames[index]
    for frame in frames[: index + 1]:
        if frame.filename.endswith("/torch/nn/modules/module.py"):
            break  # The callers of a module that computes are not waiting.
        for path, activity in _ACTIVITIES.items():
            if path in frame.filename:
                return format_frame(own), activity
    if Path(own.filename).is_file() and _WAITING_CALL.search(linecache.getline(own.filename, own.line)):
        return format_frame(own), Activity.RESULT
    return format_frame(own), None


class Tally:
    """The samples of one thread, or of several processes that do the same work."""

    def __init__(self) -> None:
        self.places: Counter[tuple[str, Activity | None]] = Counter()
        self._stacks: Counter[tuple[str, ...]] = Counter()

    def add(self, frames: Sequence[Frame], place: tuple[str, Activity | None]) -> None:
        self.places[place] += 1
        shown = hide_own_frames([format_frame(frame) for frame in frames])
        self._stacks[shown[::-1][:MAX_FRAMES]] += 1

    def list_places(self) -> tuple[Place, ...]:
        return tuple(
            Place(frame=frame, activity=activity, percent=round(100 * count / self.places.total()))
            for (frame, activity), count in self.places.most_common(MAX_PLACES)
        )

    def list_stacks(self) -> tuple[SampledStack, ...]:
        """Return the stacks. While there are too many, the innermost frames are dropped, so that no sample is lost."""
        stacks, depth = self._stacks, MAX_FRAMES
        while len(stacks) > MAX_STACKS:
            stacks, depth = Counter(stack[: depth - 1] for stack in stacks.elements()), depth - 1
        return tuple(SampledStack(frames=stack, samples=count) for stack, count in stacks.most_common())


def sample_loader_worker(pid: int, tally: Tally) -> None:
    """Add one sample of a process if it is a DataLoader worker."""
    for thread in read_threads(pid)[0]:
        for depth, frame in enumerate(thread.frames):
            if frame.filename.endswith(_LOADER_LOOP[0]) and frame.name == _LOADER_LOOP[1]:
                frames = thread.frames[: depth + 1]  # A forked worker still has the frames of its rank above these.
                if depth and _is_waiting_for_task(frames[-2]):
                    tally.add(frames, (format_frame(frame), Activity.IDLE))
                else:
                    tally.add(frames, (locate_sample(frames)[0], None))
                return


def _is_waiting_for_task(frame: Frame) -> bool:
    return frame.filename.endswith("/multiprocessing/queues.py") and frame.name.endswith("get")


def _list_python_children(pid: int) -> list[int]:
    name = procfs.read_executable_name(pid)
    return [child for child in procfs.list_descendants(pid) if procfs.read_executable_name(child) == name]


def sample_rank(rank: int, pid: int | None, seconds: float) -> RankSamples:
    if pid is None:
        return RankSamples(rank=rank, error="it has no known Python process; it may be starting or may have exited")
    pid, deadline = skip_parent(pid), time.monotonic() + seconds
    main, loader, children = Tally(), Tally(), deque[int]()
    is_stopped = True
    while True:
        threads, error = read_threads(pid)
        if threads and threads[0].frames:
            main.add(threads[0].frames, locate_sample(threads[0].frames))
        children = children or deque(_list_python_children(pid))  # Each epoch may have new workers.
        if children:
            sample_loader_worker(children.popleft(), loader)
        stat = procfs.read_stat(pid)
        is_stopped &= stat is not None and stat.state in ("T", "t")
        if time.monotonic() >= deadline:
            break
        time.sleep(INTERVAL_SECONDS)
    problem = error or "its main thread runs no Python code"
    return RankSamples(
        rank=rank,
        samples=main.places.total(),
        places=main.list_places(),
        stacks=main.list_stacks(),
        loader_places=loader.list_places(),
        loader_stacks=loader.list_stacks(),
        is_stopped=is_stopped,
        error=None if main.places else problem,
    )


def sample_pod(seconds: float, environ: Mapping[str, str]) -> list[RankSamples]:
    """Sample all ranks of the pod's latest attempt at the same time."""
    attempt_dir = find_latest_attempt(environ)
    if attempt_dir is None:
        return []
    pids = find_rank_pids(attempt_dir)
    return run_concurrently(lambda rank: sample_rank(rank, pids[rank], seconds), pids, len(pids) or 1)


if __name__ == "__main__":
    print(msgspec.json.encode(sample_pod(float(sys.argv[1]), os.environ)).decode())
