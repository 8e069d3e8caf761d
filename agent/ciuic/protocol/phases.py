"""The phases that a rank reports. Each phase has its own hang timeout."""

import enum


class Phase(str, enum.Enum):
    """The current activity of a rank. Progress records store the index of a member, so add new members at the end."""

    INIT = "init"
    COMPILE = "compile"
    RESTORE = "restore"
    STEP = "step"
    EVAL = "eval"
    CHECKPOINT = "checkpoint"
    DATA = "data"
    EXIT = "exit"
    PROFILE = "profile"
    SCRIPT = "script"
    """A custom script has not reported a step yet, so its progress is unknown."""
    EXPORT = "export"

    def __str__(self) -> str:
        return self.value
