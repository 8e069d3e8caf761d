"""Installs the oldest Python that a user's image may have. It has only the standard library."""

import platform
from pathlib import Path

import pytest

from tools.localcluster import binaries
from tools.localcluster.conda_forge import Package
from tools.localcluster.layout import Layout

PACKAGE = Package(
    "python-3.9.23-hc30ae73_0_cpython.conda",
    "dcfc417424b21ffca70dddf7a86ef69270b3e8d2040c748b7356a615470d5298",
    executables=(),
    directories=("bin", "lib"),
)
"""It uses the host's zlib and libffi."""


def install_oldest_python() -> Path:
    """Return the path of the interpreter, which is downloaded into the cache on first use."""
    if platform.machine() != "x86_64":
        pytest.skip("Python 3.9 is pinned only for x86_64")
    return binaries.install(Layout.from_environment(), PACKAGE) / "bin/python3.9"
