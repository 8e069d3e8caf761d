"""Selects the frames of a stack trace that are worth showing to a user."""

import re
from collections.abc import Sequence

# Reports keep only the last three components of a path, so the hook's subpackages appear without `ciuic/`.
# A pod from before an upgrade reports `hook/saves/`.
_OWN_FILE = re.compile(
    r"(^|/)(ciuic/(adapters|hook|ipc|system)/|ciuic_agent/)"
    r"|^hook/(adapters|checkpoints|forks|observations|(requested_)?saves|resume|site)/"
    r"|^(adapters/megatron|checkpoints/saving)/"
)
_WRAPPER_FILE = re.compile(r"(^|ciuic/)hook/forks/(fork_point|imports)\.py")
_MODULE_RUNNER_FILE = re.compile(r"^<frozen runpy>|(^|/)python3\.\d+/runpy\.py")


def hide_own_frames(frames: Sequence[str]) -> tuple[str, ...]:
    """Remove the frames of the startup hook, the agent and `python -m` from a stack whose innermost frame is first.

    A frame is written as `file:line function`, with a complete or a shortened path. The innermost frame is kept
    unless it only wraps a call, because a rank that is blocked in our code must not appear to be blocked in its caller.
    The built-in trainer and the public API stay visible. The result is empty only if the stack is.
    """
    kept = []
    for depth, frame in enumerate(frames):
        is_own = _OWN_FILE.search(frame) or _MODULE_RUNNER_FILE.search(frame)
        if not is_own or (depth == 0 and not is_wrapper(frame)):
            kept.append(frame)
    return tuple(kept or frames[:1])


def is_wrapper(frame: str) -> bool:
    """Return whether a frame of the startup hook would hide the line that waits, or make equal stacks differ."""
    return _WRAPPER_FILE.search(frame) is not None
