"""Install bootstrap tools from PyPI into a small virtual environment, because the system Python may lack pip."""

from __future__ import annotations

import importlib.util
import subprocess
import venv
from pathlib import Path

from tools.localcluster import locking
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure


def ensure_pip(layout: Layout) -> Path:
    """Return the path of pip, creating the tools environment if necessary."""
    home = layout.cache / "tools"
    program = home / "bin" / "pip"
    with locking.exclusive(layout, "pip-lock"):
        if not program.exists():
            if importlib.util.find_spec("ensurepip") is None:
                raise Failure("This Python cannot create environments. Run `sudo apt-get install python3-venv`.")
            venv.create(home, with_pip=True, clear=True)
    return program


def install_tool(layout: Layout, requirement: str) -> Path:
    """Install a pinned requirement into the tools environment and return the environment's `bin` directory."""
    program = ensure_pip(layout)
    marker = program.parent.parent / f".installed-{requirement}"
    with locking.exclusive(layout, "pip-lock"):
        if not marker.exists():
            command = [str(program), "install", "--quiet", "--no-cache-dir", requirement]
            result = subprocess.run(command, capture_output=True, text=True)
            if result.returncode != 0:
                raise Failure(f"Cannot install {requirement}. Check pip's index settings.\n{result.stderr.strip()}")
            marker.touch()
    return program.parent
