"""Tests that a forked rank needs no further heavy imports, which would slow down every restart."""

import json
import os
import signal
import sys
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from tests.component.train.jobs import ENGINES, training
from tests.support.processes.ranks import call

HEAVY = ("torch.", "deepspeed.", "transformers.", "numpy.", "pydantic.")


def list_late_imports(configuration: Path) -> list[str]:
    from ciuic_trainer.__main__ import main

    before = set(sys.modules)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    single_rank = {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    os.environ |= single_rank | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    assert main([str(configuration)], os.environ) == 0
    return sorted(name for name in set(sys.modules) - before if name.startswith(HEAVY))


@pytest.mark.parametrize("engine", ENGINES)
def test_heavy_modules_are_preloaded(context: ForkServerContext, data: Path, tmp_path: Path, engine: str) -> None:
    configuration = tmp_path / "training.json"
    configuration.write_text(json.dumps(training(data, steps=2) | ENGINES[engine]))
    assert call(context, list_late_imports, configuration) == []
