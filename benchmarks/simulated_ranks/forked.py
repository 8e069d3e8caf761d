"""The entry point of a forked process. It is separate from rank.py, so that the driver does not import PyTorch."""

import importlib
from typing import Any


def measure(function: str, *arguments: Any) -> Any:
    return getattr(importlib.import_module("benchmarks.simulated_ranks.rank"), function)(*arguments)
