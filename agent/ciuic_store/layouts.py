"""Recognizes checkpoints in a directory and decides from their files whether they are complete.

A checkpoint is a direct child of the directory, and its name contains the step, except for Lightning's `last.ckpt`.
Paths are relative to the directory.
"""

import enum
import itertools
import json
import os
import pickletools
import re
import stat
import zipfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

MARKER_FILE = ".complete"
DEEPSPEED_POINTER = "latest"
TRAINER_STATE = "trainer_state.json"
TRAINER_PATTERN = "checkpoint-#"
ZERO_SHARD = re.compile(r"zero_pp_rank_\d+_mp_rank_\d+_optim_states\.pt$")
_RNG_STATE = re.compile(r"^checkpoint-\d+/rng_state(_\d+)?\.pth$")
LIGHTNING_LAST = "last.ckpt"
LIGHTNING_LAST_VERSIONS = re.compile(r"last(-v[0-9]+)?\.ckpt")
_LIGHTNING_SHARD = re.compile(r"^[^/]+\.ckpt/checkpoint/[^/]+_states\.pt$")
_PICKLE_PREFIX_BYTES = 4096
_TORCH_SUFFIXES = (".pt", ".pth", ".bin", ".ckpt")
_MAX_STEP_DIGITS = 18


class Layout(enum.StrEnum):
    TRAINER = "trainer"
    DEEPSPEED = "deepspeed"
    DEEPSPEED_ZERO = "deepspeed-zero"
    DISTRIBUTED = "torch-distributed"
    LIGHTNING = "lightning"
    MARKER = "marker"


class FileVersion(NamedTuple):
    """Identifies the content of a file without reading it."""

    size_bytes: int
    modified_ns: int


Files = Mapping[str, FileVersion]


def read_version(path: Path) -> FileVersion | None:
    """Return the version of a regular file, or None if there is no such file."""
    try:
        status = path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    return FileVersion(status.st_size, status.st_mtime_ns) if stat.S_ISREG(status.st_mode) else None


def list_files(root: Path, name: str) -> dict[str, FileVersion]:
    """List the regular files at or below `root / name`."""
    paths = [root / name, *(Path(parent, file) for parent, _, files in os.walk(root / name) for file in files)]
    return {str(path.relative_to(root)): version for path in sorted(paths) if (version := read_version(path))}


def list_candidates(root: Path) -> list[tuple[int, str]]:
    """Return the step and name of each entry that could be a checkpoint, newest first."""
    candidates = []
    with suppress(FileNotFoundError), os.scandir(root) as entries:
        for entry in entries:
            if entry.name.startswith((".", "tmp")) or entry.name.endswith("tmp") or entry.is_symlink():
                continue
            numbers = re.findall(r"step[-_=]?([0-9]+)", entry.name)
            if LIGHTNING_LAST_VERSIONS.fullmatch(entry.name):
                # A directory of this name is overwritten shard by shard, so it can mix two steps.
                step = read_lightning_step(Path(entry.path)) if entry.is_file() else None
                numbers = [] if step is None else [str(step)]
            elif entry.is_dir():
                numbers = numbers or re.findall("[0-9]+", entry.name)
            elif not entry.name.endswith(".ckpt"):
                continue
            if numbers and len(numbers[-1]) <= _MAX_STEP_DIGITS:
                candidates.append((int(numbers[-1]), entry.name))
    return sorted(candidates, reverse=True)


def read_lightning_step(path: Path) -> int | None:
    """Return `global_step` from the start of a complete Lightning checkpoint file, without unpickling it."""
    with (
        suppress(OSError, ValueError, RuntimeError, StopIteration, zipfile.BadZipFile),
        zipfile.ZipFile(path) as archive,
    ):
        with archive.open(next(name for name in archive.namelist() if name.endswith("data.pkl"))) as file:
            operations = pickletools.genops(file.read(_PICKLE_PREFIX_BYTES))
        values = (value for opcode, value, _ in operations if not opcode.name.endswith(("PUT", "MEMOIZE")))
        step = next(value for key, value in itertools.pairwise(values) if key == "global_step")
        return step if isinstance(step, int) and step >= 0 else None
    return None


def get_name_pattern(name: str) -> str:
    """Replace the numbers in a name, so that all checkpoints of a script have the same pattern."""
    return re.sub("[0-9]+", "#", name)


def detect_layout(root: Path, name: str, files: Files) -> Layout | None:
    """Return the layout whose closing file is among `files`. Except with the Trainer, only rank 0 writes that file."""
    if any(_RNG_STATE.match(path) for path in files):
        return Layout.TRAINER
    if f"{name}/{MARKER_FILE}" in files:
        return Layout.MARKER
    if f"{name}/.metadata" in files:
        return Layout.DISTRIBUTED
    if name in files:
        return Layout.LIGHTNING
    is_tagged = read_deepspeed_tag(root) == name
    if "step" in name and f"{name}/{DEEPSPEED_POINTER}" in files and any(map(_LIGHTNING_SHARD.match, files)):
        is_tagged = bool(read_deepspeed_tag(root / name))
    if is_tagged and any(path.endswith("_model_states.pt") for path in files):
        return Layout.DEEPSPEED_ZERO if any(ZERO_SHARD.search(path) for path in files) else Layout.DEEPSPEED
    return None


def needs_marker(layout: Layout | None, world_size: int) -> bool:
    """Return whether only the marker file can prove completeness, because it is unknown which ranks write files."""
    return layout is Layout.DEEPSPEED and world_size > 1


def has_deepspeed_files(name: str, files: Files) -> bool:
    """Return whether DeepSpeed has saved a model directly in this entry."""
    return any(path.endswith("_model_states.pt") and Path(path).parent == Path(name) for path in files)


def is_complete(root: Path, name: str, layout: Layout, files: Files, rank_count: int) -> bool:
    """Return whether all `rank_count` ranks that write to this volume have finished their files.

    Neither the Trainer nor DeepSpeed waits for the other ranks before rank 0 writes the closing file, so the last file of
    each rank is checked.
    """
    if layout is Layout.MARKER:
        return True
    if layout is Layout.TRAINER:
        if sum(bool(_RNG_STATE.match(path)) for path in files) < rank_count:
            return False
        has_rank_zero = f"{name}/rng_state.pth" in files or f"{name}/rng_state_0.pth" in files
        has_state = f"{name}/{TRAINER_STATE}" in files
        if (has_rank_zero or has_state) and not (has_state and _read_trainer_state(root / name)):
            return False
    if layout is Layout.DEEPSPEED_ZERO and sum(bool(ZERO_SHARD.search(path)) for path in files) < rank_count:
        return False
    return not any(_is_truncated(root / path) for path in files if path.endswith(_TORCH_SUFFIXES))


def has_framework_files(name: str, files: Files) -> bool:
    """Return whether a known framework has begun to write a checkpoint in this entry."""
    if "step" in name and any(map(_LIGHTNING_SHARD.match, files)):
        return True
    return any(
        _RNG_STATE.match(path) or (path.endswith(".distcp") and Path(path).parent == Path(name)) for path in files
    )


def read_deepspeed_tag(root: Path) -> str:
    """Return the name of the checkpoint that DeepSpeed would load, or an empty string."""
    try:
        return (root / DEEPSPEED_POINTER).read_text().strip()
    except (OSError, ValueError):
        return ""


def read_best_step(checkpoint: Path) -> int | None:
    """Return the step of the checkpoint that the Trainer loads for `load_best_model_at_end`, if there is one."""
    match = re.search(r"checkpoint-([0-9]{1,18})$", str(_read_trainer_state(checkpoint).get("best_model_checkpoint")))
    return int(match[1]) if match else None


def _read_trainer_state(checkpoint: Path) -> dict[str, object]:
    try:
        return dict(json.loads((checkpoint / TRAINER_STATE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}


def _is_truncated(path: Path) -> bool:
    """Return whether `torch.save` has not finished a file. It writes a ZIP archive, whose index comes last."""
    with path.open("rb") as file:
        return b"PK\x03\x04".startswith(file.read(4)) and not zipfile.is_zipfile(file)
