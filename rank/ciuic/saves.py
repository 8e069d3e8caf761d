"""Lets a plain training loop save when the job is drained or suspended, or when a user asks for it.

Scripts that use a supported framework do not need this module. Without an agent or the startup hook, it does nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.observations.paths import PathLike
from ciuic.hook.requested_saves.save_requests import Saver, save_requests
from ciuic.ipc.checkpoint_directory import Scope

__all__ = ["save_if_requested"]

_current: tuple[int, Callable[[], PathLike]] | None = None


def save_if_requested(completed: int, save: Callable[[], PathLike]) -> None:
    """Call `save` if a save was requested.

    Every rank calls this after each step. Usually it only checks one file and returns. Either all ranks call `save` at
    this step or none does, so `save` may use collectives. If the job is about to stop, this function then blocks until
    the process gets SIGTERM, so that no further step is lost.

    Args:
        completed: The number of completed optimizer steps. It must be equal on all ranks.
        save: The script's usual save. It must return the file or directory that holds the checkpoint, also on a rank
            that writes nothing.

    Raises:
        Exception: `save` has raised it.

    Example:
        from ciuic.saves import save_if_requested

        def save() -> str:
            path = f"output/step-{step}.pt"
            if rank == 0:
                torch.save({"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, path)
            return path

        for step in range(first_step + 1, total_steps + 1):
            train_step()
            save_if_requested(step, save)
    """
    global _current
    if _current is None:
        save_requests.offer(Saver("the script", _save))
    _current = completed, save
    save_requests.reach_boundary(completed)


def _save() -> None:
    assert _current is not None
    step, save = _current
    with checkpoints.nesting.hiding_saves():
        path = save()
    checkpoints.begin_save(path)
    checkpoints.finish_save(path, Scope.RANK, step=step)
