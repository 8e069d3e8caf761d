"""The directory through which the agent and the startup hook communicate during one attempt.

See docs/design/scripts.md. Besides the mapped progress records, it has three kinds of files. Each holds a complete
state, so a missed update is harmless, and each outlives a process that hangs or is killed.

- A *record* is what one process says about itself. See `processes.py`.
- An *instruction* is what the agent says, to all processes or to one. It is a dataclass, and its file is named after
  its type.
- A *fact* is a short value about the whole attempt, on which several processes must agree.
"""

from __future__ import annotations

import enum
import os
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from ciuic.protocol.lazy_dataclasses import dataclass

from .files import Value, clean_text, read_json, write_json

ATTEMPT_DIR = "CIUIC_ATTEMPT_DIR"
"""This variable names the attempt's directory. The startup hook does nothing without it."""
SITE_DIR = Path(__file__).parent.parent / "hook" / "site"
"""With this directory on PYTHONPATH, Python runs the startup hook."""
BYTECODE_DIR = "CIUIC_BYTECODE_DIR"
"""This variable names a directory for the hook's bytecode, for a Python that finds none beside the source."""
MAX_FACT_CHARACTERS = 64


@dataclass(frozen=True)
class RankVariables:
    """An instruction with the CIUIC_ variables of each local rank, because a launcher gives all workers the same
    ones."""

    environs: tuple[dict[str, str], ...] = ()


def get_attempt_dir() -> Path:
    """Return the directory of the attempt to which this process belongs. Raises KeyError if it belongs to none."""
    return Path(os.environ[ATTEMPT_DIR])


def write_instruction(directory: Path, instruction: object, pid: int = 0) -> None:
    """Replace the instruction of this type, for one process or else for all. Raises OSError if it cannot be written."""
    write_json(_get_instruction_file(directory, type(instruction).__name__, pid), instruction)


def read_instruction(directory: Path, kind: type[Value], pid: int = 0) -> Value | None:
    return read_json(_get_instruction_file(directory, kind.__name__, pid), kind)


@lru_cache  # A rank looks for orders after each step.
def _get_instruction_file(directory: Path, type_name: str, pid: int) -> Path:
    return directory / f"process-{pid or 'all'}.{type_name}"


class Fact(enum.Enum):
    """The first process that records a fact decides its value.

    It is a symbolic link, which is created with its content.
    """

    LAUNCHER = "launcher"
    """The name of the launcher of the attempt's first workers."""
    WORLD_SIZE = "world-size"
    """The world size of those workers."""
    OTHER_WORLD_SIZE = "other-world-size"
    """The world size of a smoke test or a later stage, if it differs from the job's."""
    SEVERAL_LAUNCHERS = "several-launchers"
    """The shell scripts start several launchers, so it is unknown which of them must have the job's size."""
    KEEPS_MODE = "keeps-mode"
    """The operator will not change the launch mode."""
    NEEDS_RANK = "needs-rank"
    """A program has crashed for lack of the variables that only workers get."""
    NEEDS_PODS = "needs-pods"
    """A launcher waits for more nodes than the job has."""
    MEGATRON = "megatron"
    """A worker has entered Megatron's training loop, whose exit codes have a meaning."""
    DETACHED_DRIVER = "detached-driver"
    """The command has submitted a driver to Ray without waiting for it."""
    REPORTING_STAGE = "reporting-stage"
    """A running stage reports all saves of the pod, so the other roles of a Ray job report none."""
    PENDING_AUTOMATIC_SAVE = "pending-automatic-save"
    """The agent has yet to fetch or verify the automatic save that the ranks load."""
    PENDING_OWN_SAVE = "pending-own-save"
    """The agent has yet to fetch the large files in `Briefing.pending_directories`."""
    NEEDS_OWN_SAVE = "needs-own-save"
    """A process is waiting for those."""
    FIRST_UNWATCHED_SAVE = "first-unwatched-save"
    """The name of the directory of the first attempt with an unwatched save. This fact is in its parent."""
    LOADED_UNWATCHED_SAVE = "loaded-unwatched-save"
    """A process has loaded an unwatched save, or what may be a copy of one."""
    SAVED_AFTER_RESUME = "saved-after-resume"
    """A process has loaded an unwatched save of an earlier attempt, has taken steps, and has saved again."""
    FIRST_STEP = "first-step"
    """A rank has completed a step. The files from before that time may be downloaded data."""
    SKIPS_SAVES = "skips-saves"
    """The agent has just taken a save of a plain loop, so the next ones need not wait for it."""
    STOPPING = "stopping"
    """The agent is waiting for the workers to stop gracefully."""
    KEEPS_PARENTS = "keeps-parents"
    """The attempt is ending, and the parents must outlive their workers however these exit."""
    STARTS_ALONE = "starts-alone"
    """The launchers of other pods may have been replaced, so this pod's launcher must not wait for them."""

    def record(self, directory: Path, value: object = True) -> None:
        with suppress(OSError):
            (directory / self.value).symlink_to(str(value))

    def clear(self, directory: Path) -> None:
        with suppress(OSError):
            (directory / self.value).unlink()

    def read(self, directory: Path) -> str:
        """Return the value, or an empty string if none has been recorded."""
        try:
            return clean_text(os.readlink(f"{directory}/{self.value}"))[:MAX_FACT_CHARACTERS]  # noqa: PTH115 - polled
        except OSError:
            return ""

    def read_time_ns(self, directory: Path) -> int:
        """Return when the fact was recorded, by the clock that gives files their times, or 0 if it was not."""
        try:
            return (directory / self.value).lstat().st_ctime_ns
        except OSError:
            return 0

    def read_number(self, directory: Path) -> int:
        """Return the value, or 0 if it is not a number."""
        text = self.read(directory)[:9]
        return int(text) if text.isdecimal() else 0
