"""Tests how the hook matches a script's stages to those of the restored checkpoint, and which saves it reports."""

import json
import os
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest

from ciuic.hook.checkpoints import CheckpointEvents
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, write_instruction
from ciuic.ipc.checkpoint_directory import Briefing, Scope, TrainingStage


class Script:
    """Runs stages in successive attempts. An attempt is briefed on the last save of each stage."""

    def __init__(self, base: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.base, self._monkeypatch = base, monkeypatch
        self._attempt = 0
        self._saved: dict[str, TrainingStage] = {}
        self.restart()

    def restart(self) -> None:
        self._attempt += 1
        self._directory = self.base / f"attempt-{self._attempt}"
        self._directory.mkdir()
        self._monkeypatch.setenv(ATTEMPT_DIR, str(self._directory))
        write_instruction(self._directory, Briefing("uid", tuple(self._saved.values())))
        write_instruction(self._directory, processes.Reply(10**6), os.getpid())
        self.start_process()

    def start_process(self) -> None:
        self.events = CheckpointEvents()

    def read(self) -> Any:
        return json.loads(json.dumps(asdict(processes.read_record(self._directory, os.getpid()).checkpoints)))

    def train(
        self, directory: str, setting: int = 0, *, finishes: bool = True, **options: Any
    ) -> tuple[str | None, int]:
        """Train to step 10 and save there. Return the directory of the checkpoint that was resumed, and the job's step."""
        checkpoint = self.events.begin_stage("Trainer", self.base / directory, [setting], **options)
        stage, step = TrainingStage(**self.read()["stages"][-1]), self.events.to_job_step(10)
        self.events.note_step(step)
        self._saved[stage.identity] = replace(stage, checkpoint=f"{stage.directory}/10", step=step)
        if finishes:
            self.events.end_stage()
        return checkpoint and str(Path(checkpoint).parent.relative_to(self.base)), step


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Script:
    return Script(tmp_path, monkeypatch)


@pytest.mark.parametrize("second", ["sft", "dpo"])
def test_each_stage_resumes_when_a_finished_one_runs_again(script: Script, second: str) -> None:
    assert script.train("sft") == (None, 10)
    script.start_process()
    assert script.train(second, finishes=False) == (None, 20)
    script.restart()
    assert script.train("sft") == ("sft", 10)
    script.start_process()
    assert script.train(second) == (second, 20)


def test_stage_resumes_when_the_finished_one_is_skipped(script: Script) -> None:
    script.train("out", 1)
    script.train("out", 2, finishes=False)
    script.restart()
    assert script.train("out", 2) == ("out", 20)


def test_new_stage_does_not_resume_a_skipped_one(script: Script) -> None:
    script.train("out", 1)
    script.restart()
    assert script.train("out", 2, requested=script.base / "out/10") == (None, 20)


def test_unfinished_stage_resumes_with_a_changed_setting(script: Script) -> None:
    script.train("out", 1, finishes=False)
    script.restart()
    assert script.train("out", 2) == ("out", 10)


@pytest.mark.parametrize(
    ("before", "after", "resumes"),
    [
        ("stage1", "stage2", False),
        ("20261225-0930/1", "20261225-0945/2", False),
        ("run-2026-12-25_09-30-00", "run-2026-12-26_10-00-07", True),
        ("out/v0-20261225-093000", "out/v1-20261225-094500", True),
        ("1798191000", "1798191999", True),
    ],
)
def test_directory_may_differ_only_in_a_timestamp(script: Script, before: str, after: str, resumes: bool) -> None:
    script.train(before, finishes=False)
    script.restart()
    assert script.train(after) == ((before, 10) if resumes else (None, 20))


def test_stage_in_another_directory_resumes_if_it_asks_for_the_checkpoint(script: Script) -> None:
    script.train("first", finishes=False)
    script.restart()
    assert script.train("second", requested=script.base / "first/10") == ("first", 10)


def test_generated_directory_is_replaced_by_the_earlier_one(script: Script) -> None:
    script.train("version_0", finishes=False, has_generated_directory=True)
    script.restart()
    assert script.train("version_1", finishes=False, has_generated_directory=True) == ("version_0", 10)
    assert script.events.stage_directory == str(script.base / "version_0")


def test_other_files_of_a_trainer_are_not_its_checkpoint(script: Script) -> None:
    script.train("out", finishes=False)
    for names_directory in (False, True):
        with script.events.saving(script.base / "out/samples", Scope.FILES, names_directory=names_directory):
            pass
    assert (script.read()["save"], script.read()["open_saves"]) == (None, [])


def test_failed_save_stays_open_until_a_later_one_finishes(script: Script) -> None:
    with pytest.raises(OSError), script.events.saving(script.base / "out/1", Scope.FILES):
        raise OSError
    assert (script.read()["save"], script.read()["open_saves"]) == (None, [str(script.base / "out/1")])
    with script.events.saving(script.base / "out/2", Scope.FILES):
        pass
    assert (script.read()["save"]["path"], script.read()["open_saves"]) == (str(script.base / "out/2"), [])


@pytest.mark.parametrize("path", ["out/step-5", "out/step-5/model", "out/epoch_1/global_step5", "out/5/tag"])
def test_save_names_the_directory_that_also_receives_the_next_one(script: Script, path: str) -> None:
    script.events.begin_save(script.base / path)
    assert script.read()["directories"] == [str(script.base / "out")]
