"""Tests which saves the hook and the agent take for lost with the pod."""

import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.hook.checkpoints import CheckpointEvents
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, write_instruction
from ciuic.ipc.checkpoint_directory import Briefing, Observations, Scope
from ciuic.protocol.variables import DIRECTORY_ENV
from ciuic_agent.saves.watch.unprotected import MOVE_SECONDS, UnprotectedSaves

torch = pytest.importorskip("torch")


class Pod:
    def __init__(self, base: Path) -> None:
        self.base = base
        write_instruction(base, Briefing("uid", step=1, workspace=f"{base}/work", persistent_paths=(f"{base}/volume",)))
        write_instruction(base, processes.Reply(10**6), os.getpid())
        self.events = CheckpointEvents()
        self.model = torch.nn.Linear(4, 4)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.events.verification.begin_update(self.optimizer)
        self._saves = UnprotectedSaves()
        self._step = 0

    def write(self, name: str) -> Path:
        path = self.base / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("weights")
        return path

    def save(self, name: str, content: object = None, *, names_directory: bool = False) -> Path:
        content = self.model.state_dict() if content is None else content
        with self.events.saving(self.base / name, Scope.FILES, names_directory=names_directory, content=content):
            path = self.write(name)
        assert not self.poll(steps=0)
        return path

    def read(self) -> Observations:
        return processes.read_record(self.base, os.getpid()).checkpoints

    def poll(self, steps: int = 1, *, has_succeeded: bool | None = None) -> str:
        self._step += steps
        found = self._saves.find_abandoned(
            [self.read()],
            (self._step,),
            self._step * MOVE_SECONDS,
            has_ended=has_succeeded is not None,
            has_succeeded=bool(has_succeeded),
        )
        return found.removeprefix(f"{self.base}/")


@pytest.fixture
def pod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pod:
    monkeypatch.setenv(ATTEMPT_DIR, str(tmp_path))
    monkeypatch.delenv(DIRECTORY_ENV, raising=False)
    return Pod(tmp_path)


def test_save_and_load_in_the_workspace_are_reported_and_name_no_directory(pod: Pod) -> None:
    path = pod.save("work/last.pt")
    pod.events.report_load(path)
    seen = pod.read()
    assert seen.save is not None and (seen.save.path, seen.loaded, seen.directories) == (str(path), (str(path),), ())
    assert not pod.poll()


@pytest.mark.parametrize("parent", ["work", "home"])
def test_framework_names_its_own_directory(pod: Pod, parent: str) -> None:
    pod.save(f"{parent}/out/state", names_directory=True)
    assert pod.read().directories == (f"{pod.base}/{parent}/out",) and not pod.poll()


@pytest.mark.parametrize(("steps", "has_succeeded"), [(1, None), (0, True), (0, False)])
def test_save_is_named_once_the_script_has_gone_on(pod: Pod, steps: int, has_succeeded: bool | None) -> None:
    path = pod.save("home/final.pt")
    assert pod.poll(steps, has_succeeded=has_succeeded) == "home/final.pt"
    path.unlink()
    assert pod.poll() == "home/final.pt"


def test_framework_save_beside_the_checkpoint_directory_is_named(pod: Pod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(DIRECTORY_ENV, f"{pod.base}/out")
    pod.save("home/state", names_directory=True)
    assert pod.poll() == "home/state"


@pytest.mark.parametrize(("name", "is_named"), [("home/model.safetensors", True), ("home/tokenizer.json", False)])
def test_export_is_named_if_it_has_weights(pod: Pod, name: str, is_named: bool) -> None:
    with pod.events.writing(pod.base / "home"):
        pod.write(name)
    assert pod.poll(has_succeeded=True) == (name if is_named else "")


def test_caches_volumes_and_parts_of_automatic_saves_are_not_named(pod: Pod) -> None:
    pod.save("home/features.pt", {"features": torch.zeros(100, 4)})
    pod.save("volume/last.pt")
    with pod.events.nesting.hiding_saves(), pod.events.writing(pod.base / "automatic"):
        pod.save("automatic/model.safetensors")
    assert not pod.poll(has_succeeded=True)


@pytest.mark.parametrize(
    ("saved", "source", "target", "named"),
    [
        ("home/last.tmp", "home/last.tmp", "work/last.pt", ""),
        ("home/last.tmp", "home/last.tmp", "home/last.pt", "home/last.pt"),
        ("home/tmp/model.pt", "home/tmp", "home/step-1", "home/step-1/model.pt"),
        ("tmp/model.pt", "tmp", "volume", ""),
    ],
)
def test_renamed_save_is_judged_by_its_new_place(pod: Pod, saved: str, source: str, target: str, named: str) -> None:
    pod.write("work/log")
    pod.save(saved)
    (pod.base / source).rename(pod.base / target)
    assert pod.poll() == named


def test_temporary_name_may_be_used_again(pod: Pod) -> None:
    for _ in range(3):
        pod.save("home/last.tmp").unlink()
        assert not pod.poll() and not pod.poll()


def test_save_is_not_named_while_it_is_being_moved_or_if_a_crash_has_cut_off_the_move(pod: Pod) -> None:
    path = pod.save("home/last.tmp")
    with path.open() as file, subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[file.fileno()]):
        assert not pod.poll()
    path.unlink()
    assert not pod.poll()
    pod.save("home/last.tmp")
    assert not pod.poll(0, has_succeeded=False)


@pytest.mark.parametrize("watches_volumes", [False, True])
def test_saves_on_a_volume_are_reported_only_if_a_restart_needs_their_path(pod: Pod, watches_volumes: bool) -> None:
    pod.events.record.briefing = replace(pod.events.record.briefing, watches_volumes=watches_volumes)
    for step in (1, 2):
        pod.events.stages.job_step = step
        path = pod.save(f"volume/run/step-{step}/last.pt")
        assert (pod.read().save and pod.read().save.model_files) == ((str(path),) if watches_volumes else None)
    assert pod.read().directories == ((f"{pod.base}/volume/run",) if watches_volumes else ())
