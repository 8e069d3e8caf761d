"""Reports the steps and losses of a loop in which only the last pipeline stage may know the loss.

The job's metrics are those of rank 0, so the last rank passes each loss to it through the key-value store of the
default process group. That is not a collective, and no rank waits for another. If the loss has not arrived yet, rank 0
looks again just before it reports the next step.
"""

from __future__ import annotations

import sys
from typing import Any

from ..heartbeats import heartbeats
from ..patching import guarded


class PipelineMetrics:
    def __init__(self) -> None:
        self._awaited: tuple[int, dict[str, object]] | None = None
        """The step whose loss rank 0 has not received yet, and its other metrics."""

    def complete_step(self, step: int) -> None:
        self.collect_loss()
        self._awaited = None
        heartbeats.complete_batch(step)

    @guarded
    def report_loss(self, step: int, loss: Any, *, learning_rate: object = None, gradient_norm: object = None) -> None:
        """Report the loss of the step that has just completed, as a number or a tensor. Other stages pass None."""
        c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
        rank = 0
        size = 1
        if c10d and c10d.is_initialized():
            rank = c10d.get_rank()
            size = c10d.get_world_size()
        metrics = {"learning_rate": learning_rate, "grad_norm": gradient_norm}
        # The other ranks leave the tensor alone, because reading it waits for the device.
        if rank == 0 and loss is not None:
            heartbeats.report_losses({**metrics, "loss": float(loss)})
        elif rank == 0 and size > 1:
            self._awaited = step, metrics
            self.collect_loss()
        elif rank == size - 1 and loss is not None:
            _get_store().set(_get_key(step), f"{step} {float(loss)!r}")

    @guarded
    def collect_loss(self) -> None:
        """Report the loss of the last completed step, if rank 0 awaits it and it has arrived."""
        if self._awaited is None:
            return
        (step, metrics) = self._awaited
        store = _get_store()
        if store.check([_get_key(step)]):
            sent_step, loss = store.get(_get_key(step)).split()
            if int(sent_step) == step:
                self._awaited = None
                heartbeats.report_losses({**metrics, "loss": float(loss)})


def _get_store() -> Any:
    return sys.modules["torch.distributed.distributed_c10d"]._get_default_store()


def _get_key(step: int) -> str:
    """Alternate between two keys, because the last rank can be one step ahead."""
    return f"ciuic/loss/{step % 2}"


pipeline_metrics = PipelineMetrics()
