"""Extraction of a readable cause and a comparable fingerprint from a failed rank's exit code and log lines."""

import re
import signal
from collections.abc import Sequence
from itertools import pairwise

from ciuic_api.wire.messages import PEER_FAILED_EXIT_CODE, AgentFailure, FailureKind
from ciuic_trainer.ipc.messages import FATAL_ERROR_PREFIX
from ciuic_trainer.system.cgroup_memory import OomKill

LAST_LINES = 20
"""Only this many final log lines are searched for the error, because earlier errors may have been handled."""
SUMMARY = "wandb: "
"""Lines with this prefix are ignored, because the long summary that wandb prints at exit would hide the error."""
LINE_CHARACTERS = 400
RAW_CHARACTERS = 4 * LINE_CHARACTERS
"""The length limit of a log line before its ANSI escape sequences are removed."""
CAUSE_CHARACTERS = 160

_ERROR = re.compile(r"^\s*[\w.]*(Error|Exception|Interrupt|Exit)\b")
_TERMINATED = re.compile(r"^(  what\(\): +|.* Aborting process on rank \d+ due to )")
"""Matches the message of an uncaught C++ exception or of an abort by PyTorch's NCCL watchdog."""
_FRAMES = re.compile(r"^(frame #\d+: |Exception raised from )")
"""Matches the lines of a C++ stack trace."""
_ASIDE = re.compile(r"^Exception (ignored|in thread)\b")
"""Matches the start of a traceback from a background thread or a finalizer, which does not cause the rank's exit."""
_CHAINED = re.compile(r"^(The above exception was|During handling of the above)")
"""Matches the line that Python prints between chained tracebacks."""
_TRAINER = re.compile("^" + r"\d+".join(map(re.escape, FATAL_ERROR_PREFIX.split("{rank}"))))
"""Matches the prefix of the built-in trainer's fatal error message."""
_RANK = re.compile(r"^\[rank\d+\]: ")
"""Matches the rank prefix that PyTorch adds to each line of a traceback."""
_COLOUR = re.compile(r"\x1b\[[0-9;:?]*[A-Za-z]")
_NUMBER = re.compile(r"0x[0-9a-fA-F]+|\btmp[a-z0-9_]{8}\b|\d+")
"""Matches the parts of an error that vary between runs: addresses, temporary file names and numbers."""
_OUT_OF_MEMORY = re.compile(
    r"out.?of.?memory|\bMemoryError|bad_alloc|ALLOC_FAILED|can(no|')t allocate memory", re.IGNORECASE
)
_PEER_FAILED = re.compile(r"(closed|reset) by (remote )?peer|remote process exit|broken pipe", re.IGNORECASE)


def describe(
    rank: int, exit_code: int, lines: Sequence[str], seconds_ago: float, oom_kill: OomKill | None = None
) -> AgentFailure:
    """Summarize and classify the exit of a rank.

    `lines` are its last log lines, oldest first. `oom_kill` is set if the kernel has killed any process in this container
    since the ranks started.
    """
    shortened = [_RANK.sub("", _harmless(line[:RAW_CHARACTERS]))[:LINE_CHARACTERS] for line in lines]
    relevant = [line for line in shortened if line.strip() and not line.startswith(SUMMARY) and not _FRAMES.match(line)]
    was_killed = exit_code == -signal.SIGKILL
    cause = oom_kill.message if oom_kill is not None and was_killed else _own_error(relevant)
    # The exit code is left out, because the same error makes some ranks exit and others abort.
    fingerprint = without_numbers(cause)
    if not cause and exit_code > 0 and relevant:
        # The last line is the best guess for a rank that exited by itself. For a killed rank it is unrelated.
        cause = relevant[-1].strip()

    if oom_kill is not None:
        kind = FailureKind.OUT_OF_MEMORY if oom_kill.at_limit else FailureKind.NODE_OUT_OF_MEMORY
        if not was_killed:  # The victim is usually a child process, such as a data loader worker.
            cause = "; ".join(filter(None, (cause, f"a process of this pod was killed: {oom_kill.message}")))
    elif exit_code == PEER_FAILED_EXIT_CODE:
        kind = FailureKind.PEER_FAILED
    else:
        # NCCL prints the underlying error on the lines after the exception.
        start = max((index for index, line in enumerate(shortened) if cause and cause in line), default=len(lines))
        kind = classify_error("\n".join(lines[start:]))
    return AgentFailure(
        reason="RankExited",
        message=f"rank {rank} {_ended(exit_code)}" + (f": {cause}" if cause else ""),
        rank=rank,
        exit_code=exit_code,
        cause=cause,
        fingerprint=fingerprint or f"{exit_code}/{without_numbers(cause)}",
        at_seconds_ago=seconds_ago,
        kind=kind,
    )


def classify_error(text: str) -> FailureKind:
    """Classify the untruncated text of an error from Python, PyTorch or a communication library.

    The processes that PyTorch lists in an out-of-memory error are ignored: inside a PID namespace it may list the rank
    itself as another process.
    """
    if _OUT_OF_MEMORY.search(text):
        return FailureKind.OUT_OF_MEMORY
    if _PEER_FAILED.search(text):
        return FailureKind.PEER_FAILED
    return FailureKind.OTHER


def _harmless(line: str) -> str:
    """Remove ANSI escape sequences and replace unprintable characters, so that the line is safe to show in a terminal."""
    return "".join(letter if letter.isprintable() or letter == "\t" else "\ufffd" for letter in _COLOUR.sub("", line))


def _ended(exit_code: int) -> str:
    if exit_code >= 0:
        return f"exited with code {exit_code}"
    try:
        return f"was killed by {signal.Signals(-exit_code).name}"
    except ValueError:
        return f"was killed by signal {-exit_code}"


def last_error_line(lines: Sequence[str]) -> str:
    """Return the last Python or trainer error in the log lines, else the last C++ error, else an empty string."""
    found = (line for line in reversed(lines) if _ERROR.match(line) or _TRAINER.match(line))
    thrown = (line for line in reversed(lines) if _TERMINATED.match(line))
    return _TRAINER.sub("", next(found, "")).strip() or _TERMINATED.sub("", next(thrown, "")).strip()


def _own_error(said: Sequence[str]) -> str:
    """Return the error that ended a rank: one on its final log line, else its last traceback, else any recent error."""
    own = _without_asides(said)[-LAST_LINES:]
    last = last_error_line(own[-1:]) if own[-1:] == said[-1:] else ""
    return last or _raised(own) or last_error_line(said[-LAST_LINES:])


def _raised(lines: Sequence[str]) -> str:
    """Return the last traceback's exception or the trainer's fatal error, ignoring errors that were merely logged."""
    ends = (
        line
        for before, line in pairwise(["", *lines])
        if _TRAINER.match(line) or (_ERROR.match(line) and before.startswith(" "))
    )
    return last_error_line([*ends])


def _without_asides(lines: Sequence[str]) -> list[str]:
    kept: list[str] = []
    aside = ended = False
    for line in lines:
        if _ASIDE.match(line) or (ended and _CHAINED.match(line)):
            aside = True
        elif aside:
            aside = line.startswith((" ", "Traceback"))
            ended = not aside
        else:
            kept.append(line)
            ended = False
    return kept


def without_numbers(text: str) -> str:
    """Mask steps, addresses and times in an error message, so that repetitions of the same failure compare equal."""
    return _NUMBER.sub("#", text)[:CAUSE_CHARACTERS]
