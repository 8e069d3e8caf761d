"""The variables and files through which a script and its agent agree on the checkpoint directory."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import NamedTuple

DIRECTORY_ENV = "CIUIC_CHECKPOINT_DIR"
"""Holds `checkpoint.directory`, or an empty string if the directory is discovered."""
RESUME_ENV = "CIUIC_RESUME_FROM"
"""Holds the path of the restored checkpoint or an empty string. It is unset unless the job uses a directory."""
JOB_UID_ENV = "CIUIC_JOB_UID"
STATE_PREFIX = ".ciuic"
SAVES_LAST_FILE = "saves-last"
"""The startup hook creates this file in the attempt's directory if Lightning is configured to save `last.ckpt`."""
ACKNOWLEDGMENT_FILE = "trainer-acknowledged"
"""The agent creates this file in the attempt's directory once it has handled a Trainer's registration."""


class TrainerInfo(NamedTuple):
    """Describes a rank's first call of `Trainer.train` in an attempt."""

    output_dir: str
    problem: str = ""
    """Explains why the Trainer's checkpoints cannot be used, if they cannot."""
    other_stage: bool = False
    """Whether the rank has begun a training stage to which the run's checkpoints do not belong."""


def find_state_dir(root: Path, job_uid: str) -> Path:
    """Return the directory for a job's records about a checkpoint directory. `root` must be a resolved path."""
    # Scripts expect only their own files in the directory, but hard links cannot leave the volume.
    fits_beside = not root.is_mount() and os.access(root.parent, os.W_OK)
    return (root.with_name(f"{STATE_PREFIX}-{root.name}") if fits_beside else root / STATE_PREFIX) / job_uid


def write_trainer_info(attempt_dir: Path, local_rank: int, info: TrainerInfo) -> None:
    partial = attempt_dir / f"trainer-{local_rank}.partial"
    partial.write_text(json.dumps(info))
    partial.replace(partial.with_suffix(".json"))


def read_trainer_info(attempt_dir: Path, local_rank: int) -> TrainerInfo | None:
    """Return a rank's registration, or None if it is missing or invalid."""
    try:
        output_dir, problem, other_stage = json.loads((attempt_dir / f"trainer-{local_rank}.json").read_text())
    except (OSError, ValueError, TypeError):
        return None
    return TrainerInfo(str(output_dir), str(problem), bool(other_stage))
