"""The commands that list and download show all of a run that an earlier commit has stored."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from deepseekjob.cluster.machine import Machine
from deepseekjob.cluster.records import read_history
from tests.support.checkpoint_files import read_tree
from tests.support.cli_apps import app
from tests.support.golden_jobs import GoldenCluster, golden
from tests.support.golden_runs import OUTPUTS, RUNS, GoldenRun, select_runs, unpack

__all__ = ["golden"]


@pytest.fixture
def project(run: GoldenRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(run.unpack(tmp_path))
    return Path.cwd()


def call(*arguments: str) -> str:
    result = CliRunner().invoke(app, [*arguments, "--local"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.parametrize("run", RUNS, ids=str)
def test_run_is_listed_with_its_step_its_log_and_its_curves(run: GoldenRun, project: Path) -> None:
    state = "Complete" if run.kind == "adapter" else "Suspended"
    (job,) = json.loads(call("list", "-o", "json"))["items"]
    assert (job["metadata"]["name"], job["status"]["state"]) == (run.name, state)
    assert job["status"]["checkpoints"]["lastCheckpoint"]["step"] == run.saved_step
    assert run.name in call("list") and run.name in call("status", run.name)

    stored = (project / "deepseekjob-runs/state" / run.name / "log").read_text().splitlines()
    of_rank = [line.partition(" ")[2].rstrip() for line in stored if " [rank 0] " in line]
    assert of_rank and [line.rstrip() for line in call("logs", run.name).splitlines()] == of_rank

    history = read_history(Machine(project / "deepseekjob-runs"), job)
    assert history.samples[-1].step == run.saved_step


@pytest.mark.parametrize("run", select_runs("finetune", "adapter", "job-file", "mixture"), ids=str)
def test_checkpoint_is_listed_verified_and_downloaded(
    run: GoldenRun, project: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    newest = json.loads(call("checkpoints", "list", run.name, "-o", "json"))["checkpoints"][0]
    assert (newest["step"], newest["state"]) == (run.saved_step, "Available")
    call("checkpoints", "verify", run.name)
    assert f"{run.saved_step}.a1: OK" in capfd.readouterr().out  # A subprocess prints it.
    call("download", run.name, "copy", "--checkpoint", "latest")
    copied = read_tree(project / "copy")
    assert len(copied) == 3 and copied.items() <= read_tree(project / "deepseekjob-runs/local" / run.name).items()


@pytest.mark.parametrize("run", select_runs("adapter"), ids=str)
def test_adapter_is_downloaded_and_purged(run: GoldenRun, project: Path) -> None:
    stored = project / "deepseekjob-runs/local" / run.name
    call("download", run.name, "copy")
    copied = read_tree(project / "copy")
    assert "adapter_model.safetensors" in copied and copied == read_tree(stored / "export")
    call("delete", run.name, "--purge", "--yes")  # Only ciuic_export.json shows that the export belongs to the run.
    assert [name for name in read_tree(stored) if not name.startswith("datasets/")] == []


def test_results_and_checkpoints_of_deleted_cluster_jobs_are_downloaded(
    golden: GoldenCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)

    def call_on(job: str, *arguments: str) -> str:
        return call(*arguments, "--store", str(golden.bucket / "runs"), "--run", f"team/{job}")

    listed = json.loads(call_on("finished", "checkpoints", "list", "finished", "-o", "json"))
    assert Path(listed["results"], "final/model.txt").read_text() == "6\n"
    call_on("finished", "download", "finished", "results")
    assert read_tree(tmp_path / "results") == {"final/model.txt": b"6\n"}
    call_on("script", "download", "script", "pinned", "--checkpoint", "14")
    assert list(read_tree(tmp_path / "pinned").values()) == [b"14"]
    call_on("trainer", "checkpoints", "verify", "trainer")
    assert ".a1: OK" in capfd.readouterr().out
    assert "[rank 0] starting after step 14" in call_on("script", "logs", "script")


@pytest.mark.parametrize("archive", OUTPUTS)
@pytest.mark.parametrize(("version", "options"), [("newest", ()), ("checkpoint", ("--checkpoint", "latest"))])
def test_outputs_of_a_script_are_downloaded_with_the_same_names(
    archive: str, version: str, options: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(unpack(OUTPUTS[archive], archive, tmp_path / "golden"))
    call("download", "tiny", "copy", *options, "--store", str(Path("store").absolute()), "--run", "x/tiny")
    assert read_tree(Path("copy")) == read_tree(Path("downloaded", version)) != {}
