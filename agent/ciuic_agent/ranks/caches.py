"""Keeps the caches of Hugging Face, Triton and Inductor on the volume of `spec.cache`. See docs/design/scripts.md.

Lifecycle
---------
1. `prepare` finds the default cache directories that the image and the user's volumes leave unused, and links the
   Hub's.
2. A parent that imports before the pod has a slot writes to the other ones as ordinary directories.
3. Before the ranks start, `attach` replaces those with links into the directory of the job and the slot, and locks
   that.
4. `evict` deletes such directories that no pod has locked.

Invariants
----------
- No variable is set, so a program that chooses another directory is not affected, and Hugging Face's token stays in the
  pod.
- An error here never fails an attempt. All calls block.
"""

import fcntl
import logging
import os
import pwd
import re
import shutil
import time
from collections.abc import Mapping, Set
from contextlib import suppress
from pathlib import Path

from ciuic_agent.automatic_saves.space import count_used_bytes
from ciuic_api.wire.agent_config import CACHE_ENV, READ_ONLY_ROOT_VARIABLES, TMP_PATH, AgentConfig

logger = logging.getLogger(__name__)

MAX_UNUSED_SECONDS = 7 * 24 * 3600
MAX_UNUSED_DISK_FRACTION = 0.1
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


class LibraryCaches:
    """The links from this container into the cache volume. Without a call of `prepare`, it does nothing."""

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
            _create_own_directory(self._root, mode=0o700)
            _create_own_directory(directory)
            lock = _lock_directory(directory, fcntl.LOCK_SH)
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

    def evict(self) -> None:
        """Delete the unused directories that are too old, or that do not fit into the limit after the newer ones."""
        if self._lock is None:
            return
        with suppress(OSError):
            remaining_bytes = MAX_UNUSED_DISK_FRACTION * shutil.disk_usage(self._root).total
            paths = [path for path in self._root.iterdir() if re.fullmatch(r".+-pod-\d+-boot-\w{8}", path.name)]
            for used_at, path in sorted(((path.lstat().st_mtime, path) for path in paths), reverse=True):
                with suppress(OSError):
                    # A pod must be able to take the directory while it is measured.
                    os.close(_lock_directory(path, fcntl.LOCK_EX))
                    is_recent = time.time() - used_at < MAX_UNUSED_SECONDS
                    if is_recent and (size_bytes := count_used_bytes(path)) <= remaining_bytes:
                        remaining_bytes -= size_bytes
                    else:
                        _delete_unused(path)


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


def _lock_directory(path: Path, operation: int) -> int:
    """Return a descriptor that holds the lock. Raises OSError instead of waiting."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _delete_unused(directory: Path) -> None:
    lock = _lock_directory(directory, fcntl.LOCK_EX)
    try:
        # If the deletion is interrupted, no pod finds half of a cache.
        shutil.rmtree(directory.rename(directory.with_name(f"deleted-{directory.name}")), ignore_errors=True)
    finally:
        os.close(lock)
