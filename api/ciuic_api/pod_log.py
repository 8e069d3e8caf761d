"""The format of a training pod's log, which the agent writes and the plugin reads.

[agent] log position 1766811727123.0, attempt 1     the position of the next line; it is not counted itself
[agent] INFO connected to the operator              a message of the agent
[rank 3] loss 0.25                                  a line of a rank
[rank 3]  45%|####     | 45/100 (updating)          the current state of a line that the rank has not ended
[rank 3] 0.1, 0.2, 0. (line continues)              a part of a line that is longer than MAX_LINE_BYTES

The store has the same lines at the same positions, so a reader can join both without comparing texts or clocks. The
position is repeated regularly, because the kubelet discards the beginning of a long log. Lines without a prefix have
bypassed the agent's writer, as a crash of the interpreter does. They have no position and are not in the store.

A container runtime stores a long line in parts, and the kubelet may begin a log with any of them. Such a part could
look like a line of another rank. The position therefore also follows each long line, which tells a reader to skip it.
"""

import re
from typing import NamedTuple

NOTICE_PREFIX = "notice from "
"""The built-in trainer begins a library's deprecation notice with this. Only the log shows such a line."""
DETAIL_PREFIX = "detail: "
"""It begins other lines with this that few people need before the first step. Only the log shows them, too."""
AGENT_PREFIX = "[agent] "
UNFINISHED_SUFFIX = " (updating)"
CONTINUED_SUFFIX = " (line continues)"
MAX_LINE_BYTES = 1024**2
"""A rank's line is whole up to this size."""
LONG_LINE_BYTES = 4096
"""Container runtimes do not divide shorter lines. By default, containerd stores parts of 16 KiB."""
RECORDED_ERROR_NOTE = "[agent] What follows is the agent's record of the exception, and not a part of the log."
"""In a failed rank's last lines, this precedes a traceback that the rank has not printed in that form."""
LINES_PER_MARKER = 1000
"""The position is written at least once in this many lines."""

_RANK_PREFIX = re.compile(r"\[rank (\d{1,9})\] ")
_MARKER = re.compile(r"\[agent\] log position (\d{1,18})\.(\d{1,18}), attempt (\d{1,18})")


class Position(NamedTuple):
    """Orders the lines of one pod, also across restarts of its container."""

    boot: int
    """The Unix time in milliseconds at which the agent started."""
    number: int
    """The number of lines that this agent has written before."""


class LogLine(NamedTuple):
    """One line of a job's log, with its origin. `Job.logs` yields these."""

    time: float
    """The Unix time in seconds, from the clock of the pod's node."""
    attempt: int | None
    """The attempt, which is 0 before the first one and None if it is unknown."""
    slot: int | None
    """The index of the pod in its job, or None for a line that concerns no single pod."""
    rank: int | None
    """The rank that printed the line, or None for the agent's lines and for notices."""
    text: str
    """The line as a terminal would show it, without the rank's prefix. It may contain escape sequences."""
    position: Position | None = None
    """The place of the line in its pod's log, by which readers remove duplicates, or None if it is unknown."""
    is_notice: bool = False
    """Whether a reader has added the line, for example to say that lines are missing."""
    is_unfinished: bool = False
    """Whether the rank's next line replaces this one, as with a progress bar."""


def format_marker(position: Position, attempt: int) -> str:
    return f"{AGENT_PREFIX}log position {position.boot}.{position.number}, attempt {attempt}"


def parse_marker(text: str) -> tuple[Position, int] | None:
    """Return the position and attempt of the next line, or None if `text` is an ordinary line."""
    match = _MARKER.fullmatch(text)
    if match is None:
        return None
    boot, number, attempt = map(int, match.groups())
    return Position(boot, number), attempt


def has_position(text: str) -> bool:
    """Return whether a line of the pod's log counts toward the position."""
    return text.startswith(AGENT_PREFIX) or _RANK_PREFIX.match(text) is not None


def parse_line(text: str, time: float, attempt: int | None, slot: int, position: Position | None) -> LogLine:
    prefix = _RANK_PREFIX.match(text)
    if prefix is None:
        return LogLine(time, attempt, slot, None, text, position)
    shown = text[prefix.end() :].rstrip("\r").rpartition("\r")[2]
    content = shown.removesuffix(UNFINISHED_SUFFIX)
    return LogLine(time, attempt, slot, int(prefix[1]), content, position, is_unfinished=content != shown)
