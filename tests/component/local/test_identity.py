"""A named run continues in a moved or copied project and on a new machine. The programs need no PyTorch."""

import shutil
from pathlib import Path

import pytest

from tests.support.local_runs import call, start_run

SCRIPT = """
import os, pathlib, time
from ciuic import progress
from ciuic.saves import save_if_requested

restored = os.environ.get("CIUIC_RESUME_FROM")
step = first = int(pathlib.Path(restored).read_text()) if restored else 0
progress.restored(step)
pathlib.Path("restored").write_text(restored or "")
pathlib.Path("out").mkdir(exist_ok=True)

def save():
    pathlib.Path(f"out/step-{step}").write_text(str(step))
    return f"out/step-{step}"

while step < first + 5 or "FINISH" not in os.environ:
    step += 1
    time.sleep(0.05)
    progress.step(step)
    if step == first + 3:
        save()
    save_if_requested(step, save)
"""
COMMAND = ("--", "python", "-c", SCRIPT)
DECLARED = ("--checkpoint-directory", "out", "--checkpoint-pattern", "step-*")


def create_store(base: Path) -> tuple[str, ...]:
    (base / "store/local/job").mkdir(parents=True)  # A store on the same disk is used only if it has the run.
    return "--store", str(base / "store")


def train_and_stop(project: Path, *options: str) -> str:
    """Return the relative path of the last save."""
    project.mkdir()
    with start_run(project, *options, *DECLARED, *COMMAND) as run:
        run.wait_until(lambda job: job.last_checkpoint)
        run.process.terminate()
        run.wait()
    return f"out/step-{max(int(path.read_text()) for path in project.glob('out/step-*'))}"


def finish(project: Path, *options: str, code: int = 0) -> str:
    project.mkdir(exist_ok=True)
    result = call(project, "run", "--name", "job", *options, *COMMAND, env={"FINISH": "1"})
    assert result.returncode == code, result.stdout
    return " ".join(result.stdout.split())


def list_times(*directories: Path) -> dict[Path, int]:
    return {path: path.lstat().st_mtime_ns for directory in directories for path in directory.rglob("*")}


@pytest.mark.parametrize("has_store", [False, True])
def test_copied_and_moved_projects_continue_from_their_own_files(tmp_path: Path, has_store: bool) -> None:
    store = create_store(tmp_path) if has_store else ()
    original = tmp_path / "original"
    save = train_and_stop(original, *store)
    before = list_times(original, tmp_path / "store/local/job")

    copy = shutil.copytree(original, tmp_path / "copy", copy_function=shutil.copy)  # The files get new times.
    finish(copy, *store)
    assert (copy / "restored").read_text() == str(copy / save)
    assert bool(list(tmp_path.glob("store/local/job-*/manifests/*"))) == has_store
    for project in (copy, shutil.copytree(original, tmp_path / "backup")):
        result = call(project, "delete", "job", "--purge", "--yes")
        assert result.returncode == 0 and not list(project.glob(".ciuic-out/*/0")), result.stdout
    if has_store:
        assert call(copy, "delete", "job", "--purge", "--yes", *store).returncode == 1
    assert list_times(original, tmp_path / "store/local/job") == before

    moved = original.rename(tmp_path / "moved")
    finish(moved, *store)
    assert (moved / "restored").read_text() == str(moved / save) and not original.exists()


def test_new_machine_continues_a_released_run_but_replaces_no_file(tmp_path: Path) -> None:
    store = create_store(tmp_path)
    save = train_and_stop(tmp_path / "old", *store)
    new = tmp_path / "new"
    (new / "out").mkdir(parents=True)
    (new / save).write_text("mine")
    assert "Move that away" in finish(new, *store, *DECLARED, code=1)
    assert (new / save).read_text() == "mine"
    assert "--resume job" in finish(tmp_path / "old", *store, code=1)

    (new / save).unlink()
    finish(new, *store, *DECLARED)
    assert (new / "restored").read_text() == str(new / save)
    for project in ("third", "old"):
        assert "|| [ $? = 99 ]" in finish(tmp_path / project, *store, code=99)


def test_new_machine_takes_over_a_killed_run_only_with_resume(tmp_path: Path) -> None:
    options = (*create_store(tmp_path), *DECLARED)
    with start_run(tmp_path, *options, *COMMAND) as run:
        run.wait_until(lambda job: job.last_committed)
    new = tmp_path / "new"
    assert "--resume job" in finish(new, *options, code=1)
    finish(new, "--resume", "job", *options)
    assert (new / "restored").read_text() == str(new / "out/step-3")
