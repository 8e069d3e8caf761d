"""Installs the oldest and the newest Python that a user's image may have. They have only the standard library."""

import platform
from pathlib import Path

import pytest

from tools.localcluster import binaries
from tools.localcluster.conda_forge import Package
from tools.localcluster.layout import Layout

OLDEST = Package(
    "python-3.9.23-hc30ae73_0_cpython.conda",
    "dcfc417424b21ffca70dddf7a86ef69270b3e8d2040c748b7356a615470d5298",
    executables=(),
    directories=("bin", "lib"),
)
NEWEST = Package(
    "python-3.15.1-h6e52b48_100_cp315.conda",
    "4e6119d277912509cfb7d68788533ca6d53e30322ff0fdcf4d8bafd60b0d6f2d",
    executables=(),
    directories=("bin", "lib"),
)
"""Both use the host's zlib and libffi."""


def install_python(package: Package) -> Path:
    """Return the path of the interpreter, which is downloaded into the cache on first use."""
    if platform.machine() != "x86_64":
        pytest.skip("Other versions of Python are pinned only for x86_64")
    version = package.filename.split("-")[1].rpartition(".")[0]
    return binaries.install(Layout.from_environment(), package) / f"bin/python{version}"
