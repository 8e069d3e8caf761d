"""Installs the older software stacks on which the suite `stacks` runs."""

import platform
from pathlib import Path

import pytest

from tools.python_environment import ensure_conda_environment

STACKS = ("torch21", "torch26")


def install_stack(name: str) -> Path:
    """Return the path of a stack's interpreter. The stack is installed into the cache on first use."""
    if platform.machine() != "x86_64":
        pytest.skip("The older stacks are pinned only for x86_64")
    return ensure_conda_environment(name, f"third-party/stack-{name}") / "bin/python"
