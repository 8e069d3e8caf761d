"""Observes what this pod's processes do with checkpoints, through the startup hook's records and /proc.

Each process keeps a record in the attempt's directory: the training stages that it has begun, the paths that it has
written, and the saves that are open or finished. This module merges the records of a pod into the `Activity` that its
watcher needs. A process that must not overwrite a save before it is held waits until the agent acknowledges its record.

The hook sees only Python, but most files are opened by C++ or Rust. The kernel therefore answers which files are open
for writing.
"""

import enum
import os
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from ciuic.ipc import processes, state_files
from ciuic.ipc.atomic_files import link_atomically
from ciuic.ipc.attempt_directory import Fact
from ciuic.ipc.checkpoint_directory import (
    BatchDigest,
    Digest,
    Observations,
    Save,
    Scope,
    Seed,
    TrainingStage,
    list_stage_directories,
)
from ciuic.ipc.files import list_names
from ciuic.ipc.processes import ProcessRecord
from ciuic.ipc.progress import Progress, ProgressReader, Source
from ciuic.system import procfs
from ciuic_agent.ranks.ray_cluster import ClusterProgress, has_ray_node

MAX_POD_BATCHES = 1024
_PROGRESS_NAME = re.compile("progress-[0-9]")


class Access(enum.IntEnum):
    """The mode in which a process has opened a file."""

    APPEND = 1
    WRITE = 2
    UPDATE = 3


@dataclass(frozen=True, kw_only=True)
class Activity:
    """The state of a pod's processes at one moment. Steps are the job's."""

    steps: tuple[int, ...] = ()
    """The step of each rank that has completed one in this attempt."""
    has_explicit_steps: bool = False
    has_counted_steps: bool = False
    is_starting: bool = False
    """Whether PyTorch is loaded and has computed nothing yet."""
    open_saves: tuple[str, ...] = ()
    is_saving_state: bool = False
    is_saving: bool = False
    """Whether a process is inside a save of the training state, and is not waiting for the agent."""
    background_step: int | None = None
    """The step at which the oldest of these saves began, if all are written in the background."""
    saves: tuple[Save, ...] = ()
    """The last save of each process."""
    digests: tuple[tuple[Save, Digest], ...] = ()
    batches: tuple[BatchDigest, ...] = ()
    reporters: int = 1
    reports_saves: bool = False
    stages: tuple[TrainingStage, ...] = ()
    is_stage_running: bool = False
    directories: tuple[str, ...] = ()
    written: tuple[str, ...] = ()
    marks: tuple[str, ...] = ()
    uses_ray: bool = False
    waiting: tuple[ProcessRecord, ...] = ()
    """The processes that wait until the agent has acted on this state."""

    def only_continues(self, earlier: "Activity") -> bool:
        """Return whether the ranks have done nothing but train since an earlier state."""
        if len(self.steps) != len(earlier.steps) or replace(self, steps=earlier.steps) != earlier:
            return False
        return all(step >= before for step, before in zip(self.steps, earlier.steps, strict=True))


class ProcessObserver:
    """Reads the records that the processes of one attempt keep in its directory.

    Call `refresh` before the other methods.
    """

    def __init__(self, attempt_dir: Path, ranks_per_node: int, origin: int = 0) -> None:
        """Prepare to read the records of an attempt's processes.

        `origin` is the job's step at which counted steps begin.
        """
        self._origin = origin
        self._directory = attempt_dir
        self._ranks_per_node = ranks_per_node
        self._readers: dict[str, ProgressReader] = {}
        self._records: list[ProcessRecord] = []
        self.observations: list[Observations] = []
        """The observations as of the last `refresh`, the most recently changed ones last."""
        self.progress: list[Progress | None] = []
        """The progress of each local rank. With Ray, there is one entry for the whole pod."""
        self._cluster = ClusterProgress(attempt_dir)
        self.uses_ray = self._skips_saves = False
        self._writers: dict[str, int] = {}
        self.interrupted: set[str] = set()
        """The files that `list_open_files` no longer finds because their process has ended."""
        self._seen_pids: set[int] = set()
        self._outlived_pids: set[int] = set()

    def refresh(self) -> None:
        """Read the progress and the records again."""
        self._read_progress()  # This comes first, so that the records have everything that has preceded a step.
        records = [record for record in processes.read_records(self._directory) if record.checkpoints.updated_at]
        self._records = sorted(records, key=lambda record: record.checkpoints.updated_at)
        self.observations = [record.checkpoints for record in self._records]

    def _read_progress(self) -> None:
        self.uses_ray = has_ray_node(self._directory)
        if self.uses_ray:
            self._cluster.refresh()
            self.progress = [self._cluster.read()]
            return
        names = sorted(filter(_PROGRESS_NAME.match, list_names(self._directory)))
        # A single pod has as many ranks as it starts workers.
        self._ranks_per_node = len(names) or self._ranks_per_node
        for name in names:
            if name not in self._readers:
                self._readers[name] = ProgressReader(self._directory / name)
        self.progress = [self._readers[name].read() for name in names]

    # --- Processes that wait for the agent ---

    def has_new_request(self, activity: Activity) -> bool:
        """Return whether a process has begun to wait since an activity was read. This touches no volume."""
        seen = {(record.pid, record.request.number) for record in activity.waiting}
        for record in processes.read_records(self._directory):
            if record.awaits_acknowledgment and (record.pid, record.request.number) not in seen:
                return True
        return False

    def acknowledge(self, activity: Activity, *, except_savers: bool) -> None:
        """Let the waiting processes continue. With `except_savers`, those that have saved keep waiting."""
        for record in processes.select_waiting(self._directory, activity.waiting):
            if not except_savers or record.checkpoints.save is None:
                processes.answer(self._directory, record)

    def announce_skipping(self, skips_saves: bool) -> None:
        """Tell the processes whether a plain loop's next save can begin without a wait."""
        if skips_saves != self._skips_saves:
            self._skips_saves = skips_saves
            Fact.SKIPS_SAVES.clear(self._directory)
            if skips_saves:
                Fact.SKIPS_SAVES.record(self._directory)

    def announce_states(self, directory: Path) -> None:
        """Tell the processes where they keep what the job adds to a save."""
        link_atomically(self._directory / state_files.LINK_NAME, str(directory))

    # --- What the processes have reported ---

    def list_stages(self) -> list[TrainingStage]:
        """Return the stages that have begun, the most recent one last. Each has the seeds of all local ranks."""
        stages: dict[str, TrainingStage] = {}
        seeds: dict[str, dict[int, Seed]] = {}
        latest = None
        for record in self.observations:
            for stage in record.stages:
                by_rank = seeds.setdefault(stage.identity, {})
                by_rank.update({seed.rank: seed for seed in stage.seeds})
                in_order = tuple(by_rank[rank] for rank in sorted(by_rank))
                optimizers = stage.optimizers or stages.get(stage.identity, stage).optimizers  # Only rank 0 has them.
                stages[stage.identity] = latest = replace(stage, seeds=in_order, optimizers=optimizers)
        return sorted(stages.values(), key=lambda stage: (stage == latest, stage.offset))

    def list_directories(self) -> list[str]:
        """Return the directories that adapters have named, the most recent one last.

        Those of stages take precedence.
        """
        directories = list_stage_directories(self.list_stages())
        if not directories:
            for record in self.observations:
                directories += record.directories
        return [directory for directory in dict.fromkeys(directories) if directory.startswith("/")]

    def list_latest(self) -> list[Observations]:
        """Return the record of each rank's latest process that has trained or saved, and those of other processes."""
        by_rank = {}
        others = []
        for record in self.observations:
            if record.local_rank is None:
                others.append(record)
            elif record.save or record.stages:
                by_rank[record.local_rank] = record
        return [*by_rank.values(), *others]

    def list_stepped(self) -> list[Progress]:
        """Return the progress of the ranks that have completed a step in this attempt."""
        return [progress for progress in self.progress if progress and progress.step > progress.first_step]

    def read_activity(self, *, has_exited: bool) -> Activity:
        """Read the records again, and summarize them.

        A save that a dead process has left open counts as interrupted, until the command has started another one.
        """
        self.refresh()
        alive = {record.pid for record in self._records if not has_exited and procfs.is_running(record.pid)}
        if alive - self._seen_pids:
            self._outlived_pids = self._seen_pids - alive
        self._seen_pids = {record.pid for record in self._records}
        running = [record for record in self._records if record.pid not in self._outlived_pids]
        waiting = [record for record in self._records if record.awaits_acknowledgment]
        stepped = self.list_stepped()
        latest = self.list_latest()
        sources = {progress.source for progress in stepped}
        origin = self._origin if Source.COUNTED in sources else 0
        saves = []
        for record in latest:
            if (save := record.save) is not None:
                observed_step = save.observed_step and origin + save.observed_step
                saves.append((replace(save, observed_step=observed_step), record.digest))
        batches = [batch for record in self.observations for batch in record.batches][-MAX_POD_BATCHES:]
        reporting = [record for record in latest if record.reports_saves]
        is_stage_running = any(record.stage_is_running for record in latest)
        has_own_loop = not is_stage_running and self._has_own_loop([save for save, _ in saves])
        saving = [
            record.checkpoints for record in running if record.checkpoints.is_saving_state and record not in waiting
        ]
        background_steps = [origin + item.background_step for item in saving if item.background_step is not None]
        return Activity(
            steps=tuple(origin + progress.step for progress in stepped),
            has_explicit_steps=Source.EXPLICIT in sources,
            has_counted_steps=Source.COUNTED in sources,
            is_starting=not stepped and self.count_forward_passes() == 1,
            open_saves=tuple(path for record in running for path in record.checkpoints.open_saves),
            is_saving_state=any(record.checkpoints.is_saving_state for record in running),
            is_saving=bool(saving),
            background_step=min(background_steps, default=None) if len(background_steps) == len(saving) else None,
            saves=tuple(save for save, _ in saves),
            digests=tuple((save, digest) for save, digest in saves if digest),
            batches=tuple(replace(batch, step=origin + batch.step) for batch in batches),
            reporters=self._ranks_per_node,
            reports_saves=bool(reporting) and not has_own_loop,
            stages=tuple(self.list_stages()),
            is_stage_running=is_stage_running,
            directories=tuple(self.list_directories()),
            written=tuple(path for record in self.observations for path in record.written),
            marks=tuple(mark for record in self.observations for mark in record.marks),
            uses_ray=self.uses_ray,
            waiting=tuple(waiting),
        )

    def _has_own_loop(self, saves: list[Save]) -> bool:
        """Return whether the script trains in a loop that no framework runs."""
        has_own_steps = any(progress.source is not Source.FRAMEWORK for progress in self.list_stepped())
        return has_own_steps or any(save.scope is Scope.FILES and save.step for save in saves)

    def count_forward_passes(self) -> int:
        """Return the highest counter of a rank. Importing PyTorch sets it to 1."""
        readers = self._cluster.readers if self.uses_ray else self._readers
        return max((reader.read_activity().forward_passes for reader in readers.values()), default=0)

    def list_open_files(self, is_watched: Callable[[str], object]) -> dict[str, Access]:
        """Return the watched files that a process of the script has open for writing."""
        files: dict[str, Access] = {}
        writers = {}
        for pid in procfs.list_descendants(os.getpid()):
            for descriptor in list_names(Path(f"/proc/{pid}/fd")):
                target = procfs.read_link(pid, f"fd/{descriptor}")
                if target and is_watched(target) and (access := _read_access(pid, descriptor)):
                    files[target] = max(access, files.get(target, access))
                    writers[target] = pid
            for target in filter(is_watched, _list_mapped_files(pid)):
                files[target] = Access.UPDATE
                writers[target] = pid
        self.interrupted = {path for path, pid in self._writers.items() if path not in files and _has_ended(pid)}
        self._writers = writers
        return files


def _list_mapped_files(pid: int) -> set[str]:
    """Return the files that a process can change through its memory. `torch.from_file` keeps no descriptor for them."""
    lines = procfs.read_file(pid, "maps").splitlines()
    return {os.fsdecode(line.split(maxsplit=5)[-1]) for line in lines if b" rw-s " in line}


def _has_ended(pid: int) -> bool:
    """Return whether a process has ended or is dying.

    The kernel closes all files of a dying process, which can be seconds before it is reaped.
    """
    return not list_names(Path(f"/proc/{pid}/fd"))


def _read_access(pid: int, descriptor: str) -> Access | None:
    flags = int(procfs.read_fields(pid, f"fdinfo/{descriptor}").get("flags", "0"), 8)
    if flags & os.O_ACCMODE == os.O_RDONLY:
        return None
    if flags & os.O_APPEND or descriptor in ("1", "2"):
        return Access.APPEND
    return Access.UPDATE if flags & os.O_ACCMODE == os.O_RDWR else Access.WRITE
