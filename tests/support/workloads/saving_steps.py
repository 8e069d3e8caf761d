"""Runs a script whose adapter is asked to save at every boundary. Usage: `saving_steps.py [-m] SCRIPT ARGUMENT...`.

SAVE_KIND is `requested` or `automatic`, and the latter go to AUTOMATIC_DIRECTORY/<step>. SAVE_STEPS restricts the
steps. At the step FULL_DISK_STEP, `torch.save` fails in rank 0.
"""

import errno
import os
import runpy
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.requested_saves.file_pool import pooled_writer
from ciuic.hook.requested_saves.rank_local import rank_local_saves
from ciuic.hook.requested_saves.save_hooks import find_user_code
from ciuic.hook.requested_saves.save_requests import Saver, save_requests


def _save_to_full_disk(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    if kwargs.get("_use_new_zipfile_serialization", True):  # Otherwise a tensor is pickled, as for a collective.
        raise OSError(errno.ENOSPC, "The disk is full")
    original(*args, **kwargs)


def _announce_plan(step: int, original: Callable[[Any], Any], plans: Any) -> Any:
    print(f"Step {step} has a new common plan", flush=True)
    return original(plans)


class Requester:
    """Takes the place of the agreement between the ranks, and records what the adapter tells it."""

    def __init__(self) -> None:
        self.saver: Saver | None = None
        self.cause: str | None = None
        self.automatic_saves: dict[int, Path] = {}
        vars(save_requests).update(offer=self.offer, decline=self.decline, reach_boundary=self.reach_boundary)

    def offer(
        self,
        saver: Saver,
        *,
        limitation: tuple[str, str] | None = None,
        automatic_obstacle: tuple[str, str] | None = None,
    ) -> None:
        assert automatic_obstacle is None
        self.saver = saver
        self.cause = limitation[0] if limitation else None
        self.automatic_saves = {}

    def decline(self, cause: str, _remedy: str) -> None:
        self.saver = None
        self.cause = cause

    def reach_boundary(self, step: int, *, is_resumable: bool = True) -> None:
        kind = os.environ.get("SAVE_KIND")
        steps = os.environ.get("SAVE_STEPS", str(step)).split(",")
        if self.saver is None or not is_resumable or str(step) not in steps:
            return
        if kind == "requested":
            self.saver.wait_for_saves()
            if not checkpoints.reports.has_saved_step(step):
                self.saver.save()
        elif kind == "automatic":
            self._save_automatically(self.saver, step)

    def _save_automatically(self, saver: Saver, step: int) -> None:
        import torch

        assert saver.save_automatically is not None
        # `megatron_workarounds` replaces a method of the optimizer.
        hooks = [hook for hook in saver.list_hooks() if getattr(hook, "__name__", "") != "get_state_dict"]
        assert not (hook := find_user_code(hooks)), f"{hook} would prevent automatic saves"
        directory = Path(os.environ["AUTOMATIC_DIRECTORY"], str(step))
        directory.mkdir(parents=True, exist_ok=True)
        is_full = str(step) == os.environ.get("FULL_DISK_STEP")
        with ExitStack() as stack:
            stack.enter_context(checkpoints.nesting.hiding_saves())
            stack.enter_context(pooled_writer.pooling(directory, directory.with_name("pool")))
            stack.enter_context(rank_local_saves.allowing(saver.allows_rank_local))
            if (megatron := sys.modules.get("megatron.core.dist_checkpointing.strategies.torch")) is not None:
                announce = partial(_announce_plan, step, megatron.create_default_global_save_plan)
                stack.enter_context(mock.patch.object(megatron, "create_default_global_save_plan", announce))
            if is_full and os.environ["RANK"] == "0":
                stack.enter_context(mock.patch("torch.save", partial(_save_to_full_disk, torch.save)))
            try:
                path = saver.save_automatically(directory)
            except Exception as error:
                if not is_full:
                    raise
                print(f"The automatic save failed: {error}", flush=True)
                path = None
        estimates: list[Any] = [None] * torch.distributed.get_world_size()
        torch.distributed.all_gather_object(estimates, saver.estimate_bytes())
        assert sum(file.stat().st_size for file in directory.rglob("*")) <= sum(estimates)
        if path is not None and not is_full:
            self.automatic_saves[step] = path


if __name__ == "__main__":
    Requester()
    del sys.argv[0]
    if sys.argv[0] == "-m":
        del sys.argv[0]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.path.insert(0, str(Path(sys.argv[0]).parent))
        runpy.run_path(sys.argv[0], run_name="__main__")
