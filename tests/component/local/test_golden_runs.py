"""Runs that earlier commits have left continue with the same command, and their adapters answer and merge."""

import json
import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from deepseekjob.cluster.job_summary import read_status
from deepseekjob.cluster.machine import Machine
from tests.support import environments
from tests.support.golden_runs import GoldenRun, get_run, select_runs
from tests.support.local_runs import PROGRAM, TIMEOUT_SECONDS, build_environ, call

ANSWERS = {"1429caf1": "01K345\n", "b5948e6b": "010104\n"}
"""What each commit's own `chat` answers with its adapter. The tiny model has only partly learned "012345"."""
UNDISTURBED_RESULTS = {
    "objects-trainer": {
        "batches": 20,
        "best_loss": 0.173133,
        "steps": list(range(1, 21)),
        "average": [0.104224, -0.136086],
        "weights": [0.193827, -0.066793],
    },
    "objects-lightning": {
        "batches": 20,
        "best_loss": 0.255467,
        "steps": list(range(1, 21)),
        "average": [-0.002655, 0.486438],
        "weights": [0.290606, 0.708062],
    },
    "seed": {"held_out": [23, 32, 26, 77, 34, 45, 20, 43, 51, 24, 20, 40], "weights": [0.381447, -0.137535]},
}
"""What each script writes without the job and without a stop. `seed` was given the seed that its stage has recorded."""


def continue_run(run: GoldenRun, project: Path, env: Mapping[str, str] | None = None) -> str:
    """Repeat the command, check that this run and no other has resumed and completed, and return its new log."""
    machine = Machine(project / "deepseekjob-runs")
    log = machine.get_run(run.name).log
    old_log = log.read_text()
    result = call(project, *run.command, env=env)
    assert result.returncode == 0, result.stdout
    assert [path.name for path in (machine.root / "state").iterdir()] == [run.name], result.stdout
    status = read_status(machine.get_job(run.name))
    assert (status.state, status.attempt, status.step) == ("Complete", 2, run.last_step), result.stdout
    assert (status.resume.outcome, status.resume.step) == ("Verified", run.saved_step)
    assert log.read_text().startswith(old_log)
    return log.read_text().removeprefix(old_log)


@pytest.mark.parametrize("run", select_runs("finetune", "job-file", "mixture", "records"), ids=str)
def test_fine_tune_ends_as_it_would_have_without_the_upgrade(run: GoldenRun, tmp_path: Path) -> None:
    project = run.unpack(tmp_path)
    log = continue_run(run, project)
    losses = {int(step): float(loss) for step, loss in re.findall(rf"step (\d+)/{run.last_step} \| loss (\S+)", log)}
    assert list(losses) == list(range(run.saved_step + 1, run.last_step + 1))
    assert losses[run.last_step] == pytest.approx(run.last_loss, abs=0.001)  # Another mixture changes it by 0.007.
    assert run.kind != "finetune" or run.overlong_counts in log
    assert run.kind != "records" or f"also trained on {project}/data/testA.json, because" in log
    assert "data: tokenizing" not in log
    assert (project / "deepseekjob-runs/local" / run.name / "export/adapter_config.json").is_file()


@pytest.mark.parametrize("run", select_runs("script"), ids=str)
def test_trainer_script_continues_after_its_saved_step(run: GoldenRun, tmp_path: Path) -> None:
    project = run.unpack(tmp_path)
    steps = re.findall(r"finished step (\d+)", continue_run(run, project))
    assert list(map(int, steps)) == list(range(run.saved_step + 1, run.last_step + 1))
    assert (project / "final/model.safetensors").is_file()


@pytest.mark.parametrize(
    "kind", ["objects-trainer", pytest.param("objects-lightning", marks=pytest.mark.suite("frameworks")), "seed"]
)
def test_script_gets_its_objects_and_its_seed_back(kind: str, tmp_path: Path) -> None:
    run = get_run("aefa2740", kind)
    project = run.unpack(tmp_path)
    env = {"PATH": f"{environments.install('lightning')}/bin:{os.environ['PATH']}"} if "lightning" in kind else None
    log = continue_run(run, project, env)
    steps = re.findall(r"finished step (\d+)", log)
    assert list(map(int, steps)) == list(range(run.saved_step + 1, run.last_step + 1))
    # Another CPU may round differently.
    expected = {name: pytest.approx(value, abs=1e-5) for name, value in UNDISTURBED_RESULTS[kind].items()}
    assert json.loads((project / "result.json").read_text()) == expected, log


@pytest.mark.parametrize("run", select_runs("adapter"), ids=str)
def test_finished_fine_tune_is_not_trained_again(run: GoldenRun, tmp_path: Path) -> None:
    result = call(run.unpack(tmp_path), *run.command)
    assert result.returncode == 0 and f"{run.name} is already complete" in result.stdout, result.stdout


def chat(run: GoldenRun, project: Path) -> subprocess.CompletedProcess[str]:
    """Tell the adapter where its base model has moved, as the error of `chat` advises, and ask it a question."""
    config = project / "deepseekjob-runs/local" / run.name / "export/adapter_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"base_model_name_or_path": str(project / "model")}))
    result = subprocess.run(
        [*PROGRAM, "chat", run.name, "--temperature=0", "--max-tokens=6"],
        input="Count, 3.\n",
        cwd=project,
        env=build_environ(),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
    )
    assert result.returncode == 0 and f"step {run.last_step}" in result.stderr, result.stderr
    return result


@pytest.mark.parametrize("run", select_runs("adapter"), ids=str)
def test_chat_answers_without_a_warning(run: GoldenRun, tmp_path: Path) -> None:
    result = chat(run, run.unpack(tmp_path))
    assert result.stdout == ANSWERS[run.commit] and "has changed" not in result.stderr, result.stderr


def test_chat_warns_if_a_recorded_model_has_changed(tmp_path: Path) -> None:
    run = get_run("b5948e6b", "adapter")
    project = run.unpack(tmp_path)
    file = project / "model/model.safetensors"
    save_file({name: weight * 2 for name, weight in load_file(file).items()}, file, {"format": "pt"})
    assert f"has changed since run {run.name}" in " ".join(chat(run, project).stderr.split())


@pytest.mark.parametrize("run", select_runs("adapter"), ids=str)
def test_export_merges_the_weights_of_the_stored_adapter(run: GoldenRun, tmp_path: Path) -> None:
    project = run.unpack(tmp_path)
    result = call(project, "checkpoints", "export", run.name, "merged", "--dtype", "fp32", "--pretrained", "model")
    assert result.returncode == 0, result.stdout
    export = project / "deepseekjob-runs/local" / run.name / "export"
    config = json.loads((export / "adapter_config.json").read_text())
    adapter = load_file(export / "adapter_model.safetensors")
    expected = {name: weight.float() for name, weight in load_file(project / "model/model.safetensors").items()}
    for name, down in adapter.items():
        if "lora_A" in name:
            update = adapter[name.replace("lora_A", "lora_B")] @ down * config["lora_alpha"] / config["r"]
            expected[name.removeprefix("base_model.model.").replace(".lora_A", "")] += update
    torch.testing.assert_close(load_file(project / "merged/model.safetensors"), expected)
