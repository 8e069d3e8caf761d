"""The value of the annotation ciuic.io/restarted-at, such as `2026-01-01T00:00:00Z,from-step=90`.

The options are part of the value, so that they arrive together with the request and never apply to a later one.
"""

import re
from typing import NamedTuple

_FORCE = ",force"
_FROM_STEP = re.compile(r",from-step=([0-9]{1,15})(?:\.a([0-9]{1,9}))?(?:,|$)")


class RestartOptions(NamedTuple):
    is_forced: bool = False
    step: int | None = None
    """The newest step that may be restored."""
    attempt: int | None = None
    """The attempt that wrote the checkpoint of that step. It can select one that the job has abandoned."""

    @classmethod
    def parse(cls, request: str) -> "RestartOptions":
        match = _FROM_STEP.search(request)
        if match is None:
            return cls(_FORCE in request)
        return cls(_FORCE in request, int(match[1]), int(match[2]) if match[2] else None)

    def format(self) -> str:
        """Return the text that follows the time in the annotation."""
        if self.step is None:
            return _FORCE if self.is_forced else ""
        return f",from-step={self.step}" + (f".a{self.attempt}" if self.attempt else "")
