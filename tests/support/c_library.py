"""Builds a library in C that answers a process in place of the machine's own. For tests that play a driver or a clock,
and for `make failures`."""

import subprocess
from pathlib import Path

from localcluster import packages
from localcluster.layout import Layout


def build(source: Path, library: Path) -> None:
    packages.ensure(Layout.from_environment(), {"g++": "gcc"})  # the package gcc comes without C's headers
    name = f"-Wl,-soname,{library.name}"  # whoever asks for it by name gets it, wherever it lies
    subprocess.run(["gcc", "-shared", "-fPIC", name, "-o", str(library), str(source)], check=True)


def answers(file: Path, text: str) -> None:
    """From now on. The library reads the file at any time, and never half of it."""
    draft = file.with_suffix(".new")
    draft.write_text(text)
    draft.rename(file)
