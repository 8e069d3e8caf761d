"""The variables and files through which a script and its agent agree on the checkpoint directory."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

DIRECTORY_ENV = "CIUIC_CHECKPOINT_DIR"
"""Holds `checkpoint.directory`, or an empty string if the directory is discovered."""
RESUME_ENV = "CIUIC_RESUME_FROM"
"""Holds the path of the restored checkpoint or an empty string. It is unset unless the job uses a directory."""
ACKNOWLEDGMENT_FILE = "trainer-acknowledged"
"""The agent creates this file in the attempt's directory once it has handled a Trainer's registration."""


class TrainerInfo(NamedTuple):
    """Describes a rank's first call of `Trainer.train` in an attempt."""

    output_dir: str
    problem: str = ""
    """Explains why the Trainer's checkpoints cannot be used, if they cannot."""
    repeated: bool = False
    """Whether `train` has been called again since."""


def write_trainer_info(attempt_dir: Path, local_rank: int, info: TrainerInfo) -> None:
    partial = attempt_dir / f"trainer-{local_rank}.partial"
    partial.write_text(json.dumps(info))
    partial.replace(partial.with_suffix(".json"))


def read_trainer_info(attempt_dir: Path, local_rank: int) -> TrainerInfo | None:
    """Return a rank's registration, or None if it is missing or invalid."""
    try:
        output_dir, problem, repeated = json.loads((attempt_dir / f"trainer-{local_rank}.json").read_text())
    except (OSError, ValueError, TypeError):
        return None
    return TrainerInfo(str(output_dir), str(problem), bool(repeated))
