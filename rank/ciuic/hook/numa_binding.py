"""Binds a script's worker to the NUMA node of the GPU that it selects. `ciuic.system.numa` has the rules."""

from __future__ import annotations

import os
import sys
from typing import Any

from ciuic.system.numa import Binding

from .patching import after_call, after_import, log


def install() -> None:
    binding = Binding.from_environ(os.environ)
    if binding is None:
        return

    def follow_current_gpu(*_args: object, **_kwargs: object) -> None:
        cuda: Any = sys.modules["torch.cuda"]
        # A process that is not a worker may still start the workers, which would inherit its CPUs.
        is_worker = "LOCAL_RANK" in os.environ
        if is_worker and cuda.is_initialized() and (outcome := binding.follow_gpu(cuda.current_device())):
            log(outcome)

    after_import("torch.cuda", lambda module: after_call(module, "set_device", follow_current_gpu))
    after_import("torch.accelerator", lambda module: after_call(module, "set_device_index", follow_current_gpu))
