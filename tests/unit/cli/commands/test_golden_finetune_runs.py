"""Tests which run a command means, if an earlier version has stored it."""

import json
import os
import shutil
from contextlib import nullcontext
from pathlib import Path

import pytest
from typer.testing import CliRunner

from ciuic_api.training.defaults import DEFAULTS, Kind
from ciuic_cli.commands.finetune_runs import CONVENTIONS, Command, StoredRuns, find_convention, find_named_convention
from ciuic_cli.local.manifest import build_local_job
from ciuic_cli.local.run import open_run
from ciuic_store.backends.factory import open_store
from ciuic_store.run_archive import RunArchive, RunSummary
from deepseekjob import Task
from deepseekjob.cluster.kube import Cluster
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.machine import ROOT_ENV, Machine, find_root
from deepseekjob.errors import ClientError
from tests.support.cli_apps import machine_app
from tests.support.golden_runs import COMMITS, get_run, select_runs
from tests.unit.cli.fake_api import JOBS, FakeApi


@pytest.fixture
def enter(tmp_path, monkeypatch):
    """Return a function that changes to the project of a golden run."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv(ROOT_ENV, raising=False)
    monkeypatch.setattr("ciuic_cli.local.manifest.list_visible_gpus", lambda _: [])
    monkeypatch.setattr("deepseekjob.cluster.machine.has_trainer", lambda: True)
    monkeypatch.setattr("ciuic_cli.commands.run.preview_local_training", lambda *_: 0)
    return lambda run: monkeypatch.chdir(run.unpack(tmp_path))


def predict(*arguments):
    result = CliRunner().invoke(machine_app, [*arguments, "--dry-run"], catch_exceptions=False, env={"COLUMNS": "200"})
    return result.output


@pytest.mark.parametrize("run", select_runs("finetune", "job-file", "mixture", "records"), ids=str)
@pytest.mark.parametrize("has_record", [True, False], ids=["same machine", "only the store"])
def test_same_command_means_the_stored_run(enter, monkeypatch, run, has_record):
    enter(run)
    monkeypatch.setitem(DEFAULTS[Kind.LORA], "epochs", 1)
    if not has_record:
        shutil.rmtree("deepseekjob-runs/state")
    assert f"Would continue {run.name} " in predict(*run.command)


@pytest.mark.parametrize("run", select_runs("finetune"), ids=str)
def test_options_decide_whether_it_is_the_same_run(enter, monkeypatch, run):
    enter(run)
    monkeypatch.setitem(DEFAULTS[Kind.LORA], "epochs", 1)
    for options in (["--epochs=3"], ["--name", run.name], ["--resume", run.name, "--epochs=5"]):
        assert f"Would continue {run.name} " in predict(*run.command, *options)
    assert "Would run model-" in predict(*run.command, "--epochs=1")
    with pytest.raises(ClientError, match=r"training\.data changed"):
        predict(*run.command, "--name", run.name, "--set", "data.heldOutEvery=5")


@pytest.mark.parametrize("run", select_runs("adapter"), ids=str)
def test_finished_run_is_not_trained_again(enter, run):
    enter(run)
    assert f"Run {run.name} is already complete" in predict(*run.command)


def continue_job_file():
    run = open_run(Machine(find_root()), build_local_job(Task(file="job.yaml"), find_root()))
    os.close(run.lock_fd)
    return run


def change_model():
    with Path("model/config.json").open("a") as file:
        file.write("\n")


def test_model_counts_from_the_first_start_that_records_it(enter):
    enter(get_run("1429caf1", "job-file"))
    assert continue_job_file().directory.read("job")["recordVersion"] == 1
    change_model()
    with pytest.raises(ClientError, match=r"\./model has changed"):
        continue_job_file()


def test_changed_model_begins_a_new_fine_tune_once_it_is_recorded(enter, monkeypatch):
    run = get_run("1429caf1", "finetune")
    enter(run)
    printed = CliRunner().invoke(machine_app, [*run.command, "--dry-run", "-o", "yaml"])
    Path("job.yaml").write_text(printed.stdout)
    assert continue_job_file().name == run.name
    assert f"Would continue {run.name} " in predict(*run.command)
    change_model()
    assert "Would run model-" in predict(*run.command)


@pytest.mark.parametrize("commit", COMMITS)
def test_added_field_and_changed_records_are_changes(enter, commit):
    enter(get_run(commit, "job-file"))
    text = Path("job.yaml").read_text()
    Path("job.yaml").write_text(text.replace("  training:\n", "  training:\n    weightDecay: 0.5\n"))
    with pytest.raises(ClientError, match=r"^training\.weightDecay changed"):
        continue_job_file()
    Path("job.yaml").write_text(text)
    for path in Path().glob("*.jsonl"):
        path.write_text(path.read_text() * 2)
    with pytest.raises(ClientError, match="jsonl has changed"):
        continue_job_file()


def test_record_of_a_later_release_is_refused_and_kept(enter):
    enter(get_run("b5948e6b", "job-file"))
    record = Path("deepseekjob-runs/state/job-file/job.json")
    record.write_text(text := json.dumps(json.loads(record.read_text()) | {"recordVersion": 99}))
    with pytest.raises(ClientError, match=r"version 99.* upgrade deepseekjob"):
        continue_job_file()
    assert record.read_text() == text


def test_newest_convention_leaves_out_only_the_current_defaults():
    """If this fails, add a convention. Editing one would rename the stored runs."""
    for kind, values in CONVENTIONS[0].neutral_values.items():
        assert values == {field: DEFAULTS[kind][field] for field in values}


def build_command(**settings):
    hardware = {"accelerator": "cpu", "ranksPerNode": 1}
    return Command(hardware=hardware, model="org/model", data={"path": "org/dataset"}, settings=settings)


OLD_NAME, NEW_NAME = "model-f0f24b", "model-4a0fb0"
"""The names that 1429caf1 and b5948e6b print for `finetune org/model org/dataset --gpus 0`."""


def choose(runs, command=None):
    command = command or build_command()
    convention = find_convention(command, runs)
    return command.build_name(convention), command.build_spec(convention)["training"]["data"].get("heldOutEvery")


def test_removed_default_is_not_mistaken_for_the_oldest_convention():
    runs = StoredRuns(Cluster(FakeApi({}), "x"), None)
    assert choose(runs) == (NEW_NAME, 0)
    assert choose(runs, build_command(**{"data.heldOutEvery": None}))[0] not in (OLD_NAME, NEW_NAME)


def test_job_in_a_cluster_is_found_under_either_name():
    responses = {f"GET {JOBS}": (200, {})}
    runs = StoredRuns(Cluster(FakeApi(responses), "x"), None)
    for name, stored, written in ((OLD_NAME, 20, None), (NEW_NAME, 0, 0)):
        job = {"metadata": {"name": name}, "spec": {"training": {"data": {"heldOutEvery": stored}}}}
        responses[f"GET {JOBS}/namespaces/x/deepseekjobs/{name}"] = (200, job)
        assert choose(runs) == (name, written)
        assert find_named_convention(name, runs, is_resumed=True).held_out_every == written


@pytest.mark.parametrize(("state", "expected"), [(None, (OLD_NAME, None)), ("Complete", (NEW_NAME, 0))])
def test_deleted_job_is_found_in_the_store_unless_it_has_completed(tmp_path, monkeypatch, state, expected):
    store = open_store(RunLocation(namespace="x", path=str(tmp_path), run="x").config)
    monkeypatch.setattr("ciuic_cli.commands.finetune_runs.open_run_store", lambda *_: nullcontext(store))
    prefix = str(tmp_path).strip("/")
    summary = RunSummary(namespace="x", name=OLD_NAME, uid="u", created=1, updated=1, state=state)
    RunArchive(store, f"{prefix}/x/{OLD_NAME}").put_summary(summary)
    cluster = Cluster(FakeApi({f"GET {JOBS}": (200, {})}), "x")
    assert choose(StoredRuns(cluster, {"path": f"s3://bucket/{prefix}"})) == expected
