"""Code shared by tests and benchmarks."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
"""The root directory of the repository."""
CHART = ROOT / "charts/deepseekjob"
FAKES = ROOT / "tests/support/fakes"
WORKLOADS = ROOT / "tests/support/workloads"
FAKE_TRAINER = WORKLOADS / "fake_trainer/ciuic_trainer.py"
