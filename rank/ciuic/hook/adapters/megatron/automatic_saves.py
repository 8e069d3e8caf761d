"""Prepares Megatron's writer for an automatic save, in which each pod writes to a directory of its own."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from .. import saving
from .settings import Settings


class PlanCache:
    """Connects Megatron's planner to PyTorch's cache. Newer versions use their own only for asynchronous saves."""

    def __init__(self) -> None:
        self._saved_plan: Any = None
        """This rank's plan in the last automatic save, if that has succeeded."""

    @contextmanager
    def reusing(self) -> Iterator[None]:
        """Let a save within a block reuse the plan of the last automatic save."""
        module = sys.modules.get("torch.distributed.checkpoint")
        with saving.replacing(module, save=partial(self._save, getattr(module, "save", None))):
            yield

    def _save(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call PyTorch's `save` with its plan cache, and send this rank's plan only if it has changed."""
        planner: Any = kwargs.get("planner")
        if type(planner).__name__ != "MCoreSavePlanner" or not hasattr(planner, "_cached_metadata"):
            return original(*args, **kwargs)
        previous = self._saved_plan
        self._saved_plan = None
        create_plan = planner.create_local_plan
        plan = None

        def create_if_changed() -> Any:
            nonlocal plan
            plan = create_plan()
            return type(plan)([], usable=False) if plan == previous else plan

        caching = {"_enable_plan_caching": True, "_cached_plans_key": __name__}
        with saving.replacing(planner, create_local_plan=create_if_changed, **caching):
            result = original(*args, **kwargs)
        self._saved_plan = plan
        return result


plan_cache = PlanCache()


@contextmanager
def isolating_ranks() -> Iterator[None]:
    """Keep a rank's write error from blocking the others.

    The barriers of a save only order writes to a shared directory.
    """
    without_barriers = saving.replacing(sys.modules["torch.distributed"], barrier=saving.do_nothing)
    with saving.preserving_random_state(), without_barriers, saving.deferring_errors():
        yield


def estimate_bytes(models: Any, optimizer: Any, settings: Settings) -> int:
    """Estimate the size of this rank's part of a save."""
    parameters = [parameter for model in models for parameter in model.parameters()]
    # A distributed optimizer holds only this rank's part, but some formats gather the parts before they are written.
    is_gathered = settings.get("ckpt_format") == "torch" or settings.get("dist_ckpt_optim_fully_reshardable")
    optimized = parameters
    if not is_gathered:
        optimized = [item for group in optimizer.param_groups for item in group["params"]]
    optimizer_bytes = sum(item.numel() for item in optimized) * saving.OPTIMIZER_BYTES_PER_PARAMETER
    return int(saving.SMALL_FILES_BYTES + saving.count_tensor_bytes(parameters) + optimizer_bytes)
