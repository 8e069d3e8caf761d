"""Makes text from a job or a model safe to print. It must not give commands to a terminal."""

import re

_CONTROLS = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def remove_controls(text: str) -> str:
    """Remove colors, cursor movements and all control characters except tabs and newlines."""
    return _CONTROLS.sub("", text)
