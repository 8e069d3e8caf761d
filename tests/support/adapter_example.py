"""The example of docs/scripts/adapters.md, whose files are read from that page."""

import re
import subprocess
import sys
from pathlib import Path

from tests.support import ROOT

GUIDE = (ROOT / "docs/scripts/adapters.md").read_text()
EXAMPLE: dict[str, str] = dict(re.findall(r"```\w+\n# ([\w.]+)\n(.*?)```", GUIDE, re.DOTALL))


def install_example(directory: Path) -> Path:
    """Build the package's wheel with its real build backend, unpack it, and return the directory for PYTHONPATH."""
    source = directory / "source"
    source.mkdir()
    for name, text in EXAMPLE.items():
        (source / name).write_text(text)
    build = "from setuptools import build_meta; build_meta.build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=source, check=True, capture_output=True)
    (wheel,) = source.glob("dist/*.whl")
    subprocess.run([sys.executable, "-m", "zipfile", "-e", wheel, directory / "site"], check=True)
    return directory / "site"
