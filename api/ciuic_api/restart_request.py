"""The JSON value of the annotation ciuic.io/restart-options."""

from typing import Annotated

import msgspec

_Number = Annotated[int, msgspec.Meta(ge=0, le=10**15)]


class RestartOptions(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    is_forced: bool = msgspec.field(default=False, name="force")
    step: _Number | None = msgspec.field(default=None, name="fromStep")
    """The newest step that may be restored."""
    attempt: _Number | None = msgspec.field(default=None, name="fromAttempt")
    """The attempt that wrote the checkpoint of that step. It can select one that the job has abandoned."""
    is_new_run: bool = msgspec.field(default=False, name="newRun")
    """Whether a script that has stopped with RunHasOtherSettings starts a new run."""
    is_same_run: bool = msgspec.field(default=False, name="sameRun")
    """Whether a script is resumed even if its model, data or learning rate is not that of the checkpoint."""
    request: str = msgspec.field(default="", name="restartedAt")
    """The value of ciuic.io/restarted-at that the options belong to, so that they never apply to a later request."""

    @classmethod
    def parse(cls, text: str | None, request: str) -> "RestartOptions":
        """Return the options of `request`. Raises ValueError if the annotation is invalid."""
        if not text:
            return cls()
        options = msgspec.json.decode(text, type=cls)
        if not options.request:
            raise ValueError("restartedAt is missing")
        return options if options.request == request else cls()

    def format(self, request: str) -> str:
        return msgspec.json.encode(msgspec.structs.replace(self, request=request)).decode()
