"""Helpers for shared C libraries that fake a driver or the system clock."""

import subprocess
from pathlib import Path

from tests.support.needs import require
from tools.host import Need
from tools.localcluster import packages
from tools.localcluster.layout import Layout


def build(source: Path, library: Path) -> None:
    require(Need.COMPILER)
    packages.ensure(Layout.from_environment(), {"g++": "gcc"})  # The gcc package lacks the C headers.
    name = f"-Wl,-soname,{library.name}"  # Lets dlopen find the preloaded library by name.
    subprocess.run(["gcc", "-shared", "-fPIC", name, "-o", str(library), str(source)], check=True)


def set_response(file: Path, text: str) -> None:
    """Atomically replace the file from which a fake library reads its responses."""
    draft = file.with_suffix(".new")
    draft.write_text(text)
    draft.rename(file)
