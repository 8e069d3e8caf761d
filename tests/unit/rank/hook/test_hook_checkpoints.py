"""Tests how the hook matches a script's stages to those of the restored checkpoint, and which saves it reports."""

import json
import os
import tempfile
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given, settings

from ciuic.hook import errors
from ciuic.hook.checkpoints import CheckpointEvents
from ciuic.hook.resume import batch_digest, training_stages
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, write_instruction
from ciuic.ipc.checkpoint_directory import Briefing, Scope, TrainingStage
from ciuic.protocol.records import AutomaticResume, Finding
from ciuic_agent.saves.restore.observer import ResumeObserver, find_load_failure
from ciuic_api.wire.messages import LoadFailure
from tests.support.error_messages import MESSAGES


class Script:
    """Runs stages in successive attempts. An attempt is briefed on the last save of each stage."""

    def __init__(self, base: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.base = base
        self._monkeypatch = monkeypatch
        self._attempt = 0
        self.automatic_resume = AutomaticResume.ENABLED
        self._saved: dict[str, TrainingStage] = {}
        self._directory = base
        self._marks = tuple[str, ...]()
        self.restart()

    def restart(self, *, is_edited: bool = False, keeps_marks: bool = True, project: str = "") -> None:
        self._marks = (*self._marks, *self.read()["marks"]) if keeps_marks else ()
        self._attempt += 1
        self._directory = self.base / f"attempt-{self._attempt}"
        self._directory.mkdir()
        self._monkeypatch.setenv(ATTEMPT_DIR, str(self._directory))
        write_instruction(
            self._directory,
            Briefing(
                "uid",
                tuple(self._saved.values()),
                marks=self._marks,
                automatic_resume=self.automatic_resume,
                program_checksum=is_edited * self._attempt,
                project=project,
            ),
        )
        write_instruction(self._directory, processes.Reply(10**6), os.getpid())
        self.start_process()

    def start_process(self) -> None:
        self.events = CheckpointEvents()

    def read(self) -> Any:
        return json.loads(json.dumps(asdict(processes.read_record(self._directory, os.getpid()).checkpoints)))

    def find_load_failure(self) -> LoadFailure | None:
        return find_load_failure([processes.read_record(self._directory, os.getpid()).checkpoints])

    def fail_load(self, error: BaseException, **options: Any) -> LoadFailure | None:
        self.train("out", finishes=False)
        self.restart()
        assert self.events.begin_stage("Trainer", self.base / "out", [0], **options)
        with pytest.raises(type(error)), self.events.loading():
            raise error
        return self.find_load_failure()

    def train(
        self, directory: str, setting: int = 0, *, finishes: bool = True, **options: Any
    ) -> tuple[str | None, int]:
        """Train to step 10 and save there.

        Return the directory of the checkpoint that was resumed, and the job's step.
        """
        checkpoint = self.events.begin_stage("Trainer", self.base / directory, [setting], **options)
        stage = self.events.record.observations.stages[-1]
        step = self.events.stages.to_job_step(10)
        self.events.report_first_step(step if checkpoint else stage.offset)
        self.events.stages.note_step(step)
        self._saved[stage.identity] = replace(stage, checkpoint=f"{stage.directory}/10", step=step)
        if finishes:
            self.events.end_stage()
        return checkpoint and str(Path(checkpoint).parent.relative_to(self.base)), step


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Script:
    return Script(tmp_path, monkeypatch)


def test_no_rank_resumes_if_the_ranks_have_different_directories(script: Script) -> None:
    script.train("rank-0", finishes=False)
    script.start_process()
    script.train("rank-1", finishes=False)
    script.restart()
    assert script.train("rank-0")[0] is None and list_causes(script) == [training_stages.RANKS_DIFFER[0]]


def test_each_stage_resumes_when_a_finished_one_runs_again(script: Script) -> None:
    assert script.train("sft") == (None, 10)
    script.start_process()
    assert script.train("dpo", finishes=False) == (None, 20)
    script.restart()
    assert script.train("sft") == ("sft", 10)
    script.start_process()
    assert script.train("dpo") == ("dpo", 20)


def test_stage_resumes_when_the_finished_one_is_skipped(script: Script) -> None:
    script.train("out", 1)
    script.train("out", 2, finishes=False)
    script.restart()
    assert script.train("out", 2) == ("out", 20)


@pytest.mark.parametrize(
    ("directory", "setting", "difference"), [("exp2", 0, "exp2, but"), ("exp1", 1, "other settings")]
)
def test_other_training_is_reported_at_every_restart(
    script: Script, directory: str, setting: int, difference: str
) -> None:
    script.train("exp1", finishes=False)
    script.restart()
    script.train(directory, setting, finishes=False)
    assert difference in script.read()["other_training"] and "exp1" in script.read()["other_training"]
    script.restart()
    script.train("exp3", finishes=False)
    assert "exp3" in script.read()["other_training"], "the abandoned stage need not recur"


@pytest.mark.parametrize(
    "stages",
    [
        ["smoke-2", "main"],  # The smoke test has a new temporary directory.
        ["smoke-1", "main", "later"],
        ["main", "later"],
    ],
)
def test_stages_around_the_unfinished_one_are_no_other_training(script: Script, stages: list[str]) -> None:
    script.train("smoke-1")
    script.train("main", finishes=False)
    script.restart()
    for directory in stages:
        script.train(directory, finishes=directory != "main")  # The script tolerates a failure of this one.
    assert not script.read()["other_training"]


def test_stage_keeps_its_identity_in_a_moved_project(script: Script) -> None:
    script.restart(project=str(script.base / "old"))
    script.train("old/out", finishes=False)
    script.restart(project=str(script.base / "new"))
    checkpoint, step = script.train("new/out")
    assert checkpoint is not None and step == 10


def test_new_stage_does_not_resume_a_skipped_one(script: Script) -> None:
    script.train("out", 1)
    script.restart()
    assert script.train("out", 2, requested=script.base / "out/10") == (None, 20)


@pytest.mark.parametrize(("is_edited", "expected"), [(True, ("out", 10)), (False, (None, 20))])
def test_stage_resumes_with_another_setting_only_if_the_user_has_changed_the_job(
    script: Script, is_edited: bool, expected: tuple[str | None, int]
) -> None:
    script.train("out", 1, finishes=False)
    script.restart(is_edited=is_edited)
    assert script.train("out", 2) == expected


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
    resumed = script.train("second", finishes=False, requested=script.base / "first/10", can_change_directory=True)
    assert resumed == ("first", 10) and script.events.stage_directory == str(script.base / "second")


@pytest.mark.parametrize("is_resumed", [True, False])
@pytest.mark.parametrize("name", ["version_{}", "runs/2026-12-25_09-30-0{}/checkpoints"])
def test_only_a_resumed_stage_returns_to_its_earlier_directory(script: Script, name: str, is_resumed: bool) -> None:
    options = {"has_generated_directory": name.startswith("version"), "can_change_directory": True}
    for start in range(3):
        script.train(name.format(start), 0, finishes=False, has_whole_state=lambda _: is_resumed, **options)
        assert script.events.stage_directory == str(script.base / name.format(0 if is_resumed else start))
        script.restart()


def train_member(script: Script, base: str, version: int, **options: Any) -> str | None:
    options = {"has_generated_directory": True, "base_directory": script.base / base} | options
    return script.train(f"{base}/version_{version}", **options)[0]


@pytest.mark.parametrize("project", ["old", "new"])
def test_generated_directories_are_told_apart_by_their_base(script: Script, project: str) -> None:
    script.restart(project=str(script.base / "old"))
    train_member(script, "old/0", 0)
    train_member(script, "old/1", 0, finishes=False)
    assert script.read()["is_resumable"]
    script.restart(project=str(script.base / project))
    assert train_member(script, f"{project}/1", 1) == "old/1/version_0"


def test_edit_gives_no_checkpoint_to_a_stage_with_another_base(script: Script) -> None:
    train_member(script, "0", 0, finishes=False)
    script.restart(is_edited=True)
    assert train_member(script, "1", 0) is None


def test_stage_that_was_stored_without_its_base_resumes(script: Script) -> None:
    train_member(script, "out", 0, finishes=False, base_directory=None)
    script.restart()
    assert train_member(script, "out", 1) == "out/version_0"


@pytest.mark.parametrize(
    ("marks", "identity", "is_skipped"),
    [(("finished/1-0",), "2-0", True), ((), "2-0", False), (("finished/1-0",), "1-0-7", False)],
)
def test_new_stage_after_a_finished_one_is_no_repetition(
    marks: tuple[str, ...], identity: str, is_skipped: bool
) -> None:
    saved = TrainingStage("1-0", "Trainer", checkpoint="out/10")
    plan = Mock(parts={}, files={}, stages=(saved,), marks=marks, is_reported=True)
    plan.name = saved.checkpoint
    seen = Mock(observations=[], list_stepped=list, list_stages=lambda: [TrainingStage(identity, "Trainer")])
    evidence = ResumeObserver(plan, 0).describe(seen, has_saved=True)
    assert (evidence.is_stage_skipped, evidence.is_other_stage) == (is_skipped, not is_skipped)


def test_outputs_in_the_newly_named_directory_are_still_protected(script: Script) -> None:
    script.train("1798191000", finishes=False)
    script.restart()
    script.train("1798191999", can_change_directory=True)
    script.events.report_written(script.base / "1798191999/model.pt")
    assert script.read()["written"] == [str(script.base / "1798191999/model.pt")]


def list_causes(script: Script) -> list[str]:
    return [finding["cause"] for finding in script.read()["findings"] if finding["affects_resume"]]


def test_stage_is_not_resumed_from_a_path_at_which_another_has_since_saved(script: Script) -> None:
    script.train("out", 1)
    script.train("out", 2, finishes=False)
    script.restart()
    script.train("out", 1, finishes=False)
    with script.events.saving(script.base / "out/10", Scope.JOB, step=10):
        pass
    script.events.end_stage()
    script.start_process()
    assert script.train("out", 2)[0] is None and list_causes(script) == [training_stages.IS_REPLACED[0]]


@pytest.mark.parametrize("has_saved", [False, True])
def test_stages_that_look_the_same_are_not_resumed(script: Script, has_saved: bool) -> None:
    script.train("out")
    if has_saved:
        script.train("out", finishes=False)
    else:
        script.events.begin_stage("Trainer", script.base / "out", [0])
    script.restart(keeps_marks=not has_saved)
    assert script.train("out")[0] is None and list_causes(script) == [training_stages.HAS_TWIN[0]]
    assert script.train("out")[0] is None


def test_other_setting_in_a_shared_directory_is_another_stage(script: Script) -> None:
    script.train("out", 1)
    script.train("out", 2, finishes=False)
    script.restart()
    assert script.train("out", 3)[0] is None


@pytest.mark.parametrize("is_declared", [True, False], ids=["adapter", "call stack"])
def test_neither_a_trial_nor_the_training_after_it_is_resumed(script: Script, is_declared: bool) -> None:
    optimize = eval("lambda objective: objective()", {"__name__": "main" if is_declared else "optuna.study"})
    for _ in range(2):
        assert not list_causes(script)
        assert optimize(lambda: script.train("trial", is_trial=is_declared))[0] is None
        assert script.train("best", finishes=False)[0] is None
        causes = list_causes(script)
        script.restart()
    assert causes == [training_stages.IN_SEARCH[0]]


def test_checkpoint_of_a_trial_is_not_given_to_another_stage(script: Script) -> None:
    script.train("out", finishes=False, is_trial=True)
    script.restart()
    assert script.train("out")[0] is None


@pytest.mark.parametrize("obstacle", [training_stages.IS_OFF, training_stages.LACKS_STATE, training_stages.IS_DELETED])
def test_setting_or_missing_state_prevents_the_resume(script: Script, obstacle: tuple[str, str]) -> None:
    script.train("out", finishes=False)
    if obstacle is not training_stages.IS_DELETED:
        (script.base / "out/10").mkdir(parents=True)
    is_off = obstacle is training_stages.IS_OFF
    if is_off:
        script.automatic_resume = AutomaticResume.DISABLED
    script.restart()
    assert script.train("out", has_whole_state=lambda _: is_off)[0] is None
    assert list_causes(script) == [obstacle[0]]


@pytest.mark.parametrize(
    ("mode", "expected"), [(AutomaticResume.ENABLED, (20, True)), (AutomaticResume.EXACT_ONLY, (10, False))]
)
def test_save_with_a_defect_warns_at_once(script: Script, mode: AutomaticResume, expected: tuple[int, bool]) -> None:
    script.automatic_resume = mode
    script.restart()
    script.train("out", finishes=False)
    for step, defect in ((10, None), (20, ("It lacks the position.", "Save it."))):
        assert not script.read()["findings"]
        script.events.begin_save(script.base / f"out/{step}")
        script.events.finish_save(script.base / f"out/{step}", Scope.RANK, step=step, defect=defect)
    record = script.read()
    assert (record["save"]["step"], record["save"]["defect"] is not None) == expected
    assert [finding["remedy"] for finding in record["findings"]] == ["Save it."] and not record["open_saves"]


@pytest.mark.parametrize(("mode", "resumed"), [(AutomaticResume.ENABLED, "out"), (AutomaticResume.EXACT_ONLY, None)])
def test_stored_defect_prevents_only_an_exact_resume(
    script: Script, mode: AutomaticResume, resumed: str | None
) -> None:
    script.train("out", finishes=False)
    script._saved = {key: replace(stage, defect=Finding("It is lost.")) for key, stage in script._saved.items()}
    script.automatic_resume = mode
    script.restart()
    assert script.train("out")[0] == resumed and bool(list_causes(script)) == (resumed is None)


def test_only_the_batches_after_a_resume_and_after_a_save_are_read(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_digest, "compute_checksum", int)
    for expected in ([(12, 13)], [(10, 11), (12, 13)]):
        script.train("out", finishes=False)
        for step in range(11, 16):
            script.events.consume_batch(step)
            script.events.stages.note_step(step)
            if step == 12:
                with script.events.saving(script.base / "out/12", Scope.RANK, step=step):
                    pass
        assert [(batch["step"], batch["checksum"]) for batch in script.read()["batches"]] == expected
        script.restart()


def chain(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause
    return error


class RayError(Exception):
    pass


class RayTaskError(RayError):
    def __init__(self, cause: Exception) -> None:
        self.cause = cause


def test_error_of_a_nested_ray_task_is_described_by_its_cause() -> None:
    error = RayTaskError(RayTaskError(ValueError("no reward")))
    assert errors.format_error(error) == "ValueError: no reward"


@pytest.mark.parametrize(
    ("create_error", "is_of_checkpoint"),
    [
        (AttributeError, True),
        (RuntimeError, True),
        (lambda text: RayTaskError(KeyError(text)), True),
        (lambda text: RayTaskError(OSError(text)), False),
        (lambda text: chain(ValueError(text), OSError(text)), False),
        (type("ClientError", (Exception,), {"__module__": "botocore.exceptions"}), False),
        (type("OutOfMemoryError", (RuntimeError,), {"__module__": "torch"}), False),
        (RayError, False),
        (FileNotFoundError, False),
        (MemoryError, False),
        (SystemExit, False),
    ],
)
@given(message=MESSAGES)
@settings(max_examples=10, deadline=None)
def test_type_decides_about_a_load_failure_in_any_wording(
    create_error: Any, is_of_checkpoint: bool, message: str
) -> None:
    with tempfile.TemporaryDirectory() as base, pytest.MonkeyPatch.context() as monkeypatch:
        failure = Script(Path(base), monkeypatch).fail_load(create_error(message))
    assert (failure is not None and failure.is_injected) == is_of_checkpoint


@pytest.mark.parametrize(
    ("path", "is_mounted", "counts"),
    [("out/10/model", True, True), ("out/10/model", False, False), ("data", True, False)],
)
def test_missing_file_counts_only_inside_the_injected_checkpoint(
    script: Script, path: str, is_mounted: bool, counts: bool
) -> None:
    if is_mounted:
        (script.base / "out/10").mkdir(parents=True)
    assert (script.fail_load(FileNotFoundError(2, "missing", str(script.base / path))) is not None) == counts


def test_script_may_catch_the_error_of_a_resume_that_it_has_requested(script: Script) -> None:
    assert script.fail_load(KeyError("weights"), requested=True) is None


@pytest.mark.parametrize("place", ["loader", "other function", "after a step", "own load"])
def test_error_must_come_from_the_injected_load(script: Script, place: str) -> None:
    def load() -> None:
        raise KeyError("weights")

    script.train("out", finishes=False)
    if place == "own load":
        script.automatic_resume = AutomaticResume.DISABLED
    script.restart()
    script.events.begin_stage("Trainer", script.base / "out", [0])
    script.events.report_first_step(10)
    script.events.stages.note_step(11 if place == "after a step" else 10)
    with pytest.raises(KeyError), script.events.loading("restore" if place == "other function" else "load"):
        load()
    assert bool(script.read()["load_error"]) == (place == "loader")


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
