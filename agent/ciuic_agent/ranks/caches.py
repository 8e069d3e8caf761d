"""Manages the volume of `spec.cache`, which other jobs may share. See docs/design/scripts.md.

It has the caches of Hugging Face, Triton and Inductor, and the built-in trainer's snapshots that do not fit in memory.

Lifecycle
---------
1. `prepare` finds the default cache directories that the image and the user's volumes leave unused, and links the
   Hub's.
2. A parent that imports before the pod has a slot writes to the other ones as ordinary directories.
3. Before the ranks start, `attach` replaces those with links into the directory of the job and the slot, and locks
   that.
4. `evict` deletes such directories that no pod has locked, and the snapshots that killed pods have left behind.

Invariants
----------
- No variable is set, so a program that chooses another directory is not affected, and Hugging Face's token stays in the
  pod.
- A deletion follows no link, and removes only directories with our names. Another job may plant a link at any time.
- An error here never fails an attempt. All calls block.
"""

import fcntl
import hashlib
import logging
import os
import pwd
import re
import shutil
import stat
import time
from collections.abc import Iterator, Mapping, Set
from contextlib import contextmanager, suppress
from pathlib import Path

from ciuic_agent.automatic_saves.space import count_used_bytes
from ciuic_api.wire.agent_config import CACHE_ENV, READ_ONLY_ROOT_VARIABLES, TMP_PATH, AgentConfig

logger = logging.getLogger(__name__)

MAX_UNUSED_SECONDS = 7 * 24 * 3600
MAX_UNUSED_DISK_FRACTION = 0.1
ABANDONED_SECONDS = 3600
"""A pod holds no lock while its container restarts, so snapshots must also be this old before another pod deletes
them."""
SNAPSHOTS = "snapshots"
BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")


def find_default_directories(environ: Mapping[str, str]) -> dict[str, Path]:
    """Return the directory in which each library keeps its cache unless the user chooses another one."""
    user = f"uid_{os.getuid()}"
    home = "/"
    with suppress(KeyError):
        account = pwd.getpwuid(os.getuid())
        user = account.pw_name
        home = account.pw_dir
    user = environ.get("LOGNAME") or environ.get("USER") or user
    home = environ.get("HOME") or home
    from_operator = dict(environ.items() & READ_ONLY_ROOT_VARIABLES.items())
    hugging_face = Path(from_operator.get("XDG_CACHE_HOME") or Path(home, ".cache"), "huggingface")
    return {
        "hub": hugging_face / "hub",
        "datasets": hugging_face / "datasets",
        "triton": Path(from_operator.get("TRITON_CACHE_DIR") or Path(home, ".triton/cache")),
        "inductor": Path(environ.get("TMPDIR") or TMP_PATH, f"torchinductor_{user}"),
    }


def list_own_caches(environ: Mapping[str, str]) -> set[str]:
    """Return the paths at which the operator or `CacheVolume` may set up a cache in a pod."""
    from_operator = {path for _, path in environ.items() & READ_ONLY_ROOT_VARIABLES.items()} - {TMP_PATH}
    linked = map(str, find_default_directories(environ).values()) if environ.get(CACHE_ENV) else ()
    return from_operator.union(linked)


class CacheVolume:
    """This pod's directories on the cache volume. Without a call of `prepare`, it makes no links."""

    def __init__(self, config: AgentConfig, environ: Mapping[str, str]) -> None:
        self._job_uid = config.job_uid
        self._environ = environ
        # The kubelet evicts a pod that exceeds `cache.size`, and such a volume does not outlive the pod anyway.
        self._is_enabled = bool(environ.get(CACHE_ENV)) and not config.cache_bytes
        self._volume = Path(environ.get(CACHE_ENV, ""))
        self._root = self._volume / f"ciuic-jobs-{os.getuid()}"
        self._links: dict[str, Path] = {}
        """The default directory of each cache that belongs to one job and slot."""
        self._lock: int | None = None
        self._incarnation = config.incarnation
        self._node = hashlib.sha256(environ.get("CIUIC_NODE_NAME", "").encode()).hexdigest()[:8]
        self._snapshot_lock: int | None = None

    def prepare(self, mount_points: Set[str]) -> None:
        """Choose the caches to keep. Call this before any process of the job runs, and only inside its container."""
        if not self._is_enabled:
            return
        volumes = mount_points - {"/", TMP_PATH}
        for name, path in find_default_directories(self._environ).items():
            try:
                if any(map((path.parent.resolve() / path.name).is_relative_to, volumes)):
                    continue
                if path.is_symlink() and path.readlink().is_relative_to(self._root):
                    path.unlink()  # An earlier container has left it in /tmp, and its target may be gone.
                if path.is_symlink() or (path.exists() and any(path.iterdir())):
                    continue
                if name == "hub":
                    _replace_with_link(path, self._volume / "huggingface/hub")
                else:
                    self._links[name] = path
            except OSError as error:
                logger.warning("%s is not kept in spec.cache: %s", path, error)

    def attach(self, slot: int) -> None:
        """Point the caches to the directory of a slot. No rank may be running."""
        if not self._links:
            return
        try:
            # The libraries do not sync their files, so a power loss can leave empty ones that fail every attempt.
            directory = self._root / f"{self._job_uid}-pod-{slot}-boot-{BOOT_ID_FILE.read_text()[:8]}"
            lock = self._claim(directory.name)
        except OSError as error:
            logger.warning("compiled kernels and processed datasets are not kept in spec.cache: %s", error)
            return
        self.release()
        self._lock = lock
        for name, path in self._links.items():
            try:
                os.utime(lock)
                _replace_with_link(path, directory / name)
            except OSError as error:
                logger.warning("%s is not kept in spec.cache: %s", path, error)

    def release(self) -> None:
        """Let other pods evict this pod's directory. The agent's exit does so too."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def claim_snapshot_directory(self) -> Path:
        """Make room for this pod's snapshots, and return a directory that is locked until the agent exits.

        Raises OSError.
        """
        name = f"{self._job_uid}-snapshots-{self._incarnation}-node-{self._node}"
        self._snapshot_lock = self._claim(name)
        with suppress(OSError), self._open_root() as root:
            self._evict_snapshots(root)
        return self._root / name / SNAPSHOTS

    def delete_own_snapshots(self) -> None:
        if self._snapshot_lock is not None:
            shutil.rmtree(SNAPSHOTS, ignore_errors=True, dir_fd=self._snapshot_lock)

    def evict(self) -> None:
        """Delete the directories that no pod uses or is likely to use."""
        if self._is_enabled:
            with suppress(OSError), self._open_root() as root:
                self._evict_snapshots(root)
                if self._lock is not None:
                    self._evict_caches(root)

    def _evict_snapshots(self, root: int) -> None:
        for _, name in _list_directories(root, r".+-snapshots-\d+-node-\w{8}"):
            # The volume may be a network mount, on which another node's locks are not visible.
            max_seconds = ABANDONED_SECONDS if name.endswith(self._node) else MAX_UNUSED_SECONDS
            with suppress(OSError):
                if time.time() - _find_last_write(root, name) > max_seconds:
                    _delete_unused(root, name)

    def _evict_caches(self, root: int) -> None:
        """Delete the unused caches that are too old, or that do not fit into the limit after the newer ones."""
        remaining_bytes = MAX_UNUSED_DISK_FRACTION * shutil.disk_usage(self._root).total
        for used_at, name in _list_directories(root, r".+-pod-\d+-boot-\w{8}"):
            with suppress(OSError):
                # A pod must be able to take the directory while it is measured.
                os.close(_lock_directory(root, name, fcntl.LOCK_EX))
                is_recent = time.time() - used_at < MAX_UNUSED_SECONDS
                if is_recent and (size_bytes := count_used_bytes(self._root / name)) <= remaining_bytes:
                    remaining_bytes -= size_bytes
                else:
                    _delete_unused(root, name)

    def _claim(self, name: str) -> int:
        """Create a directory for this pod, and return the descriptor that locks it. Raises OSError."""
        _create_own_directory(self._root, mode=0o700)
        _create_own_directory(self._root / name)
        with self._open_root() as root:
            return _lock_directory(root, name, fcntl.LOCK_SH)

    @contextmanager
    def _open_root(self) -> Iterator[int]:
        root = os.open(self._root, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            yield root
        finally:
            os.close(root)


def _create_own_directory(path: Path, mode: int = 0o777) -> None:
    """Raises OSError if the path is a link or belongs to another user, whose files could block this job."""
    path.mkdir(mode, parents=True, exist_ok=True)
    if path.is_symlink() or path.stat().st_uid != os.getuid():
        raise PermissionError(f"{path} is not a directory of user {os.getuid()}; choose another cache.path")


def _replace_with_link(path: Path, target: Path) -> None:
    _create_own_directory(target)
    if path.is_symlink():
        path.unlink()
    elif path.exists():  # A parent still expects what its imports have created.
        shutil.copytree(path, target, copy_function=_copy_if_missing, dirs_exist_ok=True)
        shutil.rmtree(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)


def _copy_if_missing(source: str, target: str) -> None:
    if not os.path.lexists(target):
        Path(shutil.copy2(source, f"{target}.partial")).replace(target)


def _list_directories(root: int, pattern: str) -> list[tuple[float, str]]:
    """Return the modification time and name of each directory that matches, newest first."""
    found = []
    for name in os.listdir(root):
        with suppress(FileNotFoundError):
            status = os.lstat(name, dir_fd=root)
            if re.fullmatch(pattern, name) and stat.S_ISDIR(status.st_mode):
                found.append((status.st_mtime, name))
    return sorted(found, reverse=True)


def _find_last_write(root: int, name: str) -> float:
    times = [os.lstat(name, dir_fd=root).st_mtime]
    for _, folders, files, directory in os.fwalk(name, dir_fd=root):
        times += [os.lstat(entry, dir_fd=directory).st_mtime for entry in (*folders, *files)]
    return max(times)


def _lock_directory(root: int, name: str, operation: int) -> int:
    """Return a descriptor that holds the lock. Raises OSError instead of waiting."""
    descriptor = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=root)
    try:
        fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _delete_unused(root: int, name: str) -> None:
    lock = _lock_directory(root, name, fcntl.LOCK_EX)
    try:
        # If the deletion is interrupted, no pod finds half of a cache.
        deleted = f"deleted-{name}"
        os.rename(name, deleted, src_dir_fd=root, dst_dir_fd=root)
        shutil.rmtree(deleted, ignore_errors=True, dir_fd=root)
    finally:
        os.close(lock)
