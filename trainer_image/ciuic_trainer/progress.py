"""Three calls by which a script of one's own tells where it is. Without an agent around they do nothing.

    from ciuic_trainer import progress

    progress.restored(first_step)             # after loading a checkpoint
    with progress.phase("eval"): ...          # what takes longer than a step: init, compile, restore, eval, checkpoint, data
    progress.step(step, loss=loss.item())     # a step is completed

Each takes some microseconds. A job whose ranks all call `step` shows its step and loss, and a standstill is seen.
"""

import functools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ciuic_trainer.ipc.progress import Phase, ProgressWriter
from ciuic_trainer.ipc.rank_env import ATTEMPT, PROGRESS_FILE

from .ipc import flight_recorder
from .system import ptrace

MOST_STEPS = 10**15


def restored(completed: int) -> None:
    """The script goes on after `completed` steps."""
    if writer := _writer():
        writer.enter(Phase.COMPILE)  # the first step takes longer than others
        writer.restored(completed)


def step(completed: int, *, loss: float | None = None, tokens_per_second: float | None = None) -> None:
    """`completed` optimizer steps are done; the numbers are shown of rank 0. Raises ValueError for a number that is none."""
    if not 0 <= completed < MOST_STEPS:
        raise ValueError(f"progress.step is told {completed}; give the number of completed steps, from 0 to 10**15")
    if writer := _writer():
        writer.enter(Phase.STEP)
        writer.step(completed, loss=loss, tokens_per_second=tokens_per_second)


@contextmanager
def phase(name: str) -> Iterator[None]:
    """Of the block: each phase has a time of its own after which standing still counts. Raises ValueError for others."""
    known = Phase(name)
    writer = _writer()
    if writer is None:
        yield
        return
    with writer.within(known):
        yield


@functools.cache
def _writer() -> ProgressWriter | None:
    """None where no agent has started this process."""
    if PROGRESS_FILE not in os.environ:
        return None
    # Who is watched for standing still must be able to say where it stands. A forked rank has said so before.
    ptrace.allow()
    flight_recorder.answer(os.environ)
    return ProgressWriter(Path(os.environ[PROGRESS_FILE]), int(os.environ[ATTEMPT]), phase=Phase.SCRIPT)
