"""A checkpoint directory and the agents' records about it, which are stored on the same volume.

Pods that share the volume see each other's records, so pod-local and shared directories need no separate code.

job.json                      the job's run and size, and its heartbeat
initial.json                  the entries that existed before this job
attempts/<n>/slot-<k>         pod k uses this volume; exited-<k> is added when its ranks have exited
attempts/<n>/preparer         the pod that restores the checkpoint
attempts/<n>/baseline.json    the files that existed before the attempt; written last, it allows ranks to start
parts/<checkpoint>.json       a part that is complete
parts/<checkpoint>/           hard links to its files, until they are uploaded
finished/<hash>               the startup hook's record of the Trainer stage that has finished
moved/<n>/                    what was moved aside before attempt n

`remove_old_attempts` limits what is kept in `attempts` and `moved`.
"""

import logging
import os
import shutil
import time
import uuid
from collections.abc import Iterator, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ciuic.ipc.checkpoint_directory import STATE_PREFIX, find_state_dir
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store import layouts
from ciuic_store.archive import Part
from ciuic_store.layouts import FileVersion

logger = logging.getLogger(__name__)

MAX_ATTEMPT_RECORDS = 8
MAX_MOVED_ATTEMPTS = 2
"""A restart keeps what this many earlier restarts have moved aside. Each can be as large as a checkpoint."""


class Baseline(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the directory when an attempt started."""

    attempt: int
    restored_step: int
    """The step of the restored checkpoint, or -1 if there was none."""
    entries: dict[str, dict[str, FileVersion]]


class Volume:
    """Reads and writes the records of one job for one directory. All methods block and may raise OSError."""

    def __init__(self, root: Path, config: AgentConfig) -> None:
        root.mkdir(parents=True, exist_ok=True)
        self.root = root = root.resolve()
        self._state = find_state_dir(root, config.job_uid)
        run = f"{config.store.bucket}/{config.store.prefix}" if config.store else config.job_uid
        self._job = JobRecord(run, config.nodes, config.nodes * config.ranks_per_node)

    # --- Attempts ---

    def set_flag(self, attempt: int, name: str) -> None:
        path = self._get_attempt_dir(attempt) / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()

    def has_flag(self, attempt: int, name: str) -> bool:
        return (self._get_attempt_dir(attempt) / name).exists()

    def list_slots(self, attempt: int, flag: str = "slot") -> tuple[int, ...]:
        """Return the pods that have set the flag `<flag>-<slot>`, in ascending order."""
        paths = self._get_attempt_dir(attempt).glob(f"{flag}-*")
        return tuple(sorted(int(path.name.rpartition("-")[2]) for path in paths))

    def join(self, attempt: int, slot: int) -> bool:
        """Register a pod and return whether it must prepare the directory and then call `write_baseline`.

        Exclusive creation elects the pod, because many network file systems do not share locks between nodes.
        """
        self.set_flag(attempt, f"slot-{slot}")
        path = self._get_attempt_dir(attempt) / "preparer"
        with suppress(FileExistsError), path.open("x") as file:
            file.write(str(slot))
        if path.read_text() != str(slot) or self.is_prepared(attempt):
            return False
        _write_json(self._state / JOB_FILE, self._job)
        if not (self._state / "initial.json").exists():
            _write_json(self._state / "initial.json", [name for _, name in layouts.list_candidates(self.root)])
        return True

    def record_heartbeat(self) -> None:
        """Show other jobs that this one may be writing to the directory."""
        with suppress(FileNotFoundError):
            os.utime(self._state / JOB_FILE)

    def is_prepared(self, attempt: int) -> bool:
        return self.has_flag(attempt, "baseline.json")

    def write_baseline(self, attempt: int, restored_step: int) -> None:
        entries = {name: layouts.list_files(self.root, name) for _, name in layouts.list_candidates(self.root)}
        baseline = Baseline(attempt=attempt, restored_step=restored_step, entries=entries)
        _write_json(self._get_attempt_dir(attempt) / "baseline.json", baseline)

    def read_baseline(self, attempt: int) -> Baseline | None:
        try:
            return msgspec.json.decode((self._get_attempt_dir(attempt) / "baseline.json").read_bytes(), type=Baseline)
        except FileNotFoundError:
            return None

    def remove_old_attempts(self, restored_step: int) -> None:
        """Delete the records of old attempts, and what was moved aside before them unless it may be irreplaceable."""
        records = _list_numbered(self._state / "attempts")
        # One attempt that all pods have joined is the evidence that the volume is shared.
        shared = [path for path in records if len(self.list_slots(int(path.name))) == self._job.nodes]
        for path in records[:-MAX_ATTEMPT_RECORDS]:
            if path not in shared[-1:]:
                shutil.rmtree(path, ignore_errors=True)
        for path in self._list_obsolete_moves(restored_step):
            logger.info("deleting %s, which was moved aside before an earlier attempt", path)
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink(missing_ok=True)

    def _list_obsolete_moves(self, restored_step: int) -> list[Path]:
        """Return the moved entries to delete. Besides the newest ones, two kinds are kept, neither of which can grow.

        - The first copy of each entry that existed before this job, because the job cannot have written it.
        - All that was moved together with the highest step, while training has yet to reach that step again.
        """
        directories = _list_numbered(self._state / "moved")
        retained = set(directories[-MAX_MOVED_ATTEMPTS:])
        steps = [(step, int(path.name), path) for path in directories for step, _ in layouts.list_candidates(path)]
        if steps and max(steps)[0] > restored_step:
            retained.add(max(steps)[2])
        try:
            originals = msgspec.json.decode((self._state / "initial.json").read_bytes(), type=set[str])
        except (FileNotFoundError, msgspec.DecodeError):
            return []
        originals.add(layouts.LIGHTNING_LAST)  # As a directory, it has no step and is therefore never in that list.
        obsolete = []
        for directory in directories:
            entries = list(directory.iterdir())
            kept = [entry for entry in entries if entry.name in originals]
            originals -= {entry.name for entry in kept}
            if directory not in retained:
                obsolete += [entry for entry in entries if entry not in kept] if kept else [directory]
        return obsolete

    def _get_attempt_dir(self, attempt: int) -> Path:
        return self._state / "attempts" / str(attempt)

    # --- Parts ---

    def list_parts(self) -> list[CheckpointId]:
        """Return the checkpoints whose part on this volume is complete, newest first."""
        parsed = (CheckpointId.parse(path.stem) for path in self._state.glob("parts/*.json"))
        return sorted(filter(None, parsed), reverse=True)

    def read_part(self, checkpoint: CheckpointId) -> Part | None:
        try:
            return msgspec.json.decode(self._get_record_path(checkpoint).read_bytes(), type=Part)
        except FileNotFoundError:
            return None

    def get_staging_dir(self, checkpoint: CheckpointId) -> Path:
        return self._state / "parts" / str(checkpoint)

    def stage(self, part: Part) -> bool:
        """Protect a part's files from the script's rotation and record it. Returns False if they changed meanwhile."""
        self.release(part.checkpoint)
        staging = self.get_staging_dir(part.checkpoint)
        staging.mkdir(parents=True)
        try:
            for path in part.files:
                _link_or_copy(self.root / path, staging / path)
            files = layouts.list_files(staging, part.name)  # A copy can have another modification time.
            is_elsewhere = part.layout is layouts.Layout.LIGHTNING and not part.files
            if is_elsewhere or layouts.list_files(self.root, part.name) == part.files:
                _write_json(self._get_record_path(part.checkpoint), msgspec.structs.replace(part, files=files))
                return True
        except OSError:
            self.release(part.checkpoint)
            raise
        self.release(part.checkpoint)
        return False

    def release(self, checkpoint: CheckpointId) -> None:
        """Remove the links to a part's files. A part that has a record but no links counts as uploaded."""
        shutil.rmtree(self.get_staging_dir(checkpoint), ignore_errors=True)

    def discard(self, checkpoint: CheckpointId) -> None:
        """Remove a part's record and links. The script's own files are not affected."""
        self._get_record_path(checkpoint).unlink(missing_ok=True)
        self.release(checkpoint)

    def _get_record_path(self, checkpoint: CheckpointId) -> Path:
        return self._state / "parts" / f"{checkpoint}.json"

    # --- The script's files ---

    def move_incomplete_aside(self, attempt: int, restored_step: int, patterns: Set[str]) -> None:
        """Move this run's incomplete checkpoints after the restored step aside, so that no script loads them.

        The newest checkpoint that is complete on all pods is restored, so later ones on a pod-local volume lack
        another pod's part. On a volume that all pods share, the files themselves show what is incomplete.
        `patterns` are the name patterns of entries that are known to be checkpoints.
        """
        writers = list_writers(self._state.parent)
        for step, name in layouts.list_candidates(self.root):
            if step <= restored_step:
                continue
            is_latest = layouts.read_deepspeed_tag(self.root) == name
            files = layouts.list_files(self.root, name)
            modified_ns = max((version.modified_ns for version in files.values()), default=0)
            owner = find_owner(writers, self._job.run, name, modified_ns or _read_modified_ns(self.root / name))
            if owner is None:
                continue
            is_checkpoint = layouts.has_framework_files(name, files) or layouts.detect_layout(self.root, name, files)
            is_known = layouts.get_name_pattern(name) in patterns
            if owner.is_shared and not self._is_incomplete(name, files, owner.job.world_size, is_known=is_known):
                continue
            if is_checkpoint or is_known:
                self.move_aside(attempt, name)
                if is_latest:
                    self.move_aside(attempt, layouts.DEEPSPEED_POINTER)

    def _is_incomplete(self, name: str, files: layouts.Files, world_size: int, *, is_known: bool) -> bool:
        """Return whether a checkpoint on a shared volume has missing or truncated files."""
        layout = layouts.detect_layout(self.root, name, files)
        if layout is None and layouts.has_deepspeed_files(name, files) and any(map(layouts.ZERO_SHARD.search, files)):
            layout = layouts.Layout.DEEPSPEED_ZERO  # `latest` names only one of the complete checkpoints.
        if is_known and layouts.needs_marker(layout, world_size):
            return True  # The script's earlier checkpoints had the marker.
        try:
            return layout is None or not layouts.is_complete(self.root, name, layout, files, world_size)
        except FileNotFoundError:  # Another job is deleting it.
            return False

    def move_aside(self, attempt: int, path: str) -> None:
        """Move an entry of the directory to the attempt's `moved` directory, if the entry exists."""
        source, target = self.root / path, self._state / "moved" / str(attempt) / path
        if not os.path.lexists(source):
            return
        if target.exists():
            target = target.with_name(f"{target.name}.{time.time_ns()}")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(source, target)
        logger.warning("moved %s to %s because it is not part of a complete checkpoint", source, target)

    def restore_last(self, attempt: int, part: Part) -> None:
        """Make `last.ckpt` a copy of the restored checkpoint. With a link, the next save would overwrite both."""
        source, last = self.root / part.name, self.root / layouts.LIGHTNING_LAST
        if last.resolve() == source or (last.is_file() and layouts.read_lightning_step(last) == part.checkpoint.step):
            return
        partial = self._get_attempt_dir(attempt) / layouts.LIGHTNING_LAST
        if source.is_dir():
            shutil.copytree(source, partial, dirs_exist_ok=True)
        else:
            shutil.copyfile(source, partial)
        self.move_aside(attempt, layouts.LIGHTNING_LAST)
        shutil.move(partial, last)

    def write_file(self, attempt: int, path: str, version: FileVersion, chunks: Iterator[memoryview]) -> None:
        """Write a restored file. An existing file of that name is moved aside."""
        partial = self._get_attempt_dir(attempt) / f"download-{uuid.uuid4().hex}"
        try:
            with partial.open("wb") as file:
                file.writelines(chunks)
            with suppress(OSError):  # Without the time, the file is only downloaded again by the next restore.
                os.utime(partial, ns=(version.modified_ns, version.modified_ns))
            self.move_aside(attempt, path)
            (self.root / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(partial, self.root / path)
        finally:
            partial.unlink(missing_ok=True)

    def list_outputs(self, directory: Path, patterns: Set[str], since: float) -> list[Path]:
        """List the files in `directory` that are not checkpoints and were written by this job or after Unix time `since`."""
        with suppress(FileNotFoundError):
            since = min(since, (self._state / "initial.json").stat().st_mtime)

        def is_output(path: Path) -> bool:
            is_checkpoint = path.parent == self.root and layouts.get_name_pattern(path.name) in patterns
            is_checkpoint = is_checkpoint and not layouts.LIGHTNING_LAST_VERSIONS.fullmatch(path.name)
            return not (is_checkpoint or path.name.startswith(STATE_PREFIX) or path.is_symlink())

        outputs = []
        for parent, directories, files in os.walk(directory):
            directories[:] = [name for name in directories if is_output(Path(parent, name))]
            paths = (Path(parent, name) for name in files)
            outputs += [path for path in paths if is_output(path) and path.is_file() and path.stat().st_ctime >= since]
        return outputs


def _list_numbered(directory: Path) -> list[Path]:
    """Return the entries whose name is a number, in ascending order."""
    return sorted((path for path in directory.glob("*") if path.name.isdecimal()), key=lambda path: int(path.name))


def _read_modified_ns(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:
        return 0


def _link_or_copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source.resolve(), target)
    except OSError:
        shutil.copyfile(source, target)
        with suppress(OSError):
            shutil.copystat(source, target)


def _write_json(path: Path, value: object) -> None:
    partial = path.with_suffix(".partial")
    partial.write_bytes(msgspec.json.encode(value))
    partial.replace(path)


# --- Determines which job wrote an entry of a checkpoint directory, from the records of all jobs that have used it ---

JOB_FILE = "job.json"
"""This file holds a JobRecord. Its modification time is a heartbeat on the same clock as the checkpoints' times."""
HEARTBEAT_TIMEOUT_NS = 120 * 10**9
"""This allows for the attribute cache of NFS clients, which lasts up to a minute."""


class JobRecord(msgspec.Struct, frozen=True):
    run: str
    """The location of the run in the store, which stays the same when the job is deleted and applied again."""
    nodes: int
    world_size: int


@dataclass(frozen=True)
class Writer:
    """A job that has used the directory."""

    job: JobRecord
    preexisting: set[str]
    heartbeat_ns: int
    is_shared: bool
    """Whether all of the job's pods used this volume."""


def list_writers(states_dir: Path) -> list[Writer]:
    """Read the records in the state directory of each job."""
    writers = []
    for state in states_dir.iterdir():
        with suppress(OSError, msgspec.DecodeError):
            job = msgspec.json.decode((state / JOB_FILE).read_bytes(), type=JobRecord)
            initial = msgspec.json.decode((state / "initial.json").read_bytes(), type=set[str])
            moved = {path.name for path in state.glob("moved/*/*")}
            is_shared = any(len(list(attempt.glob("slot-*"))) == job.nodes for attempt in state.glob("attempts/*"))
            writers.append(Writer(job, initial - moved, (state / JOB_FILE).stat().st_mtime_ns, is_shared))
    return writers


def find_owner(writers: Sequence[Writer], run: str, name: str, modified_ns: int) -> Writer | None:
    """Return the job of this run that wrote an entry, or None if there is none or another run may have written it."""
    possible = [
        writer
        for writer in writers
        if name not in writer.preexisting and modified_ns <= writer.heartbeat_ns + HEARTBEAT_TIMEOUT_NS
    ]
    if {writer.job.run for writer in possible} != {run}:
        return None
    return max(possible, key=lambda writer: writer.heartbeat_ns)
