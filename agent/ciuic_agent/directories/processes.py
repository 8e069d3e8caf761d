"""Observes what this pod's processes do with checkpoints, through the startup hook's records and /proc.

Each process keeps a record in the attempt's directory: the training stages that it has begun, the paths that it has written,
and the saves that are open or finished. This module merges the records of a pod into the `Activity` from which `saves.py`
decides. A process that must not overwrite a save before it is staged waits until the agent acknowledges its record.

The hook sees only Python, but most files are opened by C++ or Rust. The kernel therefore answers which files are open for
writing.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ciuic.ipc import processes
from ciuic.ipc.checkpoint_directory import Digest, Observations, Save, Scope, TrainingStage
from ciuic.ipc.processes import ProcessRecord
from ciuic.ipc.progress import Progress, ProgressReader, Source
from ciuic.system import procfs
from ciuic_agent.directories.saves import Activity, find_step_range, select_newest_save
from ciuic_agent.ranks.ray_cluster import ClusterProgress, has_ray_node


class JobStep(NamedTuple):
    """The progress of the job according to this pod's workers. `Scan` explains the fields."""

    step: int | None = None
    counting_origin: int = 0
    explicit_step: int | None = None


class ProcessObserver:
    """Reads the records that the processes of one attempt keep in its directory. Call `refresh` before the other methods."""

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
        paths = sorted(self._directory.glob("progress-[0-9]*"))
        self._ranks_per_node = (
            len(paths) or self._ranks_per_node
        )  # A single pod has as many ranks as it starts workers.
        for path in paths:
            if path not in self._readers:
                self._readers[path] = ProgressReader(path)
        self.progress = [self._readers[path].read() for path in paths]

    # --- Processes that wait for the agent ---

    def count_requests(self) -> int:
        """Return a number that increases whenever a process begins to wait for the agent."""
        return sum(record.request.number for record in self._records)

    def has_new_request(self) -> bool:
        """Return whether a process has begun to wait since the last `refresh`. This touches no volume."""
        seen = {(record.pid, record.request.number) for record in self._records}
        for record in processes.read_records(self._directory):
            if record.awaits_acknowledgment and (record.pid, record.request.number) not in seen:
                return True
        return False

    def acknowledge(self, *, except_savers: bool) -> None:
        """Let the processes continue that were waiting at the last `refresh`.

        With `except_savers`, those that have saved keep waiting, because their save has not been staged yet.
        """
        for record in processes.select_waiting(self._directory, self._records):
            is_held = except_savers and record.checkpoints.save is not None
            if record.awaits_acknowledgment and not is_held:
                processes.answer(self._directory, record)

    # --- What the processes have reported ---

    def list_stages(self) -> list[TrainingStage]:
        """Return the stages that have begun, the most recent one last."""
        stages, latest = {}, None
        for record in self.observations:
            for stage in record.stages:
                stages[stage.identity] = latest = stage
        return sorted(stages.values(), key=lambda stage: (stage == latest, stage.offset))

    def list_directories(self) -> list[str]:
        """Return the directories that adapters have named, the most recent one last. Those of stages take precedence."""
        directories = [stage.directory for stage in self.list_stages() if stage.directory]
        if not directories:
            for record in self.observations:
                directories += record.directories
        return [directory for directory in dict.fromkeys(directories) if directory.startswith("/")]

    def list_claims(self) -> frozenset[str]:
        """Return the paths that the processes have written. In a discovered directory, the job owns nothing else."""
        return frozenset(path for record in self.observations for path in record.claims)

    def list_latest(self) -> list[Observations]:
        """Return the record of each rank's latest process that has trained or saved, and those of other processes."""
        by_rank, others = {}, []
        for record in self.observations:
            if record.local_rank is None:
                others.append(record)
            elif record.save or record.stages:
                by_rank[record.local_rank] = record
        return [*by_rank.values(), *others]

    def list_digests(self) -> tuple[tuple[int, Digest], ...]:
        """Return the digest of each process's last save, with the step of that save."""
        latest = self.list_latest()
        return tuple((record.save.known_step, record.digest) for record in latest if record.save and record.digest)

    def list_stepped(self) -> list[Progress]:
        """Return the progress of the ranks that have completed a step in this attempt."""
        return [progress for progress in self.progress if progress and progress.step > progress.first_step]

    def measure_step(self, restored_step: int) -> JobStep:
        """Return the job's step according to the first rank that has one. Counted steps continue from `restored_step`."""
        stepped = self.list_stepped()
        if not stepped:
            return JobStep()
        first = stepped[0]
        if first.source is Source.COUNTED:
            return JobStep(restored_step + first.step, counting_origin=restored_step)
        if first.source is Source.EXPLICIT:
            return JobStep(first.step, explicit_step=first.step)
        return JobStep(first.step)

    def describe_activity(self, open_files: frozenset[str], *, has_exited: bool) -> Activity:
        """Summarize the pod's processes for the decision whether a save is complete.

        While the ranks run, a save that a finished process has left open is ignored, because it is never continued. Once
        they have all exited, every open save counts as interrupted.
        """
        open_saves: set[str] = set()
        is_saving = is_waiting = False
        for record in self._records:
            if not has_exited and not procfs.is_running(record.pid):
                continue
            open_saves.update(record.checkpoints.open_saves)
            if record.awaits_acknowledgment and not has_exited:
                is_waiting |= record.checkpoints.save is not None
            elif record.checkpoints.open_saves:
                is_saving = True

        latest = self.list_latest()
        saves = [record.save for record in latest if record.save]
        steps = [progress.step for progress in self.list_stepped()]
        return Activity(
            open_files=open_files,
            open_saves=frozenset(open_saves),
            is_saving=is_saving,
            is_waiting=is_waiting,
            save=select_newest_save(saves, self._ranks_per_node),
            reports_saves=any(record.reports_saves and record.stage_is_running for record in latest),
            is_after_stage=any(record.reports_saves for record in latest) and not self._has_own_loop(saves),
            steps=find_step_range(steps),
            is_starting=not steps and self._count_forward_passes() == 1,  # Importing PyTorch sets the counter to 1.
        )

    def _has_own_loop(self, saves: list[Save]) -> bool:
        """Return whether the script trains in a loop that no framework runs."""
        has_own_steps = any(progress.source is not Source.FRAMEWORK for progress in self.list_stepped())
        return has_own_steps or any(save.scope is Scope.FILES and save.step for save in saves)

    def _count_forward_passes(self) -> int:
        readers = self._cluster.readers if self.uses_ray else self._readers
        return max((reader.read_activity().forward_passes for reader in readers.values()), default=0)


def list_open_files(is_watched: Callable[[str], bool]) -> frozenset[str]:
    """Return the watched files that a process of the script has open for writing, except for its redirected output."""
    paths = set()
    for pid in procfs.list_descendants(os.getpid()):
        with suppress(OSError):  # The process may have just exited.
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                if descriptor.name in ("1", "2"):
                    continue
                target = procfs.read_link(pid, f"fd/{descriptor.name}")
                if target and is_watched(target) and _is_writable(pid, descriptor.name):
                    paths.add(target)
    return frozenset(paths)


def _is_writable(pid: int, descriptor: str) -> bool:
    octal_flags = procfs.read_fields(pid, f"fdinfo/{descriptor}").get("flags", "0")
    return int(octal_flags, 8) & os.O_ACCMODE != os.O_RDONLY
