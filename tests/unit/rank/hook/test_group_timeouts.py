"""Tests that only a timeout above the default of the calling frameworks counts as the script's choice."""

import os
import sys
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import FunctionType, SimpleNamespace

import pytest

import ciuic.hook.adapters  # noqa: F401 - the adapters declare their frameworks
from ciuic.hook.group_timeouts import TimeoutObserver
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import ATTEMPT_DIR


def call(function: Callable[[], None]) -> None:
    function()


@pytest.mark.parametrize("is_raised", [False, True])
@pytest.mark.parametrize(
    ("backend", "callers", "default_minutes"),
    [
        ("nccl", [], 10),
        ("gloo", [], 30),
        ("nccl", ["accelerate.state"], 15),
        ("nccl", ["deepspeed.comm.torch"], 20),
        ("nccl", ["deepspeed.comm.torch", "accelerate.state", "transformers.training_args"], 30),
        ("nccl", ["lightning.fabric.utilities.distributed"], 30),
        ("nccl", ["megatron.training.initialize"], 10),
        ("nccl", ["megatron.core.parallel_state"], 30),
    ],
)
def test_timeout_is_compared_with_the_default_of_its_framework(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    backend: str,
    callers: list[str],
    default_minutes: int,
    is_raised: bool,
) -> None:
    monkeypatch.setenv(ATTEMPT_DIR, str(tmp_path))
    options = partial(SimpleNamespace, timeout=timedelta(minutes=15))
    monkeypatch.setitem(sys.modules, "accelerate", SimpleNamespace(InitProcessGroupKwargs=options))
    monkeypatch.setitem(sys.modules, "deepspeed.constants", SimpleNamespace(default_pg_timeout=timedelta(minutes=20)))
    c10d = SimpleNamespace(
        default_pg_timeout=timedelta(minutes=30),
        _get_default_timeout=lambda name: timedelta(minutes=10 if name == "nccl" else 30),
        _new_process_group_helper=lambda *_args, **_kwargs: None,
    )
    TimeoutObserver(c10d)
    timeout = timedelta(minutes=default_minutes + is_raised)
    create_group = initialize = partial(c10d._new_process_group_helper, 2, 0, [], backend, timeout=timeout)
    for module in callers:
        initialize = partial(FunctionType(call.__code__, {"__name__": module}), initialize)

    initialize()
    create_group()  # A subgroup inherits the timeout outside the framework.

    expected_seconds = timeout.total_seconds() if is_raised else 0
    assert processes.read_record(tmp_path, os.getpid()).group_timeout_seconds == expected_seconds
