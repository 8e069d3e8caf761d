"""The instruction with which an agent asks a script for saves, and the section of a process's record that answers it.

Steps are the job's steps. `hook/requested_saves/save_requests.py` describes the protocol.
"""

from __future__ import annotations

from ciuic.protocol.lazy_dataclasses import dataclass
from ciuic.protocol.records import Finding, StopSave

from .checkpoint_directory import Digest

MIN_INTERVAL_ENV = "CIUIC_MIN_SAVE_INTERVAL_SECONDS"
"""Overrides the shortest time between automatic saves. The overhead budget then no longer applies, so only tests set
it."""
OWN_PREFIX = "own-"
RECORD_FILE = "record.json"
POOL_DIR = "pool"
"""Beside `Orders.automatic_directory` are the pod's saves, `own-<slot>/<checkpoint>/record.json`, and the files for
reuse."""


@dataclass(frozen=True)
class Orders:
    """The saves that the agent wants from the pod's ranks.

    A script without a checkpoint directory gets none. The built-in trainer reads only the request, the failure
    interval and the duration of a copy.
    """

    request_id: str = ""
    """Identifies a request from a user. The ranks answer each one once."""
    is_stopping: bool = False
    """Whether the ranks must save and then wait for SIGTERM."""
    prefers_automatic: bool = False
    """Whether the save for a stop should be an automatic one, because a peer can take it sooner than the store."""
    is_released: bool = False
    """Whether SIGTERM has been sent. The script then continues, so that its own handler takes effect."""
    overhead_fraction: float = 0.0
    """The share of the training time that automatic saves may take. It is equal in all pods, and 0 turns them off."""
    failure_interval_seconds: float = 0.0
    """The expected time between two failures of the job."""
    cost_seconds: float = 0.0
    """The pause of a periodic save as any attempt has last measured it, or 0 if none has."""
    copy_seconds: float = 0.0
    """The time that this pod needs to copy a save from its peer, or 0 if that is unknown."""
    runs_user_hooks: bool = False
    """Whether an automatic save may call save hooks from the user's own code."""
    automatic_directory: str | None = None
    """The directory for automatic saves, or None while there is no room. A save begins only if it is empty."""


@dataclass(frozen=True)
class AutomaticSave:
    """An automatic save that all ranks of the job have finished."""

    step: int
    directory: str
    """The directory with this pod's files. The agent moves it away when it takes them."""
    path: str
    """The file or directory within `directory` that the framework must load. It may exist only in another pod."""
    stage: str = ""
    """The identity of the training stage."""
    digest: Digest | None = None
    is_rank_local: bool = False
    """Whether each rank can load only what it has saved itself."""


@dataclass(frozen=True)
class Answer:
    request_id: str
    step: int | None = None
    """The step that was saved, or None if the ranks could not agree on one."""


@dataclass(frozen=True)
class SaverState:
    """The answer of one process that runs a training loop."""

    updated_at: float = 0.0
    """The monotonic time of the last change, or 0 if the process runs no loop."""
    stop: StopSave = StopSave.IMPOSSIBLE
    accepts_requests: bool = False
    limitation: Finding | None = None
    """Explains why requests are not accepted, or only at some steps."""
    answer: Answer | None = None
    has_automatic_saves: bool = False
    automatic_obstacle: Finding | None = None
    """Names the setting because of which `has_automatic_saves` is false, if there is one."""
    estimated_bytes: int | None = None
    """An upper bound of what this process writes in an automatic save, or None unless it may make one now."""
    has_long_pauses: bool = False
    automatic_error: str = ""
    """The reason why the last automatic save failed, or why no more are made."""
    automatic: AutomaticSave | None = None
    interval_seconds: float = 0.0
    """The training time between automatic saves."""
    cost_seconds: float = 0.0
    """The time for which a periodic save pauses the training, or 0 until that is measured."""
    total_seconds: float = 0.0
    """The time for which all automatic saves, and the meetings about them, have paused the training."""
    training_seconds: float = 0.0
    """The time from the first step to the last update of `total_seconds`."""
