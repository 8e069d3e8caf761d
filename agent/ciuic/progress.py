"""The progress API for custom scripts. All functions do nothing if the script runs without an agent.

    from ciuic import progress

    progress.restored(first_step)             # after loading a checkpoint
    with progress.phase("eval"): ...          # around slow work: init, compile, restore, eval, checkpoint, data
    progress.step(step, loss=loss.item())     # after each optimizer step

Each call takes a few microseconds. If all ranks call `step`, the job's status shows the step and loss, and hangs are detected.
The first call of `step` or `restored` turns off the automatic step reports of the startup hook.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ciuic.ipc.progress import Phase, ProgressWriter, Source
from ciuic.ipc.rank_env import ATTEMPT, PROGRESS_FILE

from .ipc import flight_recorder
from .system import ptrace

MAX_STEPS = 10**15


def restored(completed: int) -> None:
    """Report that the script has restored a checkpoint and resumes after `completed` steps."""
    if writer := _get_writer():
        writer.set_source(Source.EXPLICIT)
        writer.enter(Phase.COMPILE)  # the first step takes longer than others
        writer.restored(completed)


def step(
    completed: int,
    *,
    loss: float | None = None,
    tokens_per_second: float | None = None,
    learning_rate: float | None = None,
    gradient_norm: float | None = None,
) -> None:
    """Report the number of completed optimizer steps. The status and the dashboard show the metrics of rank 0.

    Raises ValueError if `completed` is negative or at least 10**15.
    """
    if not 0 <= completed < MAX_STEPS:
        raise ValueError(f"progress.step received {completed}; pass the number of completed steps, from 0 to 10**15")
    if writer := _get_writer():
        writer.set_source(Source.EXPLICIT)
        writer.enter(Phase.STEP)
        writer.set_optimizer_metrics(learning_rate, gradient_norm)
        writer.step(completed, loss=loss, tokens_per_second=tokens_per_second)


@contextmanager
def phase(name: str) -> Iterator[None]:
    """Run a block in the named phase, so that this phase's hang timeout applies. Raises ValueError for an unknown name."""
    new_phase = Phase(name)
    writer = _get_writer()
    if writer is None:
        yield
        return
    with writer.within(new_phase):
        yield


@functools.cache
def _get_writer() -> ProgressWriter | None:
    """Return this process's progress writer, or None if the process was not started by an agent."""
    if PROGRESS_FILE not in os.environ:
        return None
    # Hang diagnostics need the rank's stacks and collectives. A forked rank has already enabled both.
    ptrace.allow_tracing()
    flight_recorder.start_dump_server(os.environ)
    return ProgressWriter(Path(os.environ[PROGRESS_FILE]), int(os.environ[ATTEMPT]), phase=Phase.SCRIPT)
