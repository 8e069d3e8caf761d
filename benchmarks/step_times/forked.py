"""An entry point for forked processes that keeps heavy imports out of the driver."""

import importlib
from typing import Any


def call(function: str, *arguments: Any) -> None:
    """Call a function of the preloaded training loop module by name."""
    getattr(importlib.import_module("benchmarks.step_times.loops"), function)(*arguments)
