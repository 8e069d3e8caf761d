"""Decides which files may be stored from a directory that is not the job's own, such as a working directory.

Such a directory may be the home, so it also has tokens, caches and installed packages. Paths are absolute and resolved.
All functions block.
"""

import os
import re
import stat
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import psutil

from ciuic_agent.ranks.caches import list_own_caches
from ciuic_agent.saves.disk import is_cache
from ciuic_store import credential_files

_TOOL_DIRECTORIES = (".cache", "__pycache__", "site-packages", "dist-packages", "node_modules")
_TOOL_PREFIXES = ("torchinductor_", "torchelastic_", "pymp-")
"""PyTorch and multiprocessing create these in the temporary directory."""
_ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
_CACHE_VARIABLES = (
    "XDG_CACHE_HOME",
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "MODELSCOPE_CACHE",
    "TORCH_HOME",
    "TORCH_EXTENSIONS_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
    "PIP_CACHE_DIR",
)
_DUMP_NAME = re.compile(r"(?<![a-z])core(?![a-z])|core_?(dump|file)|\.(dump|dmp)$", re.IGNORECASE)
"""The names that the usual values of `kernel.core_pattern` give."""
_CACHED_PATHS = 65_536


def list_caches() -> frozenset[str]:
    """Return the caches that the environment names."""
    caches = (os.path.realpath(os.environ[name]) for name in _CACHE_VARIABLES if os.environ.get(name))
    ray_sessions = os.path.realpath(f"{os.environ.get('RAY_TMPDIR') or os.environ.get('TMPDIR') or '/tmp'}/ray")
    return frozenset((*caches, ray_sessions, *list_own_caches(os.environ)))


def list_foreign_paths() -> frozenset[str]:
    """Return the mount points and the caches."""
    return list_caches() | {mount.mountpoint for mount in psutil.disk_partitions(all=True)}


def is_hidden_directory(top: str, path: str) -> bool:
    """Return whether a directory below `top` is hidden. A clone that the command has made needs its `.git`."""
    parent, _, name = path.rpartition("/")
    return name.startswith(".") and (name != ".git" or parent == top)


def is_within_tool_directory(path: str) -> bool:
    """Return whether a path is in a cache or a Python environment. A command may name one, as in `--cache_dir`."""
    caches = list_caches()
    return any(parent in caches or is_tool_directory(parent) for parent in map(str, (path, *Path(path).parents[:-1])))


def is_tool_directory(path: str) -> bool:
    """Return whether a directory is a cache or a Python environment, by its name or its contents."""
    name = path.rpartition("/")[2]
    if name in _TOOL_DIRECTORIES or name.startswith(_TOOL_PREFIXES):
        return True
    marks = [mark for mark in (*_ENVIRONMENT_MARKS, "CACHEDIR.TAG") if os.path.lexists(f"{path}/{mark}")]
    return any(mark in _ENVIRONMENT_MARKS for mark in marks) or is_cache(path, marks)


def is_secret_file(path: str) -> bool:
    """Return whether a file has the name of a credential, or is a core dump, which holds the pod's variables.

    It reads only a file that is named like a dump, and never raises.
    """
    has_credential_name, has_dump_name = _match_name(path)
    return has_credential_name or (has_dump_name and credential_files.is_core_dump(_read_header(path)))


@lru_cache(maxsize=_CACHED_PATHS)
def _match_name(path: str) -> tuple[bool, bool]:
    return credential_files.has_credential_name(path.lstrip("/")), bool(_DUMP_NAME.search(path.rpartition("/")[2]))


def _read_header(path: str) -> bytes:
    """Return the start of a regular file, or nothing. Opening a pipe would disturb its writer."""
    with suppress(OSError, ValueError):
        if stat.S_ISREG(os.lstat(path).st_mode):
            with Path(path).open("rb", buffering=0) as file:
                return file.read(credential_files.ELF_HEADER_BYTES)
    return b""
