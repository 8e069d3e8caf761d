"""Installs the older software stacks on which the suite `stacks` runs.

Python and a small CPU build of PyTorch come from requirements/conda/<name>.lock. That file is frozen. It is the output of
`micromamba env export --explicit`, without the channel's URL and with SHA-256 checksums. The frameworks come from
requirements/third-party/stack-<name>.txt.
"""

import hashlib
import os
import platform
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tools.localcluster import binaries, conda_forge, locking
from tools.localcluster.layout import Layout
from tools.python_environment import REQUIREMENTS, run_uv

STACKS = ("torch21", "torch26")
MICROMAMBA = conda_forge.Package(
    "micromamba-2.9.0-0.tar.bz2", "8761c382127e6363bd9e0a2451aa3ef90d071a79133f736e2f759a3bf13040dd", ("micromamba",)
)
INSTALL_TIMEOUT_SECONDS = 1800


def install_stack(name: str) -> Path:
    """Return the path of a stack's interpreter. The stack is installed into the cache on first use."""
    if platform.machine() != "x86_64":
        pytest.skip("The older stacks are pinned only for x86_64")
    layout = Layout.from_environment()
    conda_lock, pip_lock = REQUIREMENTS / f"conda/{name}.lock", REQUIREMENTS / f"third-party/stack-{name}.txt"
    prefix = layout.cache / f"stack-{hashlib.sha256(conda_lock.read_bytes() + pip_lock.read_bytes()).hexdigest()[:12]}"
    python, marker = prefix / "bin/python", prefix / ".installed"
    with locking.exclusive(layout, f"{prefix.name}.lock"):
        if not marker.exists():
            shutil.rmtree(prefix, ignore_errors=True)
            _install_conda_packages(layout, conda_lock, prefix)
            options = (f"--python={python}", "--no-deps", "--require-hashes", f"--requirements={pip_lock}")
            run_uv(f"install {pip_lock.name}", "pip", "install", *options)
            marker.touch()
    return python


def _install_conda_packages(layout: Layout, lock: Path, prefix: Path) -> None:
    micromamba = binaries.install(layout, MICROMAMBA) / "micromamba"
    channel = conda_forge.find_channel_url(layout)
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as file:
        print("@EXPLICIT", *(f"{channel}/{line}" for line in lock.read_text().split()), sep="\n", file=file, flush=True)
        command = [
            str(micromamba),
            "create",
            "--yes",
            "--quiet",
            "--no-pyc",
            "--prefix",
            str(prefix),
            "--file",
            file.name,
        ]
        environ = os.environ | {"MAMBA_ROOT_PREFIX": str(layout.cache / "mamba")}
        subprocess.run(command, env=environ, check=True, timeout=INSTALL_TIMEOUT_SECONDS)
