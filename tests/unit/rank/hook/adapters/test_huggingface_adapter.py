"""Tests what the Hugging Face adapter reports about a save. test_hook_saves.py runs the real Trainer."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock, create_autospec

import pytest

from ciuic.hook.adapters import huggingface
from ciuic.hook.checkpoints import CheckpointEvents
from ciuic.ipc.checkpoint_directory import Scope

PATH = Path("out/checkpoint-4")


@pytest.fixture
def events(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    recorder: MagicMock = create_autospec(CheckpointEvents())
    recorder.nesting.hiding_saves.return_value.__exit__.return_value = False
    monkeypatch.setattr(huggingface, "checkpoints", recorder)
    monkeypatch.setattr(huggingface, "heartbeats", MagicMock())
    return recorder


def make_trainer(*, best: str | None = None, should_save: bool = True) -> SimpleNamespace:
    """Return a Trainer at step 4 of 10, in its first epoch."""
    return SimpleNamespace(
        args=SimpleNamespace(output_dir="out", gradient_accumulation_steps=1, ignore_data_skip=False),
        state=SimpleNamespace(global_step=4, max_steps=10, epoch=0.4, best_model_checkpoint=best),
        control=SimpleNamespace(should_save=should_save, should_training_stop=False, should_epoch_stop=False),
        callback_handler=SimpleNamespace(callbacks=[], train_dataloader=None),
    )


@pytest.mark.parametrize(
    ("best", "kept"), [(None, []), ("out/checkpoint-4", []), ("out/checkpoint-2", ["out/checkpoint-2"])]
)
def test_save_finishes_after_its_callbacks_and_keeps_the_best_one(
    events: MagicMock, best: str | None, kept: list[str]
) -> None:
    session = huggingface._Session()
    session._save_checkpoint(lambda _: events.begin_save.assert_called_once_with(PATH), make_trainer(best=best))
    session.call_event(lambda *_: events.finish_save.assert_not_called(), None, "on_save")
    events.finish_save.assert_called_once_with(PATH, Scope.RANK, step=4, kept=kept, defect=None, later_saves=None)


@pytest.mark.parametrize(
    ("strategy", "limit", "expected"), [("steps", None, 9), ("steps", 3, 3), ("epoch", None, 2), ("best", None, None)]
)
def test_later_saves_follow_the_schedule_and_the_limit(
    tmp_path: Path, strategy: str, limit: int | None, expected: int | None
) -> None:
    (newest := tmp_path / "checkpoint-100").mkdir()
    state = SimpleNamespace(save_steps=100, global_step=100, max_steps=950, epoch=1.0, num_train_epochs=3)
    trainer = SimpleNamespace(state=state, args=SimpleNamespace(save_strategy=strategy, save_total_limit=limit))
    assert huggingface._count_later_saves(trainer, newest) == expected


def test_only_a_checkpoint_of_another_run_is_foreign(events: MagicMock, tmp_path: Path) -> None:
    events.restored.is_earlier_save.side_effect = lambda path: path.name == "checkpoint-2"
    session = huggingface._Session()
    trainer = make_trainer()
    trainer.args.output_dir = str(tmp_path)
    (tmp_path / "checkpoint-2").mkdir()
    session._save_checkpoint(lambda _: (tmp_path / "checkpoint-4").mkdir(), trainer)
    assert not session.has_foreign_checkpoint(str(tmp_path))
    (tmp_path / "checkpoint-113").mkdir()
    assert session.has_foreign_checkpoint(str(tmp_path))


def test_save_of_an_override_is_reported_once_and_needs_no_callback(events: MagicMock) -> None:
    session = huggingface._Session()
    trainer = make_trainer(should_save=False)
    session._save_checkpoint(lambda _: session._save_checkpoint(MagicMock(), trainer), trainer)
    assert (events.begin_save.call_count, events.finish_save.call_count) == (1, 1)


@pytest.mark.parametrize(("save_error", "callback_error"), [(OSError, None), (None, OSError)])
def test_failed_save_never_finishes(
    events: MagicMock, save_error: type[Exception] | None, callback_error: type[Exception] | None
) -> None:
    session = huggingface._Session()
    with pytest.raises(OSError):
        session._save_checkpoint(MagicMock(side_effect=save_error), make_trainer())
        session.call_event(MagicMock(side_effect=callback_error), None, "on_save")
    session.call_event(MagicMock(), None, "on_train_end")
    events.finish_save.assert_not_called()


@pytest.mark.parametrize(
    ("arguments", "state", "cause"),
    [
        ({}, {}, None),
        ({"ignore_data_skip": True}, {}, "ignore_data_skip"),
        ({"ignore_data_skip": True}, {"epoch": 1.0}, None),
        ({"ignore_data_skip": True}, {"max_steps": 4}, None),
        ({"steps_per_generation": 2}, {}, None),
        ({"steps_per_generation": 3}, {}, "generated samples"),
    ],
)
def test_inexact_resume_is_predicted(arguments: dict[str, object], state: dict[str, object], cause: str | None) -> None:
    trainer = make_trainer()
    vars(trainer.args).update(arguments)
    vars(trainer.state).update(state)
    defect = huggingface._Loop(trainer, None, huggingface._Session()).find_defect()
    if cause is None:
        assert defect is None
    else:
        assert defect is not None and cause in defect[0]
