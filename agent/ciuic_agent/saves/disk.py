"""The script's directories as one pod sees them.

`checkpoint.directory` belongs to the job, and so does a stage's directory that was empty. Any other *discovered*
directory may be a whole team's volume, so only the paths in it that the script's processes have written are ever
listed. The *workspace* of a job with `spec.code` belongs to the job too, except for other mounts. It is on each pod's
own disk, and may contain the checkpoint directories. On that disk, `watch/found_files.py` adds the command's other
files, also *outside* all of these roots.

Beside each directory, the job has a hidden one:

<slot>/held/           links and copies; see `staging.py`
<slot>/*.json          the pod's `Journal` and the indexes of its parts, beside the first directory only
<slot>/<id>.probe      an empty file by which the pods find out once whether they share the volume
moved/<attempt>/       what a restart has moved aside
kept/<attempt>/        the same for files that the job may not have written; they are never deleted

Pods never communicate through these files, and none waits for one. Only the pod that takes over a slot reads its
journal, because nothing else tells it how a lost pod has left the volume. If the files cannot be written, the script
still runs.
"""

import fcntl
import logging
import math
import os
import shutil
import threading
import time
import uuid
from collections import Counter
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec
import psutil

from ciuic.ipc.checkpoint_directory import MAX_STAGES, STATE_PREFIX, BatchDigest
from ciuic.protocol.records import CheckpointId
from ciuic_agent.host import get_host
from ciuic_agent.interpreter import get_ready_marker
from ciuic_agent.ranks.caches import list_own_caches
from ciuic_agent.saves.file_policy import Evidence
from ciuic_agent.saves.patterns import (
    find_container,
    find_match,
    is_top_level,
    is_within,
    is_within_any,
    list_ancestors,
)
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.wire.agent_config import SCRATCH_PATH, AgentConfig
from ciuic_store.parts import (
    DEFAULT_MODE,
    SAMPLE_BYTES,
    CheckpointPart,
    FileEntry,
    FileVersion,
    SaveRecord,
    read_version,
    read_version_and_mode,
)
from ciuic_store.volume_watch import watch_volume

logger = logging.getLogger(__name__)

Record = TypeVar("Record")
UNKNOWN_VOLUME = -1
_NETWORK_FILE_SYSTEMS = ("fuse", "nfs", "cifs", "smb", "ceph", "lustre", "gpfs", "beegfs", "wekafs")
MAX_FILES = 200_000
MAX_WRITTEN = 4096
EVICTION_FREE_FRACTION = 0.1
USAGE_SECONDS = 5.0
"""The use of a size limit is added up from the files, at most this often."""
JOURNAL = "journal.json"
_FICLONE = 0x40049409
_HIDDEN_PREFIXES = (STATE_PREFIX, ".nfs", ".fuse_hidden")
"""A file system gives the last two to deleted files that are still open."""
_CACHE_TAG = "CACHEDIR.TAG"
_CACHE_SIGNATURE = b"Signature: 8a477f597d28d172789f06886806bc55"
"""See https://bford.info/cachedir/."""


class FileRecord(NamedTuple):
    version: FileVersion
    evidence: Evidence


class Journal(msgspec.Struct, kw_only=True):
    """The facts that a pod keeps about its disk beyond one attempt. Paths are absolute."""

    run: str
    """Identifies the run. For a local run it is the project, so that a copy never acts on the original's paths."""
    started_ns: int
    attempt: int = 0
    """The last attempt for which the directories were prepared."""
    newest: CheckpointId | None = None
    is_refilled: bool = False
    """Whether the saves are here only because a restore has put them on a new disk."""
    roots: dict[str, bool] = {}
    """Whether the job owns the whole of each directory. The one that was used last comes last."""
    written: set[str] = set()
    saves: dict[str, SaveRecord] = {}
    untaken: set[str] = set()
    """The saves that have not become a checkpoint yet."""
    unfetched: set[str] = set()
    """The files of a framework's older saves that only the store has so far."""
    torn: set[str] = set()
    """The saves that the hook is inside."""
    unfinished: set[str] = set()
    """Those saves, and the others that are provably unfinished if the attempt ends now."""
    has_unfinished_save: bool = False
    files: dict[str, FileRecord] = {}
    """The files that a restart might undo, as of the last scan. See `evidence.py`."""
    has_ended: bool = False
    """Whether that scan has followed the end of the last process."""
    final_attempt: int = 0
    """See `CheckpointPart.final_attempt`. It is 0 while the script runs."""
    unused: set[str] = set()
    """The directories that must be empty again if the script starts without a save."""
    copies: dict[str, FileVersion] = {}
    """The files of other pods that a restore has put here."""
    marks: tuple[str, ...] = ()
    moved: dict[int, int] = {}
    """The highest step among the saves that were moved aside before each attempt."""
    batches: dict[int, tuple[BatchDigest, ...]] = {}
    """The batches that followed the last saves of each attempt."""

    def list_next_batches(self, part: CheckpointPart) -> tuple[BatchDigest, ...]:
        step = part.observed_step or part.saved_step
        return tuple(batch for batch in self.batches.get(part.checkpoint.attempt, ()) if batch.step == step)


@dataclass
class Listing:
    files: dict[str, FileVersion] = field(default_factory=dict)
    modes: dict[str, int] = field(default_factory=dict)
    directories: dict[str, int] = field(default_factory=dict)

    def add_file(self, path: str) -> bool:
        """Add a path if it is a regular file or a link, and return whether it is."""
        version, mode = read_version_and_mode(path)
        if version is None:
            return False
        self.files[path] = version
        if mode != DEFAULT_MODE:
            self.modes[path] = mode
        return True

    def update(self, other: "Listing") -> None:
        self.files |= other.files
        self.modes |= other.modes
        self.directories |= other.directories


class Disk:
    """All methods block and may raise OSError. Use them within `access`."""

    def __init__(self, config: AgentConfig, slot: int, inputs: Mapping[str, str], scratch_dir: Path) -> None:
        """`inputs` has the digest of each uploaded file in the workspace. `scratch_dir` belongs to the agent."""
        self.inputs = inputs
        self.scratch_dir = scratch_dir
        self._input_count = 0
        self._input_directories: set[str] = set()
        self.workspace = os.path.realpath(config.working_directory) if config.working_directory else ""
        self._mounts = {mount.mountpoint for mount in psutil.disk_partitions(all=True)} if self.workspace else set()
        self._config = config
        self.host = get_host(config)
        self.slot = slot
        self._lock = threading.RLock()
        self._errors = OnceLogger(logger)
        run = f"{config.store.bucket}/{config.store.prefix}" if config.store else config.job_uid
        self.journal = Journal(run=config.project or run, started_ns=time.time_ns())
        self._stored_journal = b""
        self.journal_ns = 0
        """The time of the journal's last change. That of a lost pod is from the clock of the file system."""
        self.home = self.root = ""
        """The first directory, and the one in which the script saves now."""
        self.owned: set[str] = set()
        """The files that have changed during earlier attempts. On a disk that outlives the pod, that is no evidence."""
        self.output_directories: set[str] = set()
        """The roots that are a plain loop's output directory. See `watch/outputs.py`."""
        self.places: set[str] = set()
        """The paths below which the job looks for the command's other files. See `watch/found_files.py`."""
        self.found = Listing()
        """The files that the job has found below `places`."""
        self.is_new = True
        """Whether this agent has yet to complete a restore."""
        self.saves: Collection[str] = ()
        """The paths that the hook has reported, to which no limit applies."""
        self.modes: dict[str, int] = {}
        self.directories: dict[str, int] = {}
        """These two have the permission bits from the last `list_files`. Files with DEFAULT_MODE are left out."""
        self.unreadable: set[str] = set()
        self.skipped: set[str] = set()
        """The directories that are not protected, because they have too many files."""
        self._caches = list_own_caches(os.environ)
        self._hidden: set[Path] = set()
        self._probes: dict[str, str] = {}
        self._volume: tuple[Sequence[str], int] = ((), slot)
        self._measured_at = -math.inf
        self._used_bytes = 0

    @contextmanager
    def access(self) -> Iterator[None]:
        with self._lock, watch_volume(self.base or self._config.checkpoint_directory or "the script's directory"):
            yield

    # --- Directories ---

    @property
    def base(self) -> str:
        """The directory in which the script saves now, or else the workspace. Empty if nothing is watched."""
        return self.root or self.workspace

    def open(self, directory: str, *, is_stage: bool = False, since_ns: float = math.inf) -> None:
        """Make the root that contains a directory the current one, or add it.

        Files since `since_ns` are the script's own.
        """
        directory = os.path.realpath(directory)
        if not self.home:
            self.home = directory
            if Path(directory).is_dir():
                self.load_journal(self._config.job_uid)
        roots = self.journal.roots
        root = next((root for root in roots if is_within(directory, root)), None)
        if root is None:
            root = directory
            if self.host.creates_directories:
                Path(root).mkdir(parents=True, exist_ok=True)
            roots[root] = not self.is_discovered(root) or (is_stage and self.is_empty(root, since_ns))
            for oldest in [other for other in roots if other != self.home][:-MAX_STAGES]:
                del roots[oldest]
            logger.info("watching %s for checkpoints", root)
        roots[root] = roots.pop(root)
        self.root = root

    def close(self, root: str) -> None:
        """Stop watching a root in which no checkpoint has been taken."""
        if self.journal.roots.pop(root, None) is not None:
            remove_state_dir(find_state_dir(root, self._config.job_uid), str(self.slot))
            self._probes.pop(root, None)
            self.home = self.root = next(iter(self.journal.roots), "")

    def load_journal(self, job_uid: str) -> None:
        """Continue the journal of this slot's previous pod, if it is on the volume and belongs to the same run."""
        record = find_state_dir(self.home or self.workspace, job_uid) / str(self.slot) / JOURNAL
        journal = read_record(record, Journal)
        if journal is None or journal.run != self.journal.run:
            return
        self.journal_ns = record.stat().st_mtime_ns
        roots = self.journal.roots  # A watcher may already refer to this mapping.
        roots.update(journal.roots)
        journal.roots = roots
        self.journal = journal
        installed = read_version(get_ready_marker(Path(self.workspace))) if self.workspace else None
        for path, version in self.list_files().items():
            since_ns = journal.started_ns
            if installed is not None and is_within(path, self.workspace):
                since_ns = max(since_ns, installed.modified_ns)
            if version.link or version.modified_ns >= since_ns:
                self.owned.add(path)

    def store_journal(self) -> None:
        data = msgspec.json.encode(self.journal)
        if self.base and data != self._stored_journal:
            self.journal_ns = time.time_ns()
            if self.write_record(JOURNAL, data):
                self._stored_journal = data
        for state in self._list_state_dirs() - self._hidden:
            with suppress(OSError):  # It may not exist yet.
                state.with_name(".gitignore").write_text("*\n")
                self._hidden.add(state)

    def _list_state_dirs(self) -> set[Path]:
        return {find_state_dir(root, self._config.job_uid) for root in self.list_roots()}

    def remove_state(self) -> None:
        """Delete the hidden files of a job that has completed."""
        for state in self._list_state_dirs():
            remove_state_dir(state, "[0-9]*", "moved")

    def write_record(self, name: str, data: bytes) -> bool:
        """Write a file for this slot's next pod, and return whether that has worked."""
        path = self.get_own_dir(self.home) / name
        partial = path.with_suffix(".partial")
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            partial.write_bytes(data)
            move_file(partial, path)
        except OSError as error:
            self._errors.log(
                f"the record of the saves cannot be written, so a later start may miss them: {error}",
                key=str(error.errno),
            )
            return False
        return True

    def is_discovered(self, root: str) -> bool:
        directory = self._config.checkpoint_directory
        return not directory or not is_within(root, os.path.realpath(directory))

    def is_empty(self, directory: str, since_ns: float = math.inf) -> bool:
        if directory == "/":
            return False
        with suppress(OSError):
            files = self._walk(directory, directory).files  # It may not be a root yet.
            return all(version.modified_ns >= since_ns for version in files.values())
        return False

    def _find_directory(self, path: str) -> str | None:
        return _find_root(path, tuple(self.journal.roots))

    def list_roots(self) -> list[str]:
        return [*self.journal.roots, *filter(None, [self.workspace])]

    def find_root(self, path: str) -> str | None:
        """Return the checkpoint directory that contains a path, or else the workspace if that does."""
        return _find_root(path, self.list_roots())

    def find_place(self, path: str) -> str | None:
        """Return the root that contains a path, or else the innermost of the `places`."""
        place = self.find_root(path) or find_container(path, self.places)
        return place or ("/" if "/" in self.places and is_top_level(path) else None)

    def is_outside(self, path: str) -> bool:
        """Return whether a path is in one of the `places`, and in no root."""
        return bool(self.places) and self.find_root(path) is None and self.find_place(path) is not None

    def is_persistent(self, path: str) -> bool:
        """Return whether a path is on a disk that outlives the pod."""
        return any(is_within(path, mount.rstrip("/")) for mount in self._config.persistent_paths)

    def is_apart(self, path: str) -> bool:
        """Return whether a path is outside all roots, or in a workspace on another disk than the checkpoint directory.

        With `/data/output` on a shared volume, each pod still has its own `/workspace/train.log`, and loses it alone.
        """
        if self.is_outside(path):
            return True
        if not self.workspace or not self.root or self._find_directory(path) is not None:
            return False
        return self.is_persistent(self.root) or not is_within(self.root, self.workspace)

    @property
    def restored_marker(self) -> Path:
        """This file exists once the workspace has got its stored files."""
        return find_state_dir(self.workspace, self._config.job_uid) / "restored"

    def get_own_dir(self, path: str) -> Path:
        """Return this pod's hidden directory on the volume of a path."""
        home = self.home or self.workspace
        if self.is_outside(path) and (not home or self.is_persistent(home)):
            return self.scratch_dir
        return find_state_dir(self.find_root(path) or home, self._config.job_uid) / str(self.slot)

    def shorten(self, path: str) -> str:
        """Return the name by which all pods know a path, even if their roots differ."""
        if not self.root:
            return path
        return "." if path == self.root else path.removeprefix(f"{self.root}/")

    def expand(self, name: str) -> str:
        return os.path.normpath(os.path.join(self.root, name))  # noqa: PTH118 - `Path` is too slow for many files

    # --- Files ---

    def add_written(self, paths: Sequence[str]) -> bool:
        """Own paths in discovered directories, and return whether any was new."""
        written = self.journal.written
        count = len(self.journal.written)
        for path in sorted(set(paths) - written):
            root = self._find_directory(os.path.normpath(path))
            if root is not None and not self.journal.roots[root] and find_container(path, written) is None:
                written.add(path)
        if len(written) > max(count, MAX_WRITTEN):
            expected = written.intersection((*paths, *self.journal.unfetched))
            self.journal.written = expected.union(filter(os.path.lexists, written))
        return len(written) > count

    def list_files(self) -> dict[str, FileVersion]:
        """List the regular files and symbolic links that the job may own."""
        tops = [root for root, is_whole in self.journal.roots.items() if is_whole]
        if self.workspace and not is_within_any(self.workspace, tops):
            tops.append(self.workspace)
        listing = self._list(*tops, *self.journal.written)
        listing.update(self._list(*(save for save in self.saves if find_container(save, self.skipped))))
        listing.update(self.found)
        self.modes = listing.modes
        self.directories = listing.directories
        return listing.files

    def list_below(self, *tops: str) -> dict[str, FileVersion]:
        return self._list(*tops).files

    def _list(self, *tops: str) -> Listing:
        listing = Listing()
        for top in tops:
            root = self.find_root(top)
            if root is not None and (top == root or not self.is_excluded(root, top)) and not listing.add_file(top):
                listing.update(self._walk(root, top) if top not in self.skipped else Listing())
        return listing

    def _walk(self, root: str, top: str) -> Listing:
        """List a directory. If it has too many files, give up on the largest subdirectory without a save."""
        listing = Listing()
        pending = [top]
        counts: dict[str, int] = {}
        total = 0
        omitted = self.skipped
        if root == self.workspace:  # A checkpoint directory in the workspace is listed on its own.
            omitted = omitted.union(self._mounts, (path for path, is_whole in self.journal.roots.items() if is_whole))
        while pending:
            parent = pending.pop()
            entries = _list_directory(parent)
            if entries is None or (parent != root and is_cache(parent, {entry.name for entry in entries})):
                continue
            counts[parent] = len(entries)
            total += len(entries)
            if total > MAX_FILES:
                with_saves = list_ancestors(self.saves).union(self.saves)
                crowded = find_largest_directory(top, counts, with_saves)
                if crowded == top and top not in with_saves:
                    raise OSError(f"{top} has more than {MAX_FILES:,} files; list most of them in checkpoint.exclude")
                if crowded == top:  # The files are beside a save, which is then listed on its own.
                    crowded = max(counts, key=counts.__getitem__)
                self.skipped.add(crowded)
                return Listing() if crowded == top else self._walk(root, top)
            if parent != root:
                listing.directories[parent] = read_version_and_mode(parent)[1]
            for entry in entries:
                path = entry.path
                if path in omitted or self.is_excluded(root, path):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    pending.append(path)
                else:
                    listing.add_file(path)
        return listing

    def is_ruled_out(self, root: str, path: str) -> bool:
        """Return whether a path below a root is the agent's, a cache of it, or in `checkpoint.exclude`."""
        parent, _, name = path.rpartition("/")
        if name.startswith(_HIDDEN_PREFIXES) or path == SCRATCH_PATH or path in self._caches:
            return True
        # All uploaded files have the same time, so Python would take old bytecode for that of an edited file.
        if name == "__pycache__" and parent in self._list_input_directories():
            return True
        patterns = self._config.excluded_paths
        return bool(patterns) and find_match(path.removeprefix(f"{root}/"), patterns) is not None

    def is_excluded(self, root: str, path: str) -> bool:
        """Return whether a path below a root is never stored."""
        if self.is_ruled_out(root, path):
            return True
        if path.isascii():
            return False
        printable = os.fsencode(path).decode(errors="replace")
        if printable != path and len(self.unreadable) < MAX_WRITTEN:  # An index can only hold UTF-8.
            self.unreadable.add(printable)
        return printable != path

    def _list_input_directories(self) -> set[str]:
        if len(self.inputs) != self._input_count:  # The project fills them in later.
            self._input_count = len(self.inputs)
            self._input_directories = {path.rpartition("/")[0] for path in self.inputs}
        return self._input_directories

    # --- Sharing ---

    def create_probe(self) -> str:
        """Return the name of this pod's probe beside the current root, or an empty string if it cannot be written."""
        if self.root and self.root not in self._probes:
            path = self.get_own_dir(self.root) / f"{uuid.uuid4().hex[:12]}.probe"
            self._probes[self.root] = ""
            with suppress(OSError):
                path.parent.mkdir(parents=True, exist_ok=True)
                for old in path.parent.glob("*.probe"):
                    old.unlink()
                path.write_bytes(b"")
                self._probes[self.root] = path.name
        return self._probes.get(self.root, "")

    def forget_probes(self) -> None:
        """Make the next attempt probe again, because the script may have deleted the files."""
        self._probes = {}

    def find_volume(self, probes: Sequence[str]) -> int:
        """Return the lowest slot whose probe this pod sees, or UNKNOWN_VOLUME. The answer is kept for the same probes.

        No pod has looked for these names before they existed, so a cache of missing files cannot hide them.
        """
        if probes != self._volume[0]:
            state = self.get_own_dir(self.root).parent
            volume = self.slot
            others = (slot for slot, probe in enumerate(probes) if slot != self.slot and probe)
            seen = next((slot for slot in others if os.access(state / str(slot) / probes[slot], os.F_OK)), None)
            if seen is not None:
                volume = min(seen, self.slot)
            elif len(probes) > 1 and (not all(probes) or _may_cache_listings(self.root)):
                volume = UNKNOWN_VOLUME
            self._volume = probes, volume
        return self._volume[1]

    # --- Space ---

    def measure_free_bytes(self, *, is_exact: bool = False) -> int:
        """Return the room on the file system, or within a limit for which the kubelet would evict the pod."""
        root = Path(self.base)
        while not root.exists():
            root = root.parent
        free_bytes = shutil.disk_usage(root).free
        limits = self._config.volume_limits
        mount = max((path for path in limits if root.is_relative_to(path)), key=len, default=None)
        if mount is None or not limits[mount] or Path(mount).stat().st_dev != root.stat().st_dev:
            return free_bytes
        if is_exact or time.monotonic() - self._measured_at > USAGE_SECONDS:
            sizes = {}
            files = (path for path in self.list_files() if not self.is_outside(path) or is_within(path, mount))
            for path in (*files, *map(str, self.get_own_dir(self.base).parent.rglob("*"))):
                with suppress(FileNotFoundError):
                    status = os.lstat(path)
                    sizes[status.st_ino] = status.st_size
            self._measured_at = time.monotonic()
            self._used_bytes = sum(sizes.values())
        return min(free_bytes, limits[mount] - self._used_bytes)

    def measure_room_before_eviction(self) -> tuple[int, bool]:
        """Return the bytes that can be written before the kubelet evicts the pod, and whether its own limit decides."""
        usage = shutil.disk_usage(self.base)
        node_bytes = usage.free - int(EVICTION_FREE_FRACTION * usage.total)
        own_bytes = self.measure_free_bytes(is_exact=True)
        return min(own_bytes, node_bytes), own_bytes < node_bytes

    def has_room(self, copy_bytes: int, save_bytes: int) -> bool:
        """Return whether the script could still save twice after a copy. It may write a save before it deletes one."""
        return self.measure_free_bytes(is_exact=True) - copy_bytes >= 2 * save_bytes


def _find_root(path: str, roots: Sequence[str]) -> str | None:
    top = "/" if "/" in roots and is_top_level(path) else None
    return next((root for root in roots if is_within(path, root)), top)


def list_members(volumes: Sequence[int | None], slot: int) -> tuple[int, ...]:
    """Return the pods that are known to share a volume with a slot, including that slot."""
    if volumes[slot] is None or UNKNOWN_VOLUME in volumes:
        return (slot,)
    return tuple(other for other, volume in enumerate(volumes) if volume == volumes[slot])


def has_been_appended_to(path: str, before: FileEntry, present: FileVersion | None) -> bool:
    """Return whether a file has only grown since `before`, as a log does.

    A pointer that goes from `step-10` to `step-100` also keeps its start, but a log gains more than a few digits.
    """
    if not before.is_start_of(path, present):
        return False
    with suppress(OSError), Path(path).open("rb") as file:
        file.seek(max(0, before.version.size_bytes - 1))
        return not file.read(SAMPLE_BYTES).isdigit()
    return False


def find_state_dir(root: str, job_uid: str) -> Path:
    """Return a job's hidden directory for a resolved root."""
    # Scripts expect only their own files in the directory, but hard links cannot leave the volume.
    path = Path(root)
    parent = next((parent for parent in path.parents if parent.exists()), path)
    if not path.is_mount() and os.access(parent, os.W_OK):
        return path.with_name(f"{STATE_PREFIX}-{path.name}") / job_uid
    return path / STATE_PREFIX / job_uid


def is_awaited(path: str) -> bool:
    """Return whether a file is absent although the script has not deleted its directory."""
    return not os.path.lexists(path) and Path(path).parent.is_dir()


def remove_state_dir(state: Path, *patterns: str) -> None:
    """Delete some parts of a job's hidden directory, and then what holds nothing else."""
    for pattern in patterns:
        for path in list(state.glob(pattern)):
            shutil.rmtree(path, ignore_errors=True)
    with suppress(OSError):
        state.rmdir()
    with suppress(OSError):
        if [path.name for path in state.parent.iterdir()] == [".gitignore"]:
            state.with_name(".gitignore").unlink()
        state.parent.rmdir()


def is_cache(directory: str, names: Container[str]) -> bool:
    """Return whether a directory with these entries has the standard tag of a cache.

    uv and virtualenv also tag their environments, which a script does not create again by itself.
    """
    if _CACHE_TAG not in names or "pyvenv.cfg" in names:
        return False
    tag = Path(directory, _CACHE_TAG)
    with suppress(OSError):
        if tag.is_file():
            with tag.open("rb") as file:
                return file.read(len(_CACHE_SIGNATURE)) == _CACHE_SIGNATURE
    return False


def _list_directory(directory: str) -> list[os.DirEntry[str]] | None:
    """Any other error is raised, because an I/O error must not look like a deletion."""
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError), os.scandir(directory) as entries:
        return list(islice(entries, MAX_FILES + 1))
    return None


def find_largest_directory(top: str, amounts: Mapping[str, int], spared: Container[str] = ()) -> str:
    """Return where most files or bytes below `top` are. `amounts` has those that are directly in each directory.

    This is the largest subdirectory, or one within it that has more than half of that. It is `top` if none is larger.
    The `spared` directories are not chosen.
    """
    totals = Counter[str]()
    for directory, amount in amounts.items():
        while directory != top:
            totals[directory] += amount * (directory not in spared)
            directory = directory.rpartition("/")[0]
    own = (amount for directory, amount in amounts.items() if directory == top or directory in spared)
    if not totals or max(totals.values()) <= max(own, default=0):
        return top
    largest = max(totals, key=lambda directory: (totals[directory], -len(directory)))
    inner = [path for path, total in totals.items() if is_within(path, largest) and 2 * total > totals[largest]]
    return max(inner, key=len)


def _may_cache_listings(root: str) -> bool:
    """Return whether a directory is on a FUSE mount, which may hide the new files of other nodes for minutes."""
    return _find_mount(root)[1].startswith("fuse")


def is_on_network_mount(path: str) -> bool:
    """Return whether other machines may write to a path. A webhook or a sidecar can add such a mount to any pod."""
    mount_point, file_system = _find_mount(path)
    return mount_point != "/" and file_system.startswith(_NETWORK_FILE_SYSTEMS)


def _find_mount(path: str) -> tuple[str, str]:
    """Return the mount point and the type of a path's file system. A later mount hides an earlier one."""
    file_systems = {mount.mountpoint: mount.fstype for mount in psutil.disk_partitions(all=True)}
    mount_point = max((point for point in file_systems if is_within(path, point.rstrip("/"))), key=len, default="/")
    return mount_point, file_systems.get(mount_point, "")


def read_record(path: Path, kind: type[Record]) -> Record | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (FileNotFoundError, NotADirectoryError, PermissionError, msgspec.DecodeError):
        return None


def copy_file(source: Path, target: Path, *, may_link: bool = False) -> None:
    """Link or copy a file with its modification time. The copy shares its blocks if the file system supports that."""
    target.unlink(missing_ok=True)
    if may_link:
        with suppress(OSError):
            os.link(source, target)
            return
    with source.open("rb") as original, target.open("wb") as copy:
        try:
            fcntl.ioctl(copy, _FICLONE, original.fileno())
        except OSError:
            shutil.copyfileobj(original, copy, 1024**2)
    with suppress(OSError):
        shutil.copystat(source, target)


@contextmanager
def keep_directory_time(directory: Path) -> Iterator[None]:
    """Preserve a directory's modification time while the first pod of a volume removes an entry.

    Scripts order their saves by this time. With `save_total_limit`, the Trainer would otherwise delete a newer save.
    """
    status = directory.stat()
    try:
        yield
    finally:
        with suppress(OSError):  # Some mounts cannot set times.
            os.utime(directory, ns=(status.st_atime_ns, status.st_mtime_ns))


def move_file(source: Path, target: Path) -> None:
    """Rename a file, or copy and delete it between mounts, or on one that cannot rename."""
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        source.replace(target)
    except FileNotFoundError:
        raise
    except OSError:
        if source.is_symlink():
            target.unlink(missing_ok=True)
            target.symlink_to(source.readlink())
        else:
            copy_file(source, target)
        source.unlink()
