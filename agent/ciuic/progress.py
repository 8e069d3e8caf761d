"""The progress API, which custom scripts and the built-in trainer use. All functions do nothing without an agent.

    from ciuic import progress

    progress.restored(first_step)             # after loading a checkpoint
    with progress.phase("eval"): ...          # around slow work: init, compile, restore, eval, checkpoint, data
    progress.heartbeat()                      # during slow work that is still advancing
    progress.step(step, loss=loss.item())     # after each optimizer step

Each call takes a few microseconds. If all ranks call `step`, the job's status shows the step and loss, and hangs are detected.
The first call of `step` or `restored` turns off the automatic step reports of the startup hook.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ciuic.ipc.progress import Phase, ProgressWriter, Source
from ciuic.ipc.rank_env import ATTEMPT, PROGRESS_FILE

from .ipc import flight_recorder
from .system import ptrace

MAX_STEPS = 10**15
_writer: ProgressWriter | None = None


def restored(completed: int) -> None:
    """Report that the script has restored a checkpoint and resumes after `completed` steps."""
    if writer := get_writer():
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
    if writer := get_writer():
        writer.set_source(Source.EXPLICIT)
        writer.enter(Phase.STEP)
        writer.set_optimizer_metrics(learning_rate, gradient_norm)
        writer.step(completed, loss=loss, tokens_per_second=tokens_per_second)


@contextmanager
def phase(name: str) -> Iterator[None]:
    """Run a block in the named phase, so that this phase's hang timeout applies. Raises ValueError for an unknown name."""
    new_phase = Phase(name)
    writer = get_writer()
    if writer is None:
        yield
        return
    with writer.within(new_phase):
        yield


def heartbeat() -> None:
    """Report that the current phase is still advancing, which restarts its hang timeout."""
    if writer := get_writer():
        writer.enter(writer.current.phase)


def get_writer() -> ProgressWriter | None:
    """Return the writer of this process's progress record, or None without an agent. Scripts do not need this."""
    if _writer is None and PROGRESS_FILE in os.environ:
        # Hang diagnostics need the rank's stacks and collectives. A forked rank has already enabled both.
        ptrace.allow_tracing()
        flight_recorder.start_dump_server(os.environ)
        set_writer(ProgressWriter(Path(os.environ[PROGRESS_FILE]), int(os.environ[ATTEMPT]), phase=Phase.SCRIPT))
    return _writer


def set_writer(writer: ProgressWriter | None) -> None:
    """Select the record that this module writes. With None, the next report opens the one that the environment names."""
    global _writer
    _writer = writer
