"""The phases that a rank reports. Each phase has its own hang timeout."""

import enum


class Phase(str, enum.Enum):
    """The current activity of a rank, which selects its hang timeout."""

    # Progress records store the index of a member, so add new members at the end.
    INIT = "init"
    """The process is starting, and builds its model."""
    COMPILE = "compile"
    """The first step is running, which may compile kernels."""
    RESTORE = "restore"
    """The rank is loading a checkpoint."""
    STEP = "step"
    """The rank is training."""
    EVAL = "eval"
    """The rank is evaluating the model."""
    CHECKPOINT = "checkpoint"
    """The rank is saving a checkpoint."""
    DATA = "data"
    """The rank is preparing or waiting for training data."""
    EXIT = "exit"
    """The built-in trainer has finished and is shutting down."""
    PROFILE = "profile"
    """The built-in trainer is writing a profiler trace."""
    SCRIPT = "script"
    """A custom script has not reported a step yet, so its progress is unknown."""
    EXPORT = "export"
    """The built-in trainer is exporting its model."""

    def __str__(self) -> str:
        return self.value
