"""Observes what this pod's processes do with checkpoints: through the startup hook's records, /proc and inotify.

The hook sees only Python, but most files are opened by C++ or Rust. The kernel therefore answers which files are open for
writing, and whether a restored file has been read.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from pathlib import Path

from inotify_simple import INotify, flags

from ciuic.ipc import processes
from ciuic.ipc.checkpoint_directory import Digest, Observations, Scope, TrainingStage
from ciuic.ipc.processes import ProcessRecord
from ciuic.ipc.progress import Progress, ProgressReader, Source
from ciuic.system import procfs
from ciuic_agent.directories.saves import Activity, select_newest_save
from ciuic_agent.ranks.ray_cluster import ClusterProgress, has_ray_node


class ProcessObserver:
    """Reads the records that the processes of one attempt keep in its directory."""

    def __init__(self, attempt_dir: Path, ranks_per_node: int) -> None:
        self._directory = attempt_dir
        self._ranks_per_node = ranks_per_node
        self._readers: dict[Path, ProgressReader] = {}
        self._records: list[ProcessRecord] = []
        self.observations: list[Observations] = []
        """The observations as of the last `refresh`, the most recently changed ones last."""
        self.progress: list[Progress | None] = []
        """The progress of each local rank. With Ray, there is one entry for the whole pod."""
        self._cluster = ClusterProgress(attempt_dir)
        self.uses_ray = False

    def refresh(self) -> None:
        self._read_progress()  # This comes first, so that the records have everything that has preceded a step.
        observed = (record for record in processes.read_records(self._directory) if record.checkpoints.updated_at)
        self._records = sorted(observed, key=lambda record: record.checkpoints.updated_at)
        self.observations = [record.checkpoints for record in self._records]

    def _read_progress(self) -> None:
        self.uses_ray = has_ray_node(self._directory)
        if self.uses_ray:
            self._cluster.refresh()
            self.progress = [self._cluster.read()]
            return
        for path in sorted(self._directory.glob("progress-[0-9]*")):
            if path not in self._readers:
                self._readers[path] = ProgressReader(path)
        self.progress = [reader.read() for reader in self._readers.values()]

    def count_requests(self) -> int:
        """Return a number that increases whenever a process begins to wait for the agent."""
        return sum(record.request.number for record in self._records)

    def has_new_request(self) -> bool:
        """Return whether a process has begun to wait since the last `refresh`. This touches no volume."""
        seen = {(record.pid, record.request.number) for record in self._records}
        waiting = (record for record in processes.read_records(self._directory) if record.awaits_acknowledgment)
        return any((record.pid, record.request.number) not in seen for record in waiting)

    def acknowledge(self, *, except_savers: bool) -> None:
        """Let the processes continue that were waiting at the last `refresh`."""
        for record in processes.select_waiting(self._directory, self._records):
            is_held = except_savers and record.checkpoints.save is not None
            if record.awaits_acknowledgment and not is_held:
                processes.answer(self._directory, record)

    def list_stages(self) -> list[TrainingStage]:
        """Return the stages that have begun, the most recent one last."""
        stages = {stage.identity: stage for record in self.observations for stage in record.stages}
        latest = next((record.stages[-1] for record in reversed(self.observations) if record.stages), None)
        return sorted(stages.values(), key=lambda stage: (latest is not None and stage == latest, stage.offset))

    def list_directories(self) -> list[str]:
        """Return the directories that adapters have named, the most recent one last."""
        named = [directory for record in self.observations for directory in record.directories]
        staged = [stage.directory for stage in self.list_stages() if stage.directory]
        return [directory for directory in dict.fromkeys(staged or named) if directory.startswith("/")]

    def list_claims(self) -> frozenset[str]:
        return frozenset(path for record in self.observations for path in record.claims)

    def list_latest(self) -> list[Observations]:
        """Return the record of each rank's latest process that has trained or saved, and those of other processes."""
        by_rank = {record.local_rank: record for record in self.observations if record.save or record.stages}
        others = [record for record in self.observations if record.local_rank is None]
        return [record for rank, record in by_rank.items() if rank is not None] + others

    def list_digests(self) -> tuple[tuple[int, Digest], ...]:
        """Return the digest of each process's last save, with the step of that save."""
        latest = self.list_latest()
        return tuple((record.save.known_step, record.digest) for record in latest if record.save and record.digest)

    def list_stepped(self) -> list[Progress]:
        return [progress for progress in self.progress if progress and progress.step > progress.first_step]

    def measure_step(self, restored_step: int) -> tuple[int | None, int | None]:
        """Return the job's step, and the same step again if the script itself has reported it."""
        leader = next(iter(self.list_stepped()), None)
        if leader is None:
            return None, None
        step = leader.step + (restored_step if leader.source is Source.COUNTED else 0)
        return step, step if leader.source is Source.EXPLICIT else None

    def describe_activity(self, open_files: frozenset[str], *, has_exited: bool) -> Activity:
        # A save that a finished process has left open is never continued.
        active = [record for record in self._records if has_exited or procfs.is_running(record.pid)]
        saving = [record for record in active if record.checkpoints.open_saves]
        latest = self.list_latest()
        steps = [progress.step for progress in self.list_stepped()]
        readers = self._cluster.readers if self.uses_ray else self._readers
        counters = [reader.read_activity().forward_passes for reader in readers.values()]
        has_other_loop = any(progress.source is not Source.FRAMEWORK for progress in self.list_stepped())
        has_other_loop |= any(record.save.scope is Scope.FILES and record.save.step for record in latest if record.save)
        return Activity(
            open_files=open_files,
            open_saves=frozenset(path for record in saving for path in record.checkpoints.open_saves),
            is_saving=any(has_exited or not record.awaits_acknowledgment for record in saving),
            is_waiting=not has_exited
            and any(record.awaits_acknowledgment and record.checkpoints.save for record in active),
            save=select_newest_save([record.save for record in latest if record.save], self._ranks_per_node),
            reports_saves=any(record.reports_saves and record.stage_is_running for record in latest),
            is_after_stage=not has_other_loop and any(record.reports_saves for record in latest),
            steps=(min(steps), max(steps)) if steps else None,
            is_starting=not steps and max(counters, default=0) == 1,  # Importing PyTorch sets the counter to 1.
        )


def list_open_files(is_watched: Callable[[str], bool]) -> frozenset[str]:
    """Return the watched files that a process of the script has open for writing, except for its redirected output."""
    paths = set()
    for pid in procfs.list_descendants(os.getpid()):
        with suppress(OSError):
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                target = procfs.read_link(pid, f"fd/{descriptor.name}")
                if target and is_watched(target) and descriptor.name not in ("1", "2"):
                    mode = int(procfs.read_fields(pid, f"fdinfo/{descriptor.name}").get("flags", "0"), 8)
                    if mode & os.O_ACCMODE != os.O_RDONLY:
                        paths.add(target)
    return frozenset(paths)


class ReadMonitor:
    """Records which restored files any process on this node reads before they are modified.

    The watches are on the files' directories, so the agent's own reads through staged hard links do not count.
    """

    _EVENTS = (
        flags.OPEN
        | flags.ACCESS
        | flags.CLOSE_NOWRITE
        | flags.CLOSE_WRITE
        | flags.MODIFY
        | flags.MOVED_FROM
        | flags.MOVED_TO
    )

    def __init__(self, paths: Iterable[str]) -> None:
        self._unmodified = set(paths)
        self._open: Counter[str] = Counter()
        self._directories: dict[int, str] = {}
        self._inotify: INotify | None = None
        self.read: set[str] = set()
        self.is_exhaustive = True
        """Whether a file that is not in `read` has certainly not been read."""
        try:
            self._inotify = INotify()
            for directory in {path.rpartition("/")[0] for path in self._unmodified}:
                self._directories[self._inotify.add_watch(directory, self._EVENTS)] = directory
        except OSError:
            self.is_exhaustive = False

    def poll(self) -> None:
        if self._inotify is None:
            return
        # A mapped file causes no event until it is unmapped, and a writer would have modified it by now.
        was_open: Set[str] = {path for path, count in self._open.items() if count > 0}
        for event in self._inotify.read(timeout=0):
            path = f"{self._directories.get(event.wd)}/{event.name}"
            if event.mask & flags.Q_OVERFLOW or (event.mask & flags.MOVED_FROM and path in self._unmodified):
                self.is_exhaustive = False
            elif path not in self._unmodified:
                continue
            elif event.mask & (flags.MODIFY | flags.CLOSE_WRITE | flags.MOVED_TO):
                self._unmodified.discard(path)
            elif event.mask & flags.OPEN:
                self._open[path] += 1
            else:
                self.read.add(path)
        self.read |= was_open & self._unmodified

    def is_modified(self, path: str) -> bool:
        return path not in self._unmodified

    def close(self) -> None:
        inotify, self._inotify = self._inotify, None
        if inotify is not None:
            inotify.close()
