"""Tests what the startup hook reports about NaN values, with real PyTorch. The cases share one process."""

import json
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc.processes import read_records
from tests.support.plugins.selection import HAS_TORCH
from tests.support.processes.hooked import HookedAttempt

SCRIPT = """
import dataclasses, json, math, os, pathlib, time, types
import torch
from ciuic import progress
from ciuic.hook import divergence as module
from ciuic.hook.heartbeats import heartbeats
from ciuic.ipc import processes, progress as progress_file

module.PAUSE_FACTOR = 0
here, seen = pathlib.Path.cwd(), {}

clock = types.SimpleNamespace(seconds=0, monotonic=lambda: clock.seconds, thread_time=time.thread_time)
module.time = clock

def observe(name, has_ended=True):
    if has_ended:
        heartbeats.end_training()
        module.divergence.end_process()
    seen[name] = dataclasses.asdict(processes.read_record(here, os.getpid()).divergence or module.Divergence())
    processes.publish(here, divergence=None, is_tolerated=False)
    progress_file.create(here / "progress-0")
    progress.set_writer(None)
    heartbeats.reset()
    module.divergence.reset()

def train(bad_steps=(), steps=8, scaler=None, unused=(), weight=1.0, step_seconds=1, restored_after=()):
    model = torch.nn.Linear(2, 1)
    torch.nn.init.constant_(model.weight, weight)
    optimizer = torch.optim.SGD([*model.parameters(), *unused], lr=0.01)
    for step in range(1, steps + 1):
        optimizer.zero_grad()
        loss = model(torch.ones(2)).sum() * (math.nan if step in bad_steps else 1)
        if scaler:
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
        else:
            loss.backward()
            optimizer.step()
        clock.seconds += step_seconds
        if step in restored_after:
            model.reset_parameters()
    return optimizer

train([5])
observe("nan")
train([5], step_seconds=299)
observe("under ten minutes", has_ended=False)
train([5], step_seconds=300)
observe("ten minutes", has_ended=False)
train([5])
train([5], step_seconds=300)
observe("ten minutes in the second stage", has_ended=False)
train([2, 5], step_seconds=300, restored_after=[3, 6])
observe("restored")
train([5], restored_after=[8])
observe("restored at the end")
def two_stages():
    train([5])
    train()
two_stages()
observe("first stage")
train(unused=[torch.nn.Parameter(torch.full([2], math.nan)), torch.nn.Parameter(torch.full([2], -math.inf))])
observe("odd parameters")
train(weight=math.nan)
observe("already nan")
train(weight=math.nan, step_seconds=300)
observe("already nan for ten minutes", has_ended=False)
train([2], restored_after=[4])
observe("recovered while it runs", has_ended=False)
train()
train([5])
observe("running second stage", has_ended=False)
optimizer = train([8])
observe("last step")

train([*range(1, 21), 30], steps=40, scaler=torch.amp.GradScaler("cpu"))
observe("overflows")
train(range(5, 61), steps=60, scaler=torch.amp.GradScaler("cpu"))
observe("endless overflows")

def sweep():
    for rate in (1, 2):
        train([5])
sweep()
observe("sweep")
train()
train([5])
observe("second stage")
search = {"__name__": "optuna.study", "train": train}
exec("train([5], step_seconds=600)", search)
observe("search")
processes.publish(here, is_tolerated=True)
train([5], step_seconds=600)
observe("tolerated")
def lr_find():
    train([5])
lr_find()
observe("rate finder")

def report(**series):
    for step, values in enumerate(zip(*series.values()), 1):
        progress.step(step, **dict(zip(series, values)))

report(loss=[1.0] * 4 + [math.nan] * 10)
observe("loss")
report(loss=([math.nan] * 9 + [1.0]) * 3, gradient_norm=[math.inf] * 30)
observe("occasional")
report(loss=[math.nan] * 12 + [1.0])
observe("recovered")
report(gradient_norm=[math.inf] * 50)
observe("norm")
pathlib.Path("seen.json").write_text(json.dumps(seen))
optimizer = train([8])
"""


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory) -> Any:
    if not HAS_TORCH:
        pytest.skip("the script needs PyTorch")
    attempt = HookedAttempt(tmp_path_factory.mktemp("attempt"))
    assert "the startup hook ignored" not in attempt.run(SCRIPT, OMP_NUM_THREADS="1")
    (final,) = (record.divergence for record in read_records(attempt.directory) if record.divergence)
    return json.loads((attempt.directory / "seen.json").read_text()) | {"exit": vars(final)}


@pytest.mark.parametrize("case", ["last step", "exit", "ten minutes", "ten minutes in the second stage"])
def test_lasting_nan_weights_are_fatal(seen: Any, case: str) -> None:
    assert seen[case]["is_fatal"]


def test_only_model_that_ends_with_nan_weights_is_fatal(seen: Any) -> None:
    cause = "2 of 2 weight tensors have become NaN"
    expected = {"cause": cause, "step": 5, "finite_step": 4, "has_nan_weights": True, "is_fatal": True}
    assert seen["nan"].items() >= expected.items()


def test_weights_that_were_nan_when_loaded_are_judged_like_the_others(seen: Any) -> None:
    assert "already NaN" in seen["already nan"]["cause"] and seen["already nan"]["finite_step"] is None
    assert seen["already nan"]["is_fatal"] and seen["already nan for ten minutes"]["is_fatal"]


def test_only_a_single_model_that_still_has_nan_weights_would_be_fatal(seen: Any) -> None:
    undecided = {case for case, record in seen.items() if record["would_be_fatal"] and not record["is_fatal"]}
    assert undecided == {"under ten minutes"}


@pytest.mark.parametrize("case", ["odd parameters", "overflows", "rate finder", "occasional", "recovered"])
def test_healthy_training_is_not_reported(seen: Any, case: str) -> None:
    assert not seen[case]["cause"]


@pytest.mark.parametrize(
    "case",
    [
        "under ten minutes",
        "restored",
        "restored at the end",
        "sweep",
        "first stage",
        "second stage",
        "search",
        "tolerated",
    ],
)
def test_nan_weights_are_not_fatal_if_the_script_has_other_work_or_may_recover(seen: Any, case: str) -> None:
    assert seen[case]["has_nan_weights"] and not seen[case]["is_fatal"]


@pytest.mark.parametrize(
    ("case", "text"),
    [
        ("endless overflows", "loss scale"),
        ("loss", "loss stays"),
        ("norm", "norm stays"),
    ],
)
def test_other_findings_only_warn(seen: Any, case: str, text: str) -> None:
    assert text in seen[case]["cause"] and not seen[case]["has_nan_weights"]


@pytest.mark.parametrize(("caller", "expected"), [("sweep.py", "True"), ("llamafactory-cli", "False")])
def test_program_above_the_launcher_is_recognized(tmp_path: Path, caller: str, expected: str) -> None:
    (tmp_path / "torchrun").write_text("import subprocess, sys; subprocess.run([sys.executable, 'worker.py'])")
    (tmp_path / "worker.py").write_text(
        "import pathlib; from ciuic.hook import exits; print(exits.is_launcher_called_by_program(pathlib.Path.cwd()))"
    )
    code = "import subprocess, sys; subprocess.run([sys.executable, 'torchrun'])"
    assert HookedAttempt(tmp_path).run(code, name=caller).strip() == expected


AUTOMATIC_SAVE = """
import math, os, torch
from ciuic.hook import divergence
from ciuic.hook.requested_saves import save_requests as module
from ciuic.ipc import save_requests as records

divergence.PAUSE_FACTOR = 1e12
os.environ[records.MIN_INTERVAL_ENV] = "0"
# No agent empties the directory, so only the first automatic save is made.
module._read_orders = lambda: records.Orders(overhead_fraction=0.02, automatic_directory="saves/new")
module.save_requests.offer(module.Saver("test", list, lambda directory: directory, is_alone=True))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 9):
    (model(torch.ones(2)).sum() * (math.nan if step == 2 else 1)).backward()
    optimizer.step()
    module.save_requests.reach_boundary(step)
"""


@pytest.mark.skipif(not HAS_TORCH, reason="needs PyTorch")
def test_weights_are_checked_after_an_automatic_save(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path)
    attempt.run(AUTOMATIC_SAVE, OMP_NUM_THREADS="1")
    (record,) = (record for record in read_records(attempt.directory) if record.divergence)
    assert record.divergence.step == record.saver.automatic.step == 3
