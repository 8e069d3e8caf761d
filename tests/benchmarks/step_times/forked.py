"""The way from `__main__`, which imports nothing heavy, to what forked processes do. They have imported it already."""

import importlib
from typing import Any


def call(function: str, *arguments: Any) -> None:
    """Of contenders.py."""
    getattr(importlib.import_module("tests.benchmarks.step_times.contenders"), function)(*arguments)
