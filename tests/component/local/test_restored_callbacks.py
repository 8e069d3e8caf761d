"""A script that the job resumes ends as its uninterrupted run does, with the state of its callbacks and its module."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ciuic.ipc.save_requests import MIN_INTERVAL_ENV
from tests.support import WORKLOADS, environments
from tests.support.local_runs import TIMEOUT_SECONDS, call, start_run

torch = pytest.importorskip("torch")


def build_command(case: str, ranks: int) -> list[str]:
    python = environments.install("lightning") / "bin/python" if case.startswith("lightning") else sys.executable
    launcher = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    return [str(python), *(launcher if ranks > 1 else ()), str(WORKLOADS / "stateful_scripts.py"), case]


def run_job(directory: Path, case: str, *kills: object, ranks: int = 1) -> str:
    env = {MIN_INTERVAL_ENV: "0" if case.endswith("automatic") else "3600"}
    with start_run(directory, "--", *build_command(case, ranks), *map(str, kills), env=env) as run:
        # Each start imports the framework again, which takes over a minute on a busy host.
        for killed in range(1, len(kills) + 1):
            run.wait_until(lambda job, killed=killed: job.attempt > killed or run.process.poll() is not None)
        assert run.wait() == 0 and "the startup hook ignored" not in run.output, run.output
    return run.output


def run_bare(directory: Path, case: str, *, ranks: int = 1) -> list[list]:
    """Return the results of an uninterrupted run with the seeds of the job in a directory."""
    bare = directory / "bare"
    bare.mkdir()
    for seed in directory.glob("seed-*"):
        shutil.copy(seed, bare)
    subprocess.run(build_command(case, ranks), cwd=bare, check=True, timeout=TIMEOUT_SECONDS)
    return read_results(bare)


def read_results(directory: Path) -> list[list]:
    return [json.loads(path.read_text()) for path in sorted(directory.glob("result-*.json"))]


def list_files(directory: Path) -> set[Path]:
    return {path.relative_to(directory) for path in directory.rglob("*")}


def count_starts(directory: Path, step: int) -> int:
    return (directory / "steps").read_text().split().count(str(step))


@pytest.mark.parametrize("kills", [pytest.param([7], marks=pytest.mark.suite("frameworks")), [7, 13]], ids=str)
def test_trainer_on_two_ranks_ends_as_without_a_kill(tmp_path: Path, kills: list[int]) -> None:
    output = run_job(tmp_path, "trainer", *kills, ranks=2)
    assert count_starts(tmp_path, 0) == 1, output
    assert read_results(tmp_path) == run_bare(tmp_path, "trainer", ranks=2), output
    for name in ("callback KeepBest", "callback Average", "callback Teacher", "callback TimeLimit", "module Net"):
        assert output.count(f"restored {name}") == len(kills), output
    for name in ("LazyFile", "HookOnce"):
        assert output.count(f"left callback {name} as") == len(kills), output
    assert list_files(tmp_path / "out") == list_files(tmp_path / "bare/out")


@pytest.mark.suite("frameworks")
@pytest.mark.parametrize("case", ["trainer-automatic", "lightning-automatic"])
def test_automatic_save_has_the_state_too(tmp_path: Path, case: str) -> None:
    output = run_job(tmp_path, case, 18)
    assert count_starts(tmp_path, 0) == 1 and read_results(tmp_path) == run_bare(tmp_path, case), output


@pytest.mark.suite("frameworks")
def test_average_that_cannot_be_put_back_prevents_the_resume(tmp_path: Path) -> None:
    command = ("run", "--name", "job", "--", *build_command("late-average", 1), "7")
    output = call(tmp_path, *command).stdout
    assert "LateAverage changes weights of its own" in output and "Not restarted" in output, output
    assert ("Protected from" in output) == ("No longer protected" in output), output
    output = call(tmp_path, *command).stdout
    assert count_starts(tmp_path, 0) == 2 and "Protected" not in output, output


@pytest.mark.suite("frameworks")
@pytest.mark.parametrize("kills", [[10], [10, 14]], ids=str)
def test_backbone_finetuning_ends_as_without_a_kill(tmp_path: Path, kills: list[int]) -> None:
    output = run_job(tmp_path, "lightning", *kills)
    assert count_starts(tmp_path, 0) == 1, output
    assert read_results(tmp_path) == run_bare(tmp_path, "lightning"), output
    assert output.count("restored callback Average") == len(kills), output
    (checkpoint,) = (tmp_path / "out").iterdir()
    assert torch.load(checkpoint, weights_only=True)["global_step"] == 20


TUNED = """
import os, pathlib, time, lightning, torch
from lightning.pytorch.tuner import Tuner

class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.lr = torch.nn.Linear(1, 1), 0.1
    def training_step(self, batch):
        if is_tuned and self.global_step == 25 and not pathlib.Path("killed").exists():
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), 9)
        time.sleep(0.1)
        return self.layer(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)
    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.arange(10.0)[:, None] / 10)

is_tuned, net, trainer = False, Net(), lightning.Trainer(max_epochs=4, logger=False, enable_progress_bar=False)
Tuner(trainer).lr_find(net, num_training=30, early_stop_threshold=None)
is_tuned, net.lr = True, 0.02 if pathlib.Path("killed").exists() else 0.01
trainer.fit(net)
print("ended with", trainer.optimizers[0].param_groups[0]["lr"])
"""


@pytest.mark.suite("frameworks")
def test_training_after_a_tuner_is_called_protected_and_keeps_its_rate(tmp_path: Path) -> None:
    job = call(tmp_path, "run", "--", str(environments.install("lightning") / "bin/python"), "-c", TUNED)
    assert job.returncode == 0 and "ended with 0.01\n" in job.stdout, job.stdout
    assert "Protected from" in job.stdout.rpartition("Not protected")[2], job.stdout


@pytest.mark.suite("frameworks")
def test_finished_lightning_training_gets_its_state_back(tmp_path: Path) -> None:
    assert call(tmp_path, "run", "--name", "job", "--", *build_command("lightning", 1), "end").returncode != 0
    output = run_job(tmp_path, "lightning", "end")
    assert count_starts(tmp_path, 0) == 1 and read_results(tmp_path) == run_bare(tmp_path, "lightning"), output


@pytest.mark.suite("frameworks")
def test_backbone_finetuning_resumes_on_two_ranks(tmp_path: Path) -> None:
    output = run_job(tmp_path, "lightning", 10, ranks=2)
    assert count_starts(tmp_path, 0) == 1, output
    first, second = read_results(tmp_path)
    assert first[:2] == second[:2] == [20, 20] and first[-1] != second[-1], "Each rank gets its own losses back"


@pytest.mark.suite("frameworks")
def test_lightning_save_has_what_the_module_changes_after_the_callbacks(tmp_path: Path) -> None:
    output = run_job(tmp_path, "lightning-steps", 11)
    batches, losses, *_ = read_results(tmp_path)[0]
    assert count_starts(tmp_path, 0) == 1 and batches == losses == 20, output


RELOADED = """
import os, pathlib, sys, time, lightning, torch
from lightning.pytorch.callbacks import ModelCheckpoint

class Rows(lightning.LightningDataModule):
    size = 1
    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.ones(12, 1), self.size)

class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def training_step(self, batch, index):
        if self.current_epoch == 3 and pathlib.Path("stop").exists():
            time.sleep(2), os.remove("stop"), sys.exit(3)
        if not index:
            print(len(batch), end=" ", file=open("sizes", "a"))
        self.log("epochs", float(self.current_epoch))
        return self.layer(batch).square().mean()
    def on_train_epoch_end(self):
        self.trainer.datamodule.size += 1
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

saver = ModelCheckpoint("out", "{epoch}", "epochs", mode="max", save_last=True)
options = {"logger": False, "enable_progress_bar": False, "reload_dataloaders_every_n_epochs": 2}
lightning.Trainer(max_epochs=6, callbacks=[saver], **options).fit(Net(), Rows())
"""


@pytest.mark.suite("frameworks")
def test_moved_run_continues_its_loaders_and_its_ranking(tmp_path: Path) -> None:
    project, moved = tmp_path / "project", tmp_path / "moved"
    project.mkdir()
    (project / "stop").touch()
    python = str(environments.install("lightning") / "bin/python")
    command = ("run", "--name", "job", "--max-restarts", "0", "--", python, "-c", RELOADED)
    assert call(project, *command).returncode == 3
    job = call(project.rename(moved), *command)
    assert (moved / "sizes").read_text() == "1 1 3 3 5 5 ", job.stdout
    assert {path.name for path in (moved / "out").iterdir()} == {"epoch=5.ckpt", "last.ckpt"}, job.stdout
