"""Run `rank.py` after a preloadable import, so that the agent forks it."""

import runpy
from pathlib import Path

import numpy.random  # noqa: F401

runpy.run_path(str(Path(__file__).with_name("rank.py")), run_name="__main__")
