"""Lets a training script report its steps, metrics and phases. The built-in trainer uses the same functions.

A report is a write to shared memory, which the pod's agent reads once per second. If all ranks call `step`, the job's
status shows the step and the loss, and hangs are detected. The first call of `step` or `restored` turns off the
automatic step reports of the startup hook. Outside a DeepSeekJob, the functions only check their arguments.

Example:
    from ciuic import progress

    progress.restored(first_step)
    for step in range(first_step + 1, total_steps + 1):
        loss = train_step()
        progress.step(step, loss=loss)
        if step % 1000 == 0:
            with progress.phase("eval"):
                evaluate()
"""

from __future__ import annotations

import functools
import math
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, SupportsFloat

from ciuic.ipc.progress import ProgressWriter, Source
from ciuic.ipc.rank_env import ATTEMPT, PROGRESS_FILE
from ciuic.protocol.named_values import MAX_NAME_CHARACTERS, MAX_VALUES, STANDARD_NAMES, is_valid_name
from ciuic.protocol.phases import Phase

from .ipc import flight_recorder
from .system import ptrace

__all__ = ["heartbeat", "phase", "restored", "step"]

MAX_STEPS = 10**15
_writer: ProgressWriter | None = None


def restored(completed: int) -> None:
    """Report the step at which training resumes.

    Every rank calls this once, after it has loaded a checkpoint and before its first step. The rank is then in the
    phase `compile`, because the first step takes longer than the others.

    Args:
        completed: The number of optimizer steps that the checkpoint contains.
    """
    if writer := get_writer():
        writer.set_source(Source.EXPLICIT)
        writer.enter(Phase.COMPILE)
        writer.restored(completed)


def step(completed: int, **metrics: SupportsFloat | None) -> None:
    """Report a completed optimizer step and its metrics.

    Every rank calls this after each step. The status and the dashboard show the metrics of rank 0.

    Args:
        completed: The number of completed optimizer steps since the start of the run, including those before a restart.
        **metrics: Numbers, or tensors with one element. None is skipped. Reading a tensor waits for its device. `loss`,
            `eval_loss`, `learning_rate`, `gradient_norm` and `tokens_per_second` have charts of their own. Up to 32
            other names are kept, and further ones cause a warning.

    Raises:
        ValueError: `completed` is negative or at least `10**15`, or a name does not have 1 to 48 printable characters.
        TypeError: A metric is neither a number nor a tensor with one element.

    Example:
        progress.step(step, loss=loss, learning_rate=scheduler.get_last_lr()[0], accuracy=0.7)
    """
    if not 0 <= completed < MAX_STEPS:
        raise ValueError(f"progress.step received {completed}; pass the number of completed steps, from 0 to 10**15")
    values = {name: _read_metric(name, value) for name, value in metrics.items() if value is not None}
    writer = get_writer()
    if writer is None:
        return
    loss, eval_loss, learning_rate, gradient_norm, tokens_per_second = (
        values.pop(name, None) for name in STANDARD_NAMES
    )
    writer.set_source(Source.EXPLICIT)
    writer.enter(Phase.STEP)
    writer.set_optimizer_metrics(learning_rate, gradient_norm)
    if eval_loss is not None:
        writer.eval_loss(eval_loss)
    if values and writer.set_values(values, completed):
        _warn_about_limit()
    writer.step(completed, loss=loss, tokens_per_second=tokens_per_second)


def _read_metric(name: str, value: Any) -> float:
    if not is_valid_name(name):
        raise ValueError(
            f"progress.step received the metric name {name!r}; use 1 to {MAX_NAME_CHARACTERS} printable characters"
        )
    shape = getattr(value, "shape", ())
    if math.prod(shape) != 1:
        raise TypeError(
            f"progress.step received {name} with the shape {tuple(shape)}; pass one number, such as {name}.mean()"
        )
    number = value.item() if hasattr(value, "item") else value  # Unlike float(), this accepts a tensor with a gradient.
    if not hasattr(number, "__float__"):
        raise TypeError(f"progress.step received {name}={value!r:.60}; pass a number or a tensor with one element")
    return float(number)


@functools.cache
def _warn_about_limit() -> None:
    """Warn once. An error could end a long run at its first evaluation."""
    sys.stderr.write(
        f"DeepSeekJob: progress.step received more than {MAX_VALUES} metric names, so only the first {MAX_VALUES} are"
        " recorded; send the others to an experiment tracker\n"
    )


@contextmanager
def phase(name: str) -> Iterator[None]:
    """Run a block with the hang timeout of another phase.

    Put this around work between two steps that takes much longer than a step. The previous phase resumes after the
    block.

    Args:
        name: `init`, `compile`, `restore`, `eval`, `checkpoint` or `data`. `watchdog.timeouts` sets their timeouts.

    Raises:
        ValueError: There is no phase with this name.
    """
    new_phase = Phase(name)
    writer = get_writer()
    if writer is None:
        yield
        return
    with writer.within(new_phase):
        yield


def heartbeat() -> None:
    """Report that the current phase is still advancing, which restarts its hang timeout.

    Call this in a long loop that completes no step, for example after each batch of an evaluation.
    """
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
    """Select the record that this module writes.

    With None, the next report opens the one that the environment names.
    """
    global _writer
    _writer = writer
