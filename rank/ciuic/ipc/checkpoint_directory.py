"""The variables and types with which a script's processes and their agent agree on checkpoints.

The agent writes a `Briefing` instruction before the ranks start. Each process that an adapter observes keeps the
`Observations` in its record up to date, and asks the agent for an acknowledgment when it must not continue before the
agent has acted on them.

Steps in these records are the job's steps: a framework's own step plus the offset of its stage.
"""

from __future__ import annotations

import enum
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from ciuic.protocol.lazy_dataclasses import dataclass, field
from ciuic.protocol.records import AutomaticResume, Finding, StateVerdict

STATE_PREFIX = ".ciuic"
MAX_STAGES = 64
MAX_BATCHES = 32
MAX_DIGESTS = 32
MAX_DIGEST_CHARACTERS = 400_000
"""Each pod reads all digests of a checkpoint, so a large job records them for evenly spaced ranks only."""

_TIMESTAMP = (
    r"(?<!\d)(1\d{9}(\.\d+)?|(v\d+-)?20\d\d[-_./]?[01]\d[-_./]?[0-3]\d([-_T /.]?\d\d([-_:.]?\d\d){1,2})?)(?!\d)"
)
"""Matches a Unix time, or a date with an optional time and a run counter before it."""


class Scope(str, enum.Enum):
    """The extent of the checkpoint that is complete when a call has finished."""

    FILES = "files"
    """Only the files of this call. The script owns the loop and may write more, so the next step ends the save."""
    RANK = "rank"
    """Everything that this rank writes. Every rank makes the same report."""
    JOB = "job"
    """Everything that any rank writes."""


@dataclass(frozen=True)
class TrainingFacts:
    """The model and the data of a training, which must be equal on all ranks. A value is empty if it is unknown."""

    model_name: str = ""
    """The name or path from which the model was loaded."""
    model_shapes: str = ""
    """A digest of the shapes of the parameters, never of their values."""
    data_digest: str = ""
    """A digest of the training data that does not depend on the order of its rows."""
    model_samples: str = ""
    """A digest of some values of each tensor that was loaded under `model_name`."""


@dataclass(frozen=True)
class Seed:
    """The number from which the hook has seeded a process, and what identifies that process after a restart."""

    rank: int
    program: str
    """The name of the script or module, without its directory."""
    arguments: int
    """The checksum of its arguments."""
    repetition: int
    """How often the rank had started the program with these arguments earlier in the attempt."""
    is_first: bool
    """Whether it had not started the program with any arguments."""
    number: int


@dataclass(frozen=True)
class OptimizerSetting:
    """One key of an optimizer's parameter groups, such as `weight_decay`."""

    key: str
    values: tuple[str, ...]
    """Some of its different values."""
    checksum: int
    """Covers its value in each group."""


@dataclass(frozen=True)
class OptimizerSettings:
    """The numbers with which a script has created an optimizer."""

    group_count: int
    settings: tuple[OptimizerSetting, ...]


@dataclass(frozen=True)
class TrainingStage:
    """One training loop of a script, such as the fine-tuning before a preference optimization."""

    identity: str
    """Stays the same after a restart, and differs between the stages of a script."""
    framework: str
    directory: str | None = None
    """The directory that receives the stage's checkpoints and outputs, if the framework has one."""
    offset: int = 0
    """The job's step at which the stage began."""
    checkpoint: str | None = None
    """The path of the stage's newest checkpoint. Only the agent sets this, `step` and `defect`."""
    step: int = 0
    origin: str = ""
    """Identifies the job, its spec and its size. With the same origin, other settings are the script's own choice."""
    defect: Finding | None = None
    """The `Save.defect` of the checkpoint."""
    named_directory: str | None = None
    """The script's directory in this attempt, if the stage has returned to an earlier one. It may receive outputs."""
    facts: TrainingFacts | None = None
    """Tell this training from another one with the same identity."""
    computed_identity: str = ""
    """The identity that follows from the stage's settings. `identity` is another one if the stage continues one with
    other settings, or if a training with other facts had it first."""
    learning_rates: tuple[float, ...] = ()
    """The rates with which the script has created the optimizers that have made an update. They are compared only
    if the stage has no `optimizers`."""
    optimizers: tuple[OptimizerSettings, ...] = ()
    """The optimizers that rank 0 had when the stage began to train. They are no part of its identity."""
    seeds: tuple[Seed, ...] = ()
    """The seeds of the processes that have trained the stage. Each pod keeps only those of its own ranks."""
    has_state: bool = False
    """Whether each rank has a file beside the checkpoint. See `state_files.py`."""

    @property
    def checksum(self) -> str:
        """The checksum of the stage's framework, directory and settings."""
        return (self.computed_identity or self.identity).partition("-")[0]


@dataclass(frozen=True)
class Save:
    path: str
    """The absolute path of the file or directory that was written."""
    scope: Scope
    step: int | None = None
    """The number of completed steps, if the framework has told it."""
    kept: tuple[str, ...] = ()
    """Older checkpoints that a resume also needs, such as the best one."""
    observed_step: int | None = None
    """The last step that the hook had seen when the save began. It may be counted from the start of the attempt."""
    is_declared: bool = True
    """False if the script has merely written its training state with a function such as `torch.save`."""
    paths: tuple[str, ...] = ()
    """All paths that the process has saved to in the same step."""
    is_background: bool = False
    """Whether another thread trains meanwhile, so that the next step does not end the save."""
    finished_at: float = 0.0
    """The monotonic time, which tells two saves of one path and step apart."""
    defect: Finding | None = None
    """The part of the training that a resume from this save is known to lose."""
    later_saves: int | None = None
    """How many more saves the directory will hold at its fullest, if the framework knows."""
    model_files: tuple[str, ...] = ()
    """The newest file with the model that a plain loop has written so far. A combined report has that of each rank."""
    full_files: tuple[str, ...] = ()
    """The same for the newest file with both the model and the optimizer."""
    unclear_files: tuple[str, ...] = ()
    """The files with weights, if none of them is known to have the trained ones. `model_files` is then empty."""

    @property
    def known_step(self) -> int:
        if self.step is not None:
            return self.step
        return self.observed_step or 0


@dataclass(frozen=True)
class UnprotectedSave:
    """A model or a training state that was written where it is lost with the pod, unless the script moves it."""

    path: str
    inode: int
    modified_ns: int
    """With the inode, this identifies the file or directory under another name."""
    protected: tuple[str, ...] = ()
    """The directories in which it would be safe."""


@dataclass(frozen=True)
class Digest:
    """The training state of one rank at a save. Only `ciuic.hook.resume.state_digest` interprets the text."""

    rank: int
    world_size: int
    stage: str
    text: str
    step: int = 0
    """The step of the checkpoint. Only the agent sets this."""


@dataclass(frozen=True)
class BatchDigest:
    """The batch that one rank has consumed after a save or a resume."""

    step: int
    rank: int
    world_size: int
    checksum: int
    follows_resume: bool = False
    """Whether it is the first batch after a resume. A counted step cannot show that."""


@dataclass(frozen=True)
class Comparison:
    verdict: StateVerdict
    cause: str = ""
    has_wrong_weights: bool = False
    is_fatal: bool = False
    """Whether the hook stops the process, because a resume that it has injected has the wrong weights."""


@dataclass(frozen=True)
class LoadError:
    """An exception inside the load of the restored checkpoint."""

    message: str
    is_injected: bool
    is_external: bool
    """Whether it means trouble with I/O, the network, a device or memory, and so says nothing about the checkpoint."""


@dataclass(frozen=True)
class Observations:
    """Everything that one process has observed about checkpoints in the current attempt."""

    updated_at: float = 0.0
    """The monotonic time of the last change, or 0 if the process has observed nothing."""
    local_rank: int | None = None
    """None for a process that is not a worker, such as a driver."""
    stages: tuple[TrainingStage, ...] = ()
    """The stages that the process has begun, oldest first."""
    stage_is_running: bool = False
    is_resumable: bool = False
    """Whether the latest stage would be given its checkpoint after a restart."""
    has_ignored_checkpoint: bool = False
    """Whether the process has been ended because of `Briefing.must_resume`."""
    other_training: str = ""
    """Says how a training that has begun in the place of the unfinished, restored one differs from it."""
    has_other_facts: bool = False
    """Whether it differs only in its `TrainingFacts`, so that `Briefing.accepts_changes` would resume it."""
    overridden_edit: str = ""
    """What an edit has changed, such as "other data", if the process was ended because a resume would override it."""
    needs_new_seed: bool = False
    """Whether the process waits for a restart, because its seed is that of a training which it has skipped."""
    reports_saves: bool = False
    """Whether an adapter reports each save of the running stage, so that no other change of files is a save."""
    directories: tuple[str, ...] = ()
    """The directories in which the process has saved without a stage directory."""
    written: tuple[str, ...] = ()
    """The latest paths that the process has written. In a discovered directory, the job owns nothing else."""
    open_saves: tuple[str, ...] = ()
    """The paths of the saves that have begun and have not finished. A save that failed stays open."""
    is_saving_state: bool = False
    """Whether one of them is a checkpoint, as opposed to a file such as a cache of features."""
    background_step: int | None = None
    """The step at which the oldest open checkpoint began, if threads write all of them while training goes on."""
    marks: tuple[str, ...] = ()
    """Facts about stages that later attempts need: `finished/`, `repeated/`, `abandoned/` or `skipped/` with an
    identity."""
    save: Save | None = None
    """The save that finished last."""
    digest: Digest | None = None
    """The state at that save."""
    comparison: Comparison | None = None
    """How the state after the restart compares with the digest of the restored checkpoint."""
    batches: tuple[BatchDigest, ...] = ()
    """The first batch after the resume, and those after the latest saves."""
    loaded: tuple[str, ...] = ()
    """The absolute paths that the process has loaded."""
    load_error: LoadError | None = None
    resume_defect: Finding | None = None
    """Why a resume that the hook has injected may be inexact, although the checkpoint has no defect."""
    first_steps: dict[str, int] = field(default_factory=dict)
    """The step at which the framework began to train, by stage identity. The key is empty without a stage."""
    findings: tuple[Finding, ...] = ()
    unprotected_saves: tuple[UnprotectedSave, ...] = ()
    """The latest ones, oldest first."""


@dataclass(frozen=True)
class Briefing:
    """The instruction that describes the restored checkpoint. It is missing if the job has no checkpoint directory."""

    job_uid: str
    stages: tuple[TrainingStage, ...] = ()
    """The stages of the restored checkpoint, oldest first."""
    remote_files: tuple[str, ...] = ()
    """The files that were not downloaded. Parts of them are fetched on request."""
    automatic_directory: str | None = None
    """The directory with the restored checkpoint if that is an automatic save. It is outside the script's
    directories."""
    automatic_resume: AutomaticResume = AutomaticResume.ENABLED
    must_resume: bool = False
    """See `Directive.must_resume`."""
    accepts_changes: bool = False
    """See `Directive.accepts_changes`."""
    program_checksum: int = 0
    """See `AgentConfig.program_checksum`."""
    marks: tuple[str, ...] = ()
    step: int = 0
    """The step of the restored checkpoint."""
    saved_steps: dict[str, int] = field(default_factory=dict)
    """The step of the checkpoint with which each file in the directory was saved. The script may load an older one."""
    earlier_saves: tuple[str, ...] = ()
    """The checkpoints of a framework that this run has written or restored. Others in the directory are not its own."""
    digests: tuple[Digest, ...] = ()
    pending_directories: tuple[str, ...] = ()
    """The script's own checkpoints whose large files arrive in the background."""
    workspace: str = ""
    """The working directory, if it is mirrored. A save in it is protected even without a checkpoint directory."""
    persistent_paths: tuple[str, ...] = ()
    """See `AgentConfig.persistent_paths`."""
    project: str = ""
    """See `AgentConfig.project`."""
    has_store: bool = False
    watches_volumes: bool = False
    """Whether a plain loop's saves on a volume are reported too, because a restart needs the path of one."""


@dataclass(frozen=True)
class Copies:
    """The instruction that lists the files of other pods that a restore has put here. It is missing without any."""

    modified_ns: dict[str, int] = field(default_factory=dict)
    """The time of each file by its path, or 0 for a link."""


def list_stage_directories(stages: Iterable[TrainingStage]) -> list[str]:
    """Return the directories in which the stages write. The one that receives the newest checkpoints is last."""
    return [directory for stage in stages for directory in (stage.named_directory, stage.directory) if directory]


def choose_directory(save: Path) -> Path:
    """Return the directory around a save in which the later saves are expected too."""
    directory = save
    # The number in a directory's name may be a step, as in step-100/model.
    for parent in list(save.parents)[:2]:
        may_change = directory == save or any(map(str.isdecimal, directory.name))
        is_usable = parent != parent.parent and (not parent.exists() or os.access(parent, os.W_OK))
        if not may_change or not is_usable or os.path.ismount(directory):
            break
        directory = parent
    return directory


def find_loaded_steps(loaded: Iterable[str], saved_steps: Mapping[str, int]) -> list[int]:
    """Return the steps of the saves that were loaded from these files or directories, the last loaded one first."""
    steps: list[int] = []
    for path in loaded:
        inside = [step for file, step in saved_steps.items() if f"{file}/".startswith(f"{path}/")]
        if inside and max(inside) not in steps:
            steps.insert(0, max(inside))
    return steps


def mask_timestamps(path: str) -> str:
    """Replace the timestamps in a path, because a script that names its directory after the time gets a new one each
    start."""
    return re.sub(_TIMESTAMP, "#", path)
