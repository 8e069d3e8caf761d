"""Reads the structure of Python tracebacks in a rank's last lines, and shortens them for a report.

The lines have no rank prefix, and none is empty.
"""

import re
from collections.abc import MutableSequence, Sequence
from contextlib import suppress
from dataclasses import dataclass

HEADER = "Traceback (most recent call last):"
CHAINED = re.compile(r"^(The above exception was|During handling of the above)")
"""Matches the line that Python prints between chained tracebacks."""
CUT_MARK = "[…]"
OUTPUT_CHARACTERS = 2048
PRECEDING_LINES = 8
PRECEDING_CHARACTERS = 700

_FRAME = re.compile(r'^  File ".*", line \d+')
_OUTERMOST_FRAME = re.compile(r'^  File ".*", line \d+(, in (<module>|_run_module_as_main))?$')
_CLASS = re.compile(r"([^\W\d][\w.<>()]*)(:|$)")
_DUMP_HEADER = re.compile(r"Fatal Python error: (Segmentation fault|Aborted|Bus error|Illegal instruction|Floating.p)")
_DUMP_THREAD = re.compile(r"(Current thread|Thread) 0x[0-9a-f]+ .*\(most recent call first\):$")
_DUMP_DETAIL = re.compile(r'  (File ".*", line \S+ in |Binary file |<|\.\.\.$|Garbage-collecting$)')
_DUMP_TRAILERS = ("Extension modules: ", "Current thread's C stack trace")
"""These match the dump that `faulthandler` prints on a fatal signal. It lists the main thread last."""


@dataclass(frozen=True)
class Traceback:
    """A chain of exceptions. The numbers are indexes of lines."""

    start: int
    root: int
    """The line with the class of the first exception."""
    error: int
    """The line with the class of the last exception."""
    error_type: str
    reaches_top: bool
    """Whether it has the program's outermost frame. That of a handled error begins at the function that has caught
    it."""


def list_tracebacks(lines: Sequence[str]) -> list[Traceback]:
    found: list[Traceback] = []
    start: int | None = None
    for index, line in enumerate(lines):
        # Another header belongs to a quoted traceback, such as a data loader's. A progress bar may precede the real
        # one.
        is_header = line.endswith(HEADER) and not line.endswith(f" {HEADER}")
        is_syntax_error = start is None and _FRAME.fullmatch(line)  # The main script's has no header.
        if is_header or is_syntax_error:
            start = index
        elif start is not None and not line.startswith(" "):
            if name := _CLASS.match(line):
                reaches_top = any(map(_OUTERMOST_FRAME.match, lines[start : start + 2]))
                root = index
                if found and CHAINED.match(lines[start - 1]):
                    earlier = found.pop()
                    start = earlier.start
                    root = earlier.root
                found.append(Traceback(start, root, index, name[1], reaches_top))
            start = None
    return found


def append_line(lines: MutableSequence[str], line: str) -> None:
    """Add a line of output. A dump keeps only the crashed and the last thread, or it would displace the error."""
    if _DUMP_THREAD.match(line):
        kept = list(lines)
        while kept and (not kept[-1] or _DUMP_DETAIL.match(kept[-1])):
            kept.pop()
        if kept and kept[-1].startswith("Thread 0x"):
            with suppress(IndexError):  # Another thread may clear the lines.
                for _ in range(len(lines) - len(kept) + 1):
                    lines.pop()
    lines.append(line)


def split_crash_dump(lines: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the lines without the dumps of `faulthandler`, and the last dump with only the thread that has crashed.

    If that is no Python thread, the main thread takes its place.
    """
    others: list[str] = []
    header: list[str] = []
    stacks: list[list[str]] = []
    for line in lines:
        if found := _DUMP_HEADER.search(line):  # A progress bar may precede it.
            header = [line[found.start() :]]
            stacks = []
        elif _DUMP_THREAD.match(line):
            stacks.append([line])
        elif stacks and _DUMP_DETAIL.match(line):
            stacks[-1].append(line)
        elif not line.startswith(_DUMP_TRAILERS):
            others.append(line)
    crashed = [stack for stack in stacks if stack[0].startswith("Current")] or stacks
    return others, header + (crashed[-1] if crashed else [])


def _list_frame_lines(lines: Sequence[str]) -> list[int]:
    indexes = []
    is_in_frame = False
    for index, line in enumerate(lines):
        is_in_frame = bool(_FRAME.match(line)) or (is_in_frame and line.startswith("    "))
        if is_in_frame:
            indexes.append(index)
    return indexes


def join_message(lines: Sequence[str]) -> str:
    """Return an exception as one line, without the frames of another process that it quotes."""
    frames = set(_list_frame_lines(lines))
    kept = (line.strip() for index, line in enumerate(lines) if index not in frames)
    return " ".join(line for line in kept if line not in (HEADER, f"Original {HEADER}"))


def shorten(text: str, max_characters: int) -> str:
    """Cut the middle of a long text, because libraries put their advice or the real error at the end."""
    if len(text) <= max_characters:
        return text
    tail = max_characters // 3
    return text[: max_characters - tail - len(CUT_MARK)] + CUT_MARK + text[-tail:]


def format_output(lines: Sequence[str], start: int) -> str:
    """Return the error that begins in line `start` and the lines before it. Its middle frames are dropped first."""
    preceding = "".join(f"{line}\n" for line in lines[:start][-PRECEDING_LINES:])
    if len(preceding) > PRECEDING_CHARACTERS:
        preceding = CUT_MARK + preceding[-PRECEDING_CHARACTERS:]
    error = list(lines[start:])
    room = OUTPUT_CHARACTERS - len(preceding)
    frames = _list_frame_lines(error)
    dropped = set[int]()
    text = "\n".join(error)
    while len(text) > room and frames:
        dropped.add(frames.pop(len(frames) // 3))
        kept = []
        for index, line in enumerate(error):
            if index not in dropped:
                kept.append(line)
            elif index - 1 not in dropped:
                kept.append(f"  {CUT_MARK}")
        text = "\n".join(kept)
    return (preceding + shorten(text, room)).rstrip()
