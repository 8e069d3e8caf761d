"""Test how the GPU benchmark selects trials, computes their figures and reports their errors."""

import math
import sys
import time
from dataclasses import replace

import pytest

from benchmarks.fine_tuning.peer import read_log
from benchmarks.gpu import __main__ as benchmark
from benchmarks.gpu import trials
from benchmarks.gpu.inputs import RECORDS
from benchmarks.gpu.trials import COLUMNS, OWN_ROWS, ROWS, Bench, Speed, Trial, TrialError
from ciuic_api.training.spec import Training
from tools import host
from tools.recipes import RECIPES


@pytest.fixture
def bench(tmp_path):
    pythons = {"trl": "/missing/python"}
    limits = {"deadline": math.inf, "wait_seconds": 60}
    return Bench(directory=tmp_path, reports=tmp_path, environment={}, pythons=pythons, is_tiny=False, **limits)


def test_arguments_select_rows_and_columns():
    assert benchmark.select([]) == ([*ROWS, *OWN_ROWS], list(COLUMNS))
    assert benchmark.select(["hook", "lora-7b"]) == (["lora-7b", "hook"], list(COLUMNS))
    assert benchmark.select(["trl", "ours"]) == ([*ROWS, *OWN_ROWS], ["ours", "trl"])
    with pytest.raises(SystemExit, match="no row or column 'lora'"):
        benchmark.select(["lora"])


def test_a_machine_without_a_gpu_is_refused(monkeypatch):
    monkeypatch.delenv(host.SIMULATED_GPU, raising=False)
    monkeypatch.setattr(host, "has_gpu", lambda: False)
    monkeypatch.setattr(sys, "argv", ["benchmarks"])
    with pytest.raises(SystemExit, match="SIMULATED_GPU=1"):
        benchmark.main()


def test_speed_leaves_out_the_warmup_and_an_outlier():
    steps = [{"time": at, "memory_bytes": size} for at, size in ((50, 9), (80, 9), (82, 3), (92, 4), (94, 3))]
    assert trials.compute_speed(steps, 1000, 1.5) == Speed(500, 4, 1.5)
    with pytest.raises(TrialError, match="4 steps"):
        trials.compute_speed(steps[1:], 1000, 1.5)


def test_half_a_line_of_a_log_is_not_read(tmp_path):
    (tmp_path / "log").write_text('{"kind": "start"}\n{"kind": "step"}\n{"kind": "st')
    assert read_log(tmp_path / "log") == [{"kind": "step"}]


def test_full_sizes_are_valid_and_follow_the_recipes(bench):
    assert {recipe.count_step_records() for recipe in RECIPES if "r1-distill-1.5b" in recipe.file} == {RECORDS}
    assert all(RECORDS % row.pass_records == 0 for row in ROWS.values())
    training = Training.model_validate(trials.build_experts_training(bench))
    assert training.model.dimensions().layers == 4 and training.micro_batch_size is None
    assert trials.build_peer_settings(bench, "lora-7b", "trl-best").config["use_liger_kernel"]


def test_table_lists_errors_and_a_different_loss():
    text = benchmark.describe_speeds(
        {
            ("lora-7b", "ours"): Speed(3000, 2**31, 12.0),
            ("lora-7b", "trl"): Speed(1500, 2**30, 6.0, "trl 1.0"),
            ("lora-7b", "unsloth"): TrialError("No kernel."),
        }
    )
    assert "| 7B, LoRA | 3,000 tokens/s, 2.0 GiB | 1,500 tokens/s, 1.0 GiB (2.00x) | no result |" in text
    assert "`unsloth` (lora-7b) has no result. No kernel." in text
    assert "`trl` (lora-7b) began with a loss of 6.000, not 12.000." in text


def test_a_failed_command_is_reported_with_its_exception(bench):
    program = "import atexit; atexit.register(print, 'bye'); raise ValueError('no kernel')"
    with (
        Trial(bench, "peer", [sys.executable, "-c", program]) as trial,
        pytest.raises(TrialError, match=r"^Exit code 1: ValueError: no kernel$"),
    ):
        trial.finish()


def test_a_missing_python_is_an_error_of_its_peer(bench):
    (error,) = benchmark.measure_peers(bench, [("lora-7b", "trl")]).values()
    assert "/missing/python" in str(error)


def test_deadlines_stop_a_trial_and_prevent_the_next(bench):
    command = [sys.executable, "-c", "import signal; signal.alarm(60); signal.pause()"]
    with Trial(replace(bench, wait_seconds=0), "hung", command) as trial, pytest.raises(TrialError, match="stopped"):
        trial.finish()
    assert trial.process.returncode not in (None, 0)
    with pytest.raises(TrialError, match="time was over"):
        Trial(replace(bench, deadline=time.monotonic() - 1), "late", command)
