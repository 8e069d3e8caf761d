"""When `deepseekjob run` begins a run, continues it or refuses to."""

import errno
import json
import os
import shlex
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic_api import API_VERSION, KIND
from ciuic_api.status.job import State
from ciuic_api.wire.messages import Owner
from ciuic_cli.local import run as run_module
from ciuic_cli.local.continuation import CHECKSUM_FIELD, StoredRun, compute_checksum, describe_inputs
from ciuic_cli.local.manifest import build_local_job
from ciuic_cli.local.one_machine import require_one_machine
from ciuic_cli.local.run import Run, open_run, remove_hidden_files
from deepseekjob import ClientError, Task
from deepseekjob.cluster.machine import ROOT_ENV, Machine, find_root
from tests.unit.cli.local_projects import COMPLETE, SAVED, TRAINED, Json, project
from tests.unit.cli.local_projects import open_and_close as start

__all__ = ["project"]


@pytest.fixture(autouse=True)
def hints(project: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    collected: list[str] = []
    monkeypatch.setattr(run_module, "report_hint", collected.append)
    monkeypatch.setattr(run_module, "_read_store", lambda job: None)
    return collected


def test_unnamed_command_is_a_new_run_that_its_generated_name_continues(hints: list[str]) -> None:
    first = start(leaves=SAVED)
    start("python other.py")
    assert not hints
    second = start()
    assert not second.is_continued and second.path_secret != first.path_secret
    assert f"--name {first.name}" in hints[0]
    again = start(name=first.name)
    assert again.is_continued and (again.job.uid, again.path_secret) == (first.job.uid, first.path_secret)


def test_old_unnamed_runs_are_deleted_unless_they_can_continue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_module, "KEPT_UNNAMED_RUNS", 1)
    # The newest unfinished run of the same command is always kept, so these have other commands.
    kept = [start("python a.py", leaves=SAVED), start("python b.py", leaves=TRAINED, resume_args="--resume")]
    kept.append(start(leaves=COMPLETE, name="job"))
    kept.append(start(leaves=COMPLETE, store="s3://bucket"))
    os.utime(start(leaves=SAVED | COMPLETE).directory.path / "job.json", (0, 0))
    kept += [start(leaves=COMPLETE), start()]
    assert set(find_root().glob("state/*")) == {run.directory.path for run in kept}


@pytest.mark.parametrize("status", [TRAINED, SAVED, COMPLETE])
def test_name_is_safe_to_repeat_and_other_words_need_resume(status: Json) -> None:
    Path("train.py").write_text("first")
    first = start(leaves=status, name="job")
    Path("train.py").write_text("edited")
    assert start(name="job").job.status.state == status["state"]
    with pytest.raises(ClientError, match=r"command changed.*--resume job"):
        start("python train.py --rate 2", name="job")
    with pytest.raises(ClientError, match="env changed"):
        start(name="job", env={"RATE": "2"})
    forced = start("python train.py --rate 2", resume="job")
    assert (forced.job.uid, forced.job.status.state) == (first.job.uid, State.SUSPENDED)
    assert forced.program_checksum != first.program_checksum
    assert forced.job.status.accepts_changes
    assert not start("python train.py --rate 2", name="job").job.status.accepts_changes


def test_name_without_progress_begins_again() -> None:
    with pytest.raises(ClientError, match="no run job to resume"):
        start(resume="job")
    start("python typo.py", leaves={"state": "Failed"}, name="job")
    assert not start(name="job").is_continued


@pytest.mark.parametrize(
    "line",
    [
        "torchrun --master-port {0} --rdzv_id={0} train.py --seed {1}",
        "accelerate launch --main_process_port {0} train.py {1}",
        "env MASTER_PORT={0} swift sft --seed {1}",
        "sh -c 'MASTER_PORT={0} torchrun --rdzv-endpoint host:{0} train{1}.py | tee log'",
    ],
)
def test_rendezvous_options_are_not_other_words(line: str) -> None:
    start(line.format(29500, 1), leaves=SAVED, name="job")
    assert start(line.format(29501, 1), name="job").is_continued
    with pytest.raises(ClientError, match="command changed"):
        start(line.format(29501, 2), name="job")


def test_protection_can_be_added_and_is_kept() -> None:
    first = start(leaves=TRAINED, name="job")
    start(name="job", resume_args="--old", max_restarts=2, checkpoint_directory="out", checkpoint_pattern="*.pt")
    start(name="job", resume_args="--new")
    last = start(name="job")
    expected = {"resumeArgs": ["--new"], "directory": str(Path("out").resolve()), "pattern": "*.pt"}
    assert (last.body["spec"]["checkpoint"], last.program_checksum) == (expected, first.program_checksum)


def test_data_of_a_job_file_is_compared_by_its_content(tmp_path: Path) -> None:
    inputs = []
    for name, text in {"a": "red", "b": "red", "c": "tan"}.items():
        path = tmp_path / name / "data.jsonl"
        path.parent.mkdir()
        path.write_text(text)
        inputs.append(describe_inputs({"training": {"data": {"path": str(path)}}}, str(path.parent)))
    assert inputs[0] == inputs[1] != inputs[2]


def start_trainer(training: Json | None = None, **options: Any) -> Run:
    training = {"model": {"pretrained": "a/b"}, "data": {"path": "data.jsonl"}, "steps": 100} | (training or {})
    job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "job"}, "spec": {"training": training}}
    Path("job.yaml").write_text(json.dumps(job))
    return start("", file="job.yaml", accelerator="cpu", **options)


def test_trainer_continues_with_other_settings_but_never_with_another_model_or_data() -> None:
    Path("data.jsonl").write_text("first")
    uid = start_trainer(leaves=SAVED).job.uid
    with pytest.raises(ClientError, match=r"training\.steps changed"):
        start_trainer({"steps": 200})
    assert start_trainer({"steps": 200}, resume="job").job.uid == uid
    with pytest.raises(ClientError, match="fit only the model and data"):
        start_trainer({"model": {"pretrained": "a/c"}}, resume="job")
    Path("data.jsonl").write_text("other")
    with pytest.raises(ClientError, match=r"data\.jsonl has changed"):
        start_trainer(resume="job")


def test_copy_of_a_trainer_run_leaves_an_outside_store_to_the_original(tmp_path: Path) -> None:
    Path("data.jsonl").write_text("first")
    start_trainer(leaves=SAVED, store=str(tmp_path / "store"))
    os.chdir(shutil.copytree(".", "../copy"))
    with pytest.raises(ClientError, match="belong to the original"):
        start_trainer(store=str(tmp_path / "store"))


def test_order_of_fields_is_no_change() -> None:
    first = describe_inputs({"nodes": 1, "env": [{"name": "A", "value": "1"}]}, "/project")
    second = describe_inputs({"env": [{"value": "1", "name": "A"}], "nodes": 1}, "/project")
    assert compute_checksum({"inputs": first}) == compute_checksum({"inputs": second})


@pytest.mark.parametrize("change", ["nothing", "directory", "move", "copy"])
def test_records_of_the_saves_follow_a_run_to_its_new_place(
    change: str, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciuic_agent.saves.restore.relocation.relocate_records", relocate := Mock())
    uid = start(leaves=SAVED, name="job", store="s3://bucket", checkpoint_directory="out").job.uid
    if change == "move":
        project.rename(project.with_name("moved"))
    if change == "copy":
        os.chdir(shutil.copytree(".", "../copy"))
    directory = "new" if change == "directory" else "out"
    start(name="job", store="s3://bucket", checkpoint_directory=directory)
    if change == "nothing":
        relocate.assert_not_called()
    else:
        paths = (project / "out", Path.cwd() / directory, project, Path.cwd())
        relocate.assert_called_once_with(uid, *map(str, paths), keeps_store=change != "copy")


def test_new_machine_needs_the_same_words_and_protection(monkeypatch: pytest.MonkeyPatch) -> None:
    options: Json = {"name": "job", "store": "s3://bucket"}
    spec = {CHECKSUM_FIELD: start(**options).program_checksum, "checkpoint": {"resumeArgs": ["--planted"]}}
    owner = Owner(uid="other", cluster="elsewhere", is_released=True)
    stored = StoredRun(owner=owner, has_checkpoints=True, is_complete=False, spec=spec)
    monkeypatch.setattr(run_module, "_read_store", lambda job: stored)
    with pytest.raises(ClientError, match="another command"):
        start("python other.py", **options)
    with pytest.raises(ClientError, match="started with --resume-args"):
        start(**options)
    run = start(resume_args="--resume", **options)
    assert run.is_continued and not run.job.take_over


def test_other_store_is_accepted_only_if_it_has_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    owner = Owner(uid=start(leaves=SAVED, name="job", store="s3://old").job.uid, cluster="here")
    with pytest.raises(ClientError, match="--store s3://old"):
        start(name="job", store="s3://new")
    stored = StoredRun(owner=owner, has_checkpoints=True, is_complete=False, spec={})
    monkeypatch.setattr(run_module, "_read_store", lambda job: stored)
    assert start(name="job", store="s3://new").job.uid == owner.uid


def test_copy_leaves_a_directory_outside_the_project_to_the_original(tmp_path: Path) -> None:
    run = start(leaves=SAVED, name="job", checkpoint_directory="../out")
    hidden = tmp_path / ".ciuic-out" / run.job.uid / "0"
    hidden.mkdir(parents=True)
    os.chdir(shutil.copytree(".", "../copy"))
    with pytest.raises(ClientError, match="belong to the original"):
        start(name="job")
    remove_hidden_files(Machine(find_root()).get_run("job"))
    assert hidden.exists()


def test_original_that_cannot_be_read_still_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    start(leaves=SAVED, name="job", checkpoint_directory="../out")
    os.chdir(shutil.copytree(".", "../copy"))
    monkeypatch.setattr(Path, "samefile", Mock(side_effect=PermissionError))
    with pytest.raises(ClientError, match="belong to the original"):
        start(name="job")


def test_new_run_in_a_copy_does_not_take_the_stored_run_of_the_original() -> None:
    start(leaves=SAVED, name="job", store="s3://bucket")
    os.chdir(shutil.copytree(".", "../copy"))
    Machine(find_root()).delete_job("job")
    with pytest.raises(ClientError, match="belongs to the original"):
        start(name="job", store="s3://bucket")


def test_moved_run_that_may_still_use_its_store_needs_resume(tmp_path: Path) -> None:
    start(leaves=SAVED | {"state": "Running"}, name="job", store="s3://bucket")
    Path.cwd().rename(tmp_path / "moved")
    with pytest.raises(ClientError, match="still running elsewhere"):
        start(name="job", store="s3://bucket")
    assert start(resume="job", store="s3://bucket").is_continued


def test_projects_that_share_their_runs_do_not_share_a_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ROOT_ENV, str(tmp_path / "runs"))
    start(f"train --out={Path.cwd()}/out", leaves=SAVED, name="job")
    os.chdir(shutil.copytree(".", "../copy"))
    with pytest.raises(ClientError, match="belongs to the directory"):
        start(f"train --out={Path.cwd()}/out", name="job")
    (tmp_path / "project").rmdir()
    assert start(f"train --out={Path.cwd()}/out", name="job").is_continued


@pytest.mark.parametrize("method", ["mkdir", "open"])
def test_unwritable_project_names_the_variable(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: Path, *_arguments: object, **_options: object) -> None:
        raise OSError(errno.EACCES, "Permission denied", str(path))

    job = build_local_job(Task(command=["true"]), find_root())
    with monkeypatch.context() as patch, pytest.raises(ClientError, match=f"Permission denied.*{ROOT_ENV}"):
        patch.setattr(Path, method, refuse)
        open_run(Machine(find_root()), job)


@pytest.mark.parametrize(
    ("line", "environ"),
    [
        ("python train.py", {"RANK": "0", "WORLD_SIZE": "2"}),
        ("python train.py", {"SLURM_PROCID": "1", "SLURM_STEP_NUM_TASKS": "4"}),
        ("/usr/bin/srun python train.py", {}),
        ("bash -c 'cd a && srun python train.py'", {}),
        ("torchrun --nnodes=2:4 train.py", {}),
        ("accelerate launch --num_machines 2 train.py", {}),
        ("mpirun -H a:2,b:2 python train.py", {}),
        ("swift sft", {"NNODES": "2"}),
    ],
)
def test_part_of_a_larger_training_is_refused(line: str, environ: Json, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ClientError, match="in a cluster"):
        start(line)


@pytest.mark.parametrize(
    ("line", "environ"),
    [
        ("python train.py", {"SLURM_PROCID": "0", "SLURM_NTASKS": "4"}),
        ("python train.py", {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "4", "SLURM_PTY_PORT": "1"}),
        ("torchrun --nnodes 1 --nproc-per-node 2 graph.py --num_nodes 50", {"WORLD_SIZE": "2"}),
        ("deepspeed --include localhost:0,1 train.py", {}),
    ],
)
def test_whole_training_on_one_machine_is_accepted(line: str, environ: Json) -> None:
    require_one_machine(shlex.split(line), environ)
