"""What a local run says about its command's saves, and how long a signal waits for one."""

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc.save_requests import StopSave
from ciuic_agent.command_state import CommandState
from ciuic_api.wire.messages import CheckpointUse, ScriptCheckpoint
from ciuic_cli.local.command import describe_saved_work, describe_start
from ciuic_cli.local.manifest import build_local_job
from ciuic_cli.local.signals import STEP_SECONDS, _read_position, is_save_pending
from ciuic_operator.model.world import Job
from deepseekjob import ClientError, Task
from tests.support import builders


def build_job(**checkpoint: Any) -> Job:
    status = builders.status(has_trained=True, step=12)
    return builders.job(status, nodes=1, training=None, command=["python", "train.py"], checkpoint=checkpoint)


@pytest.mark.parametrize(
    ("adapter", "saved_step", "expected"),
    [
        ("transformers", 12, "Step 12 is saved. To continue, repeat it."),
        ("transformers", 10, "Step 10 is saved, and the steps after it are not saved. To continue, repeat it."),
        ("transformers", None, "Its steps are not saved"),
        ("", 12, "Step 12 is saved. To continue, repeat it, and pass its option to resume in --resume-args."),
        ("", None, "No save was seen, but the command may have its own."),
    ],
)
def test_last_line_names_the_saved_step(adapter: str, saved_step: int | None, expected: str) -> None:
    newest = ScriptCheckpoint(path="/out/last", step=saved_step) if saved_step else None
    use = CheckpointUse(running_seconds=1, adapter=adapter, newest=newest)
    assert describe_saved_work(build_job(), use, "repeat it").startswith(expected)


def test_position_can_be_read_after_the_agent_has_exited(tmp_path: Path) -> None:
    assert _read_position(CommandState(attempt_dir=str(tmp_path / "deleted")))[1] == 0


@pytest.mark.parametrize(
    ("command", "script", "is_refused"),
    [
        ("bash -e run", "python train.py", True),
        ("./run", "#!/usr/bin/env bash\npython train.py", True),
        ("bash run small", "python train.py $1", True),
        ("bash run small", "python train.py $1 $2", False),
        ("bash run", 'python train.py "$@"', False),
        ("./run", "#!/usr/bin/env python\nimport train", False),
    ],
)
def test_script_must_take_its_resume_arguments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, script: str, is_refused: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run").write_text(script)
    with pytest.raises(ClientError, match="would not reach") if is_refused else nullcontext():
        build_local_job(Task(command=command.split(), resume_args=["--resume"]), tmp_path)


def test_run_claims_to_continue_only_if_something_resumes_it() -> None:
    assert "starts over" in describe_start(build_job(), is_continued=True)
    assert describe_start(build_job(resumeArgs=["--resume"]), is_continued=True).startswith("Continuing")


@pytest.mark.parametrize(
    ("states", "waited_seconds", "is_pending"),
    [
        ([StopSave.POSSIBLE], 1, True),
        ([StopSave.POSSIBLE], STEP_SECONDS, False),
        ([StopSave.SAVED, StopSave.SAVING], STEP_SECONDS, True),
        ([StopSave.SAVING], 600, False),
        ([StopSave.SAVED, StopSave.SAVED], 1, False),
        ([], 1, False),
    ],
)
def test_signal_waits_for_a_save_within_a_deadline(
    states: list[StopSave], waited_seconds: float, is_pending: bool
) -> None:
    assert is_save_pending(states, waited_seconds, limit_seconds=600) is is_pending
