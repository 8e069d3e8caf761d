"""Names the files with what the job adds to a save of the script, such as the attributes of its callbacks.

People share their checkpoints, so these files are not in the script's directories. Each rank writes its file to a
hidden directory of the agent before it reports the save. The agent adds the files to the checkpoint, and puts them
there again before a resume. The attempt's directory has a link to that directory.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

from .files import list_names

LINK_NAME = "states"
_FILE_NAME = re.compile(r"(\d{1,18})-(\d{1,18})-(\d{1,9})\.pt", re.ASCII)


class StateKey(NamedTuple):
    """Identifies a file in any pod, directory or fork of a run."""

    offset: int
    """The job's step at which the stage began. Unlike its identity, that is equal in all pods."""
    step: int
    """The job's step at the save."""
    rank: int

    @property
    def file_name(self) -> str:
        return f"{self.offset}-{self.step}-{self.rank}.pt"


def parse_key(path: str) -> StateKey | None:
    """Return the key in the last name of a path, or None if it has none."""
    match = _FILE_NAME.fullmatch(path.rpartition("/")[2])
    return StateKey(*map(int, match.groups())) if match else None


def list_keys(directory: Path) -> list[StateKey]:
    return sorted(filter(None, map(parse_key, list_names(directory))))
