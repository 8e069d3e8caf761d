"""Decides which files may be stored from a directory that is not the job's own, such as a working directory.

Such a directory may be the home, so it also has tokens, caches and installed packages. Paths are absolute and resolved.
All functions block.
"""

import os
import re
from collections.abc import Container
from pathlib import Path

import psutil

from ciuic_agent.ranks.caches import list_own_caches
from ciuic_agent.saves.disk import is_cache
from ciuic_api.secret_formats import is_secret_variable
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
_CREDENTIAL_VALUE = re.compile(r"\w[\w+/=.-]{11,}")
"""A file is lost if it has such a value, so the form rules out a path and a word."""


def list_caches() -> frozenset[str]:
    """Return the caches that the environment names."""
    caches = (os.path.realpath(os.environ[name]) for name in _CACHE_VARIABLES if os.environ.get(name))
    ray_sessions = os.path.realpath(f"{os.environ.get('RAY_TMPDIR') or os.environ.get('TMPDIR') or '/tmp'}/ray")
    return frozenset((*caches, ray_sessions, *list_own_caches(os.environ)))


def list_foreign_paths() -> frozenset[str]:
    """Return the mount points and the caches. Pass them to `is_skipped_directory`."""
    return list_caches() | {mount.mountpoint for mount in psutil.disk_partitions(all=True)}


def is_skipped_directory(path: str, foreign_paths: Container[str]) -> bool:
    """Return whether a subdirectory is hidden, a cache, a Python environment or another mount."""
    return Path(path).name.startswith(".") or _is_tool_directory(path, foreign_paths)


def is_within_tool_directory(path: str) -> bool:
    """Return whether a path is in a cache or a Python environment. A command may name one, as in `--cache_dir`."""
    caches = list_caches()
    return any(_is_tool_directory(str(parent), caches) for parent in (Path(path), *Path(path).parents[:-1]))


def _is_tool_directory(path: str, known_paths: Container[str]) -> bool:
    name = path.rpartition("/")[2]
    if path in known_paths or name in _TOOL_DIRECTORIES or name.startswith(_TOOL_PREFIXES):
        return True
    marks = [mark for mark in (*_ENVIRONMENT_MARKS, "CACHEDIR.TAG") if os.path.lexists(f"{path}/{mark}")]
    return any(mark in _ENVIRONMENT_MARKS for mark in marks) or is_cache(path, marks)


def is_secret_file(path: str) -> bool:
    """Return whether a file has the name of a credential, or is a core dump, which holds the pod's variables."""
    return credential_files.has_credential_name(path.lstrip("/"))


def holds_credential(path: str) -> bool:
    """Return whether a regular file or link has the name of a credential, a known kind of token, or one of the pod's.

    Raises OSError.
    """
    if credential_files.has_credential_name(path.lstrip("/")):
        return True
    secrets = (value.strip() for name, value in os.environ.items() if is_secret_variable(name, value))
    values = [value.encode() for value in secrets if _CREDENTIAL_VALUE.fullmatch(value)]
    return not Path(path).is_symlink() and credential_files.search_file(Path(path), values)
