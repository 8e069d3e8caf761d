"""A checkpoint directory and the agents' records about it, which are stored on the same volume.

Pods that share the volume see each other's records, so pod-local and shared directories need no separate code.

`checkpoint.directory` belongs to the job. A *discovered* directory may be a whole team's volume, so only the paths in it that
the script's processes have *claimed* are ever listed, and nothing else can be uploaded, moved or replaced.

job.json                      the job's run; its modification time is a heartbeat
initial.json                  the paths that existed before this job; for a discovered directory, its root if any did
claims.json                   the claimed paths
restored.json                 the latest restore
unfinished.json               the saves that have begun and have not finished
attempts/<n>/slot-<k>         pod k uses this volume; the file holds what its processes are doing
attempts/<n>/preparer         the pod that restores the checkpoint; `prepared` then allows ranks to start
attempts/<n>/leader           the state of the pod that stages parts
parts/<checkpoint>.json       a part that is complete
parts/<checkpoint>/           hard links to its files, or copies of those that the script may overwrite
uploads/<checkpoint>/<k>      pod k has uploaded its share
saves/<checkpoint>            the files of a reported save; see `deletions.py`
finished/<identity>           the startup hook's record of a stage that has finished
repeated/<identity>           its record of a stage that was followed by one with the same directory and settings
moved/<n>/                    what was moved aside before attempt n

`remove_old_attempts` limits what is kept in `attempts` and `moved`.
"""

import fcntl
import logging
import math
import os
import shutil
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from ciuic.ipc.checkpoint_directory import STATE_PREFIX, find_state_dir
from ciuic_agent.directories.names import find_match, is_within
from ciuic_api.wire.agent_config import SCRATCH_PATH, AgentConfig
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.archive import FileVersion, Part, read_version

logger = logging.getLogger(__name__)

Record = TypeVar("Record")
MAX_FILES = 200_000
MAX_ATTEMPT_RECORDS = 8
MAX_MOVED_ATTEMPTS = 2
"""A restart keeps what this many earlier restarts have moved aside. Each can be as large as a checkpoint."""
HEARTBEAT_TIMEOUT_NS = 120 * 10**9
"""This allows for the attribute cache of NFS clients, which lasts up to a minute."""
_FICLONE = 0x40049409
MAX_CLAIMS = 4096
USAGE_SECONDS = 5.0
"""The use of a size limit is added up from the files, at most this often."""
_PROCESS_FILES = ("*.lock", "*.pid", ".nfs*")
"""Restoring one of these could keep the script from starting."""


class StagedPart(msgspec.Struct, frozen=True):
    part: Part
    staged: dict[str, FileVersion]
    """The versions of the links and copies. A copy can have another modification time than the original."""


class RestoreRecord(msgspec.Struct, frozen=True):
    checkpoint: CheckpointId | None = None
    added: frozenset[str] = frozenset()
    """The files that restores have put into a directory that had no checkpoint. It is empty once the script has saved there."""


class MovedRecord(msgspec.Struct, frozen=True):
    step: int = -1
    """The highest step of the moved saves."""
    has_original: bool = False
    """Whether a file that existed before the job was moved."""


class Volume:
    """Reads and writes the records of one job for one directory. All methods block and may raise OSError."""

    def __init__(self, root: Path, config: AgentConfig, run_start: int = 0) -> None:
        root.mkdir(parents=True, exist_ok=True)
        self.root = root = root.resolve()
        self.state = find_state_dir(root, config.job_uid)
        self._run = config.job_uid
        """Identifies the run. A job that is created again owns the files of the earlier jobs of its run."""
        if config.store:
            self._run = f"{config.store.bucket}/{config.store.prefix}@{run_start}"
        own_directory = config.checkpoint_directory and str(Path(config.checkpoint_directory).resolve())
        self.is_discovered = not (own_directory and is_within(str(root), own_directory))
        self._excluded = config.excluded_paths
        self._limit_bytes = _find_limit(root, config.volume_limits)
        self._measured_at, self._used_bytes = -math.inf, 0
        """The time at which the files were last added up, and their size in bytes."""
        self._claims: set[str] = set()
        self._read_claims()

    def _read_claims(self) -> None:
        """Take over the claims of all jobs of this run."""
        for state in self.state.parent.glob("*"):
            if _read_json(state / "job.json", str) == self._run:
                self.claim(_read_json(state / "claims.json", set[str]) or ())

    # --- Attempts ---

    def write_record(self, attempt: int, name: str, value: object) -> None:
        _write_json(self._get_attempt_dir(attempt) / name, value)

    def read_record(self, attempt: int, name: str, kind: type[Record]) -> Record | None:
        return _read_json(self._get_attempt_dir(attempt) / name, kind)

    def update_record(self, attempt: int, name: str, value: msgspec.Struct) -> None:
        """Write a record only if it has changed, because reads are much cheaper on a network file system."""
        if self.read_record(attempt, name, type(value)) != value:
            self.write_record(attempt, name, value)

    def has_record(self, attempt: int, name: str) -> bool:
        return (self._get_attempt_dir(attempt) / name).exists()

    def list_slots(self, attempt: int) -> tuple[int, ...]:
        """Return the pods that have joined an attempt, in ascending order."""
        numbers = (path.name.removeprefix("slot-") for path in self._get_attempt_dir(attempt).glob("slot-*"))
        return tuple(sorted(int(number) for number in numbers if number.isdecimal()))

    def join(self, attempt: int, slot: int, *, started_ns: float = math.inf) -> bool:
        """Register a pod and return whether it must prepare the directory and then write the record `prepared`.

        Exclusive creation elects the pod, because many network file systems do not share locks between nodes. Pass
        `started_ns` if the script is already running, and may have written to the directory.
        """
        self._read_claims()  # Only the leader has followed the saves of the previous attempt.
        if not self.has_record(attempt, f"slot-{slot}"):
            self.write_record(attempt, f"slot-{slot}", {})
        path = self._get_attempt_dir(attempt) / "preparer"
        with suppress(FileExistsError), path.open("x") as file:
            file.write(str(slot))
        if path.read_text() != str(slot) or self.has_record(attempt, "prepared"):
            return False
        _write_json(self.state / "job.json", self._run)
        if not (self.state / "initial.json").exists():
            _write_json(self.state / "initial.json", self._list_initial_paths(started_ns))
        return True

    def _list_initial_paths(self, started_ns: float) -> list[str]:
        """Return the paths that existed before this job. A discovered directory may be huge, so its root stands for them."""
        if not self.is_discovered:
            return list(self._walk(str(self.root)))
        with suppress(OSError):
            versions = filter(None, map(read_version, self._walk(str(self.root))))
            if all(version.link or version.modified_ns >= started_ns for version in versions):
                return []
        return [str(self.root)]

    def record_heartbeat(self) -> None:
        """Show other jobs that this one may be writing to the directory."""
        with suppress(FileNotFoundError):
            os.utime(self.state / "job.json")

    def _get_attempt_dir(self, attempt: int) -> Path:
        return self.state / "attempts" / str(attempt)

    def remove_old_attempts(self, restored_step: int) -> None:
        """Delete the records of old attempts, and what was moved aside before them unless it may be irreplaceable.

        Besides the newest moves, these are kept: all with a file from before the job, and the one with the highest step
        until training has reached that step again.
        """
        for path in _list_numbered(self.state / "attempts")[:-MAX_ATTEMPT_RECORDS]:
            shutil.rmtree(path, ignore_errors=True)
        moves = {path: _read_move(path) for path in _list_numbered(self.state / "moved")}
        highest = max(reversed(moves), key=lambda path: moves[path].step, default=None)
        for path, record in list(moves.items())[:-MAX_MOVED_ATTEMPTS]:
            is_ahead = path == highest and record.step > restored_step
            if not (record.has_original or is_ahead):
                logger.info("deleting %s, which was moved aside before an earlier attempt", path)
                shutil.rmtree(path, ignore_errors=True)
                path.with_suffix(".json").unlink(missing_ok=True)

    def record_unfinished(self, paths: Set[str]) -> None:
        """Remember the saves in progress, in case no agent sees the end of the attempt."""
        own = {path for path in paths if path.startswith(f"{self.root}/")}
        if own != self.read_unfinished():
            _write_json(self.state / "unfinished.json", own)

    def read_unfinished(self) -> set[str]:
        return _read_json(self.state / "unfinished.json", set[str]) or set()

    def record_restore(self, record: RestoreRecord) -> None:
        _write_json(self.state / "restored.json", record)

    def read_restore(self) -> RestoreRecord:
        return _read_json(self.state / "restored.json", RestoreRecord) or RestoreRecord()

    # --- Ownership ---

    def claim(self, paths: Iterable[str]) -> bool:
        """Add the files and directories that the job has written, and return whether any was new."""
        new = {path for path in paths if is_within(os.path.normpath(path), str(self.root))} - self._claims
        new = {path for path in new if self._claims.isdisjoint(map(str, Path(path).parents))}
        if not new or not self.is_discovered:
            return False
        if len(self._claims) > MAX_CLAIMS:
            self._claims = set(sorted(filter(os.path.lexists, self._claims))[-MAX_CLAIMS:])
        self._claims |= new
        return True

    def record_claims(self) -> None:
        _write_json(self.state / "claims.json", self._claims)

    def was_empty(self) -> bool:
        """Return whether the directory had no files before this job."""
        return _read_json(self.state / "initial.json", list[str]) == []

    def read_initial_paths(self) -> set[str]:
        """Return the paths that existed before this job."""
        return _read_json(self.state / "initial.json", set[str]) or set()

    def get_start_ns(self) -> int:
        """Return the time, on the volume's clock, at which this job first used the directory, or 0 if it has not."""
        version = read_version(self.state / "initial.json")
        return version.modified_ns if version else 0

    def find_own_files(self, listing: Mapping[str, FileVersion]) -> set[str]:
        """Return the files that this job or an earlier one of its run has created, and that no other job may have."""
        if self.is_discovered:
            return set(listing)
        own: set[str] = set()
        foreign: set[str] = set()
        for state in self.state.parent.glob("*"):
            run, heartbeat = _read_json(state / "job.json", str), read_version(state / "job.json")
            initial = _read_json(state / "initial.json", set[str])
            if heartbeat is None or initial is None:
                continue
            # A job may have written any file that is new since its start and not newer than its last heartbeat.
            until_ns = heartbeat.modified_ns + HEARTBEAT_TIMEOUT_NS
            if state == self.state:
                until_ns = time.time_ns() * 2
            possible = {path for path, item in listing.items() if path not in initial and item.modified_ns <= until_ns}
            if run == self._run:
                own |= possible
            else:
                foreign |= possible
        return own - foreign

    # --- Parts ---

    def list_parts(self) -> list[CheckpointId]:
        """Return the checkpoints whose part on this volume is complete, newest first."""
        parsed = (CheckpointId.parse(path.stem) for path in self.state.glob("parts/*.json"))
        return sorted(filter(None, parsed), reverse=True)

    def read_part(self, checkpoint: CheckpointId) -> StagedPart | None:
        return _read_json(self._get_record_path(checkpoint), StagedPart)

    def get_staging_dir(self, checkpoint: CheckpointId) -> Path:
        return self.state / "parts" / str(checkpoint)

    def get_staged_path(self, checkpoint: CheckpointId, name: str) -> Path:
        if name.startswith("/"):  # The file is in the directory of an earlier stage.
            name = f"{STATE_PREFIX}{name}"
        return self.get_staging_dir(checkpoint) / name

    def measure_free_bytes(self) -> int:
        """Return the room on the file system, or within a limit for which the kubelet would evict the pod."""
        free_bytes = shutil.disk_usage(self.state if self.state.exists() else self.root).free
        if not self._limit_bytes:
            return free_bytes
        if time.monotonic() - self._measured_at > USAGE_SECONDS:
            sizes = {}
            for path in (*self.list_files(), *map(str, self.state.rglob("*"))):
                with suppress(FileNotFoundError):
                    status = os.lstat(path)
                    sizes[status.st_ino] = status.st_size
            self._measured_at, self._used_bytes = time.monotonic(), sum(sizes.values())
        return min(free_bytes, self._limit_bytes - self._used_bytes)

    def has_room(self, copy_bytes: int, save_bytes: int) -> bool:
        """Return whether the script could still save twice after a copy. It may write a save before it deletes one."""
        self._measured_at = -math.inf
        return self.measure_free_bytes() - copy_bytes >= 2 * save_bytes

    def stage(
        self,
        part: Part,
        linkable: Set[str],
        find_copy: Callable[[str], Path | None],
        growing: Set[str] = frozenset(),
    ) -> StagedPart | None:
        """Protect a part's files from the script and record it. Returns None if a file of the save changed meanwhile.

        A hard link only protects against deletion, so all files except for the `linkable` ones are copied if there is
        room. `find_copy` returns a copy of a file that an earlier part already has. Of the `growing` files, the listed
        length is copied. Another carried file that changes is left out.
        """
        earlier = {name: find_copy(name) for name in part.files}
        copied = {name for name in part.files.keys() - linkable if earlier[name] is None}
        if not self.has_room(sum(part.files[name].size_bytes for name in copied), count_saved_bytes(part)):
            copied = set()
        self.release(part.checkpoint)
        self.get_staging_dir(part.checkpoint).mkdir(parents=True)
        staged: dict[str, FileVersion] = {}
        try:
            for name in part.files:
                version = self._stage_file(
                    part, name, earlier[name], must_copy=name in copied, is_growing=name in growing
                )
                if version is not None:
                    staged[name] = version
                elif name not in part.carried:
                    self.release(part.checkpoint)
                    return None
            files = {name: part.files[name] for name in staged}
            record = StagedPart(msgspec.structs.replace(part, files=files), staged)
            _write_json(self._get_record_path(part.checkpoint), record)
        except OSError:
            self.release(part.checkpoint)
            raise
        return record

    def _stage_file(
        self, part: Part, name: str, earlier_copy: Path | None, *, must_copy: bool, is_growing: bool
    ) -> FileVersion | None:
        """Link or copy one file and return its staged version, or None if the script has changed or deleted it."""
        version, source, target = part.files[name], self.root / name, self.get_staged_path(part.checkpoint, name)
        try:
            if not version.link:
                copy_file(earlier_copy or source, target, may_link=not must_copy)
            if is_growing and must_copy and target.stat().st_size >= version.size_bytes:
                os.truncate(target, version.size_bytes)
            elif read_version(source) != version:
                return None
        except FileNotFoundError:
            return None
        return read_version(target) or version

    def unlink_from_original(self, record: StagedPart, name: str) -> None:
        """Replace a staged hard link with a copy, so that it survives if the script overwrites the file."""
        path = self.get_staged_path(record.part.checkpoint, name)
        partial = path.with_name(f"{path.name}.{uuid.uuid4().hex}")
        try:
            size_bytes = record.staged[name].size_bytes
            if path.samefile(self.root / name) and self.has_room(size_bytes, count_saved_bytes(record.part)):
                copy_file(path, partial, may_link=False)
                if read_version(path) == read_version(partial) == record.staged[name]:
                    partial.replace(path)
        except FileNotFoundError:
            pass
        finally:
            partial.unlink(missing_ok=True)

    def holds_space(self, record: StagedPart) -> bool:
        """Return whether releasing a part would free space, because it has a file that the script no longer has."""
        for name, version in record.staged.items():
            path, original = self.get_staged_path(record.part.checkpoint, name), self.root / name
            if not version.link and path.exists() and not (original.exists() and path.samefile(original)):
                return True
        return False

    def get_upload_file(self, checkpoint: CheckpointId, name: object) -> Path:
        return self.state / "uploads" / str(checkpoint) / str(name)

    def mark_uploaded(self, checkpoint: CheckpointId, slot: int) -> None:
        _write_json(self.get_upload_file(checkpoint, slot), True)

    def count_uploads(self, checkpoint: CheckpointId) -> int:
        return len(_list_numbered(self.state / "uploads" / str(checkpoint)))

    def release(self, checkpoint: CheckpointId) -> None:
        """Remove a part's links and copies."""
        shutil.rmtree(self.get_staging_dir(checkpoint), ignore_errors=True)
        self._measured_at = -math.inf

    def discard(self, checkpoint: CheckpointId) -> None:
        """Remove a part's records, links and copies. The script's own files are not affected."""
        self._get_record_path(checkpoint).unlink(missing_ok=True)
        shutil.rmtree(self.state / "uploads" / str(checkpoint), ignore_errors=True)
        self.release(checkpoint)

    def _get_record_path(self, checkpoint: CheckpointId) -> Path:
        return self.state / "parts" / f"{checkpoint}.json"

    # --- The script's files ---

    def _walk(self, top: str) -> Iterator[str]:
        """Yield the paths of all files and directories below `top`. Raises OSError if there are too many to watch."""
        count = 0
        for parent, directories, files in os.walk(top):
            directories[:] = [name for name in directories if not self._is_ignored(f"{parent}/{name}")]
            count += len(directories) + len(files)
            if count > MAX_FILES:
                raise OSError(
                    f"{top} has more than {MAX_FILES:,} files; list the other directories in checkpoint.exclude"
                )
            yield from (f"{parent}/{name}" for name in directories)
            yield from (f"{parent}/{name}" for name in files if not self._is_ignored(f"{parent}/{name}"))

    def _is_ignored(self, path: str) -> bool:
        name = path.rpartition("/")[2]
        if name.startswith(STATE_PREFIX) or name == "__pycache__" or path == SCRATCH_PATH:
            return True
        if find_match(name, _PROCESS_FILES) is not None and not Path(path).is_dir():
            return True
        return bool(self._excluded) and find_match(path.removeprefix(f"{self.root}/"), self._excluded) is not None

    def list_paths(self, *, is_whole: bool = False) -> Iterator[str]:
        """Yield the job's files and directories. With `is_whole`, those that it has not claimed are included."""
        if is_whole or not self.is_discovered:
            yield from self._walk(str(self.root))
            return
        for path in self._claims:
            if not self._is_ignored(path):
                yield path
                if not Path(path).is_symlink():
                    yield from self._walk(path)

    def list_files(self, *, is_whole: bool = False) -> dict[str, FileVersion]:
        """List the regular files and symbolic links by absolute path."""
        return {path: version for path in self.list_paths(is_whole=is_whole) if (version := read_version(path))}

    def list_files_before(self, before_ns: float) -> dict[str, FileVersion]:
        return {path: version for path, version in self.list_files().items() if version.modified_ns < before_ns}

    def move_aside(self, attempt: int, paths: Iterable[str], *, step: int = -1) -> None:
        """Move files to the attempt's `moved` directory, instead of deleting them. `step` is that of their newest save."""
        moved = {path: version for path in paths if (version := read_version(path))}
        if not moved:
            return
        directory = self.state / "moved" / str(attempt)
        before = _read_move(directory)
        record = MovedRecord(max(before.step, step), before.has_original or self._has_original(moved))
        _write_json(directory.with_suffix(".json"), record)
        for path in map(Path, moved):
            target = directory / path.relative_to(self.root)
            if os.path.lexists(target):
                target = target.with_name(f"{target.name}.{time.time_ns()}")
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, target)

        names = sorted({Path(path).relative_to(self.root).parts[0] for path in moved})
        listed = str(names[:10])
        if len(names) > 10:
            listed += f" and {len(names) - 10} more"
        logger.warning(
            "moved %s from %s to %s, since it is unfinished or newer than the checkpoint", listed, self.root, directory
        )

    def _has_original(self, files: Mapping[str, FileVersion]) -> bool:
        """Return whether one of the files is unchanged since before this job."""
        initial, start_ns = self.read_initial_paths(), self.get_start_ns()
        for path, version in files.items():
            if (self.is_discovered or path in initial) and 0 < version.modified_ns < start_ns:
                return True
        return False

    def remove_empty_directories(self, is_removable: Callable[[str], bool], moved: Iterable[str]) -> None:
        """Remove directories that this job has created or emptied, since a script would take them for checkpoints."""
        initial = self.read_initial_paths() - list_parents(moved)
        for path in sorted(self.list_paths(), reverse=True):
            if path not in initial and is_removable(path):
                with suppress(OSError):
                    Path(path).rmdir()

    def create_temporary_path(self, attempt: int) -> Path:
        return self._get_attempt_dir(attempt) / f"download-{uuid.uuid4().hex}"


def find_volume(volumes: Iterable[Volume], path: str) -> Volume | None:
    """Return the first volume that contains a path."""
    for volume in volumes:
        if is_within(path, str(volume.root)):
            return volume
    return None


def make_newest(volumes: Iterable[Volume], newest: Volume) -> list[Volume]:
    """Return the volumes with this one last, so that it receives the parts."""
    return [*(volume for volume in volumes if volume is not newest), newest]


def list_parents(paths: Iterable[str]) -> set[str]:
    return {str(parent) for path in paths for parent in Path(path).parents}


def copy_file(source: Path, target: Path, *, may_link: bool) -> None:
    """Link or copy a file with its modification time. The copy shares its blocks if the file system supports that."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if may_link:
        with suppress(OSError):
            os.link(source, target)
            return
    try:
        with source.open("rb") as original, target.open("wb") as copy:
            fcntl.ioctl(copy, _FICLONE, original.fileno())
    except OSError:
        shutil.copyfile(source, target)
    with suppress(OSError):
        shutil.copystat(source, target)


def count_saved_bytes(part: Part) -> int:
    """Return the space that the script needs for one save on this volume."""
    return sum(version.size_bytes for name, version in part.files.items() if name not in part.carried)


def _find_limit(root: Path, limits: Mapping[str, int]) -> int:
    """Return the size limit in bytes of the mount that holds a directory, or 0 if it has none."""
    mount = max((path for path in limits if root.is_relative_to(path)), key=len, default=None)
    with suppress(OSError):
        if mount is not None and Path(mount).stat().st_dev == root.stat().st_dev:
            return limits[mount]
    return 0


def _list_numbered(directory: Path) -> list[Path]:
    """Return the entries whose name is a number, in ascending order."""
    return sorted((path for path in directory.glob("*") if path.name.isdecimal()), key=lambda path: int(path.name))


def _read_move(directory: Path) -> MovedRecord:
    return _read_json(directory.with_suffix(".json"), MovedRecord) or MovedRecord()


def _write_json(path: Path, value: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{uuid.uuid4().hex}")
    partial.write_bytes(msgspec.json.encode(value))
    partial.replace(path)


def _read_json(path: Path, kind: type[Record]) -> Record | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (FileNotFoundError, NotADirectoryError, msgspec.DecodeError):
        return None
