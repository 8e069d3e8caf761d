"""Makes text from a job or a model safe to print. It must not give commands to a terminal."""

import re

_CONTROLS = re.compile(
    r"""
    \x1b\[[0-?]*[ -/]*[@-~]                      # a color or a cursor movement
    | \x1b[\]P_][^\x07\x1b\n]*(?:\x07|\x1b\\)    # a command with a text, such as a link's address or a title
    | \x1b[()][0-~]                              # the choice of a character set, as in `tput sgr0`
    | \x1b[78=>M]                                # the short commands for the cursor and the keypad
    | [\x00-\x08\x0b-\x1f\x7f-\x9f]
    """,
    re.VERBOSE,
)


def remove_controls(text: str) -> str:
    """Remove escape sequences and all control characters except tabs and newlines. A link keeps its label."""
    return _CONTROLS.sub("", text)
