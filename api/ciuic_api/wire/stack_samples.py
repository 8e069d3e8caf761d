"""The sampled stacks that a pod prints for `kubectl deepseek profile`."""

import enum

import msgspec


class Activity(enum.StrEnum):
    """The kind of call in which a rank was seen."""

    DATA_LOADER = "data loader"
    BACKWARD = "backward pass"
    COMMUNICATION = "communication"
    RESULT = "waiting for a result"
    IDLE = "idle"
    """A DataLoader worker waits for its next task."""


class Place(msgspec.Struct, frozen=True, kw_only=True):
    frame: str
    """The innermost frame outside of Python and PyTorch, as `file:line function`."""
    activity: Activity | None = None
    percent: int
    """The share of the rank's samples."""


class SampledStack(msgspec.Struct, frozen=True, kw_only=True):
    frames: tuple[str, ...]
    """The frames as `file:line function`, outermost first."""
    samples: int


class RankSamples(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    rank: int
    samples: int = 0
    places: tuple[Place, ...] = ()
    """The places of the main thread, most frequent first."""
    stacks: tuple[SampledStack, ...] = ()
    """The most frequent stacks of the main thread."""
    loader_places: tuple[Place, ...] = ()
    """The places of the rank's DataLoader worker processes together, most frequent first."""
    loader_stacks: tuple[SampledStack, ...] = ()
    is_stopped: bool = False
    """Whether a signal kept the process stopped during all samples."""
    error: str | None = None
    """The reason why there are no samples."""
