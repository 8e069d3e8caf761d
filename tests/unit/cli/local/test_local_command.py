"""What a local run says about its command's saves, and how long a signal waits for one."""

import re
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace as replace_fields

from ciuic.protocol.records import Finding, StopSave
from ciuic_agent.command_state import CommandState
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import CheckpointUse, ScriptCheckpoint
from ciuic_cli.local.manifest import build_local_job
from ciuic_cli.local.messages import describe_failure, describe_saved_work, describe_start, name_options
from ciuic_cli.local.signals import STEP_SECONDS, _read_position, is_save_pending
from ciuic_operator.model.plan import find_general_remedy
from ciuic_operator.model.status import update_status
from ciuic_operator.model.world import Job
from ciuic_operator.planner.recovery.failure_policy import restart_or_fail
from ciuic_operator.watchdog.faults import Fault, find_faults
from deepseekjob import ClientError, Task
from tests.support import builders
from tests.unit.operator.planner.local_worlds import DECLARED, SAVED, build_world

NAMED = "deepseekjob run --name tiny"


def build_job(**checkpoint: Any) -> Job:
    status = builders.status(has_trained=True, step=12)
    return builders.job(status, nodes=1, training=None, command=["python", "train.py"], checkpoint=checkpoint)


@pytest.mark.parametrize(
    ("adapter", "saved_step", "expected"),
    [
        ("transformers", 12, f"Step 12 is saved. To continue:  {NAMED} -- python '训练 1.py'"),
        ("transformers", 10, "Step 10 is saved, and the steps after it are not saved. To continue:"),
        ("transformers", None, "No save was seen, so the next start begins again."),
        ("", 12, f"Step 12 is saved. If the program has an OPTION to resume, continue with:  {NAMED} --resume-args="),
        ("", None, "No save was seen. If the program has an OPTION"),
    ],
)
def test_last_line_names_the_saved_step(adapter: str, saved_step: int | None, expected: str) -> None:
    newest = ScriptCheckpoint(path="/out/last", step=saved_step) if saved_step else None
    use = CheckpointUse(running_seconds=1, adapter=adapter, newest=newest)
    body = {"isNamed": False, "metadata": {"name": "tiny"}, "arguments": ["--", "python", "训练 1.py"]}
    assert describe_saved_work(build_job(), use, body).startswith(expected)


def test_last_line_has_the_remedy_if_a_framework_cannot_be_resumed() -> None:
    finding = Finding("Average changes weights of its own.", "Save them in on_save.", affects_resume=True)
    newest = ScriptCheckpoint(path="/out/last", step=12)
    use = CheckpointUse(running_seconds=1, stage=1, newest=newest, findings=(finding,))
    line = describe_saved_work(build_job(), use, {})
    assert line == "Step 12 is saved. The next start begins again. Save them in on_save."


@pytest.mark.parametrize(
    ("spec", "code", "expected"),
    [
        (DECLARED, -9, "Killed (SIGKILL) at step 12. Restarting from step 10 (1 of 6)."),
        (DECLARED, 137, "Exited with code 137 (SIGKILL) at step 12. Restarting from step 10 (1 of 6)."),
        ({}, 3, "Exited with code 3 at step 12. Not restarted, because nothing would make it continue its training."),
    ],
)
def test_failure_is_one_line(spec: dict[str, Any], code: int, expected: str) -> None:
    world = build_world(spec, SAVED)
    (uid,) = world.agents
    report = world.agents[uid].report
    report = replace_fields(report, ranks=(replace_fields(report.ranks[0], exit_code=code),))
    world = replace(world, agents={uid: replace(world.agents[uid], report=report)})
    status = update_status(world.job.status, last_checkpoint=builders.committed(10), highest_step=12)
    world = world.with_status(status)
    assert describe_failure(world, restart_or_fail(world, status, find_faults(world)[0]).status) == expected


def test_hang_is_shown_with_its_cause() -> None:
    world = build_world(DECLARED, SAVED)
    status = update_status(world.job.status, last_checkpoint=builders.committed(10), highest_step=12)
    world = world.with_status(status)
    fault = Fault(reason=Reason.HANG, slot=None, cause="All ranks wait in collective 47 (all_reduce).")
    text = describe_failure(world, restart_or_fail(world, status, fault).status)
    assert text.startswith(f"{fault.cause} Restarting from step 10 (1 of 6).\nTo see where it was waiting:")


CLUSTER_WORDS = re.compile(r"(?i)\b(pods?|volumes?|nodes?|namespace|NetworkPolicy|the ranks)\b|\b[a-z]\w+\.[a-z]\w+")
ONLY_IN_CLUSTERS = [
    "SchedulerUnavailable",
    "Unschedulable",
    "PodsReleased",
    "ImageUnavailable",
    "PodConfigError",
    "PreflightFailed",
    "WaitingForStore",
    "PodEvicted",
    "NodeLost",
    "PodLost",
    "StartupDeadlineExceeded",
    "NetworkPartition",
    "NamespaceThrottled",
    "NodeFlagged",
    "SpareNotReady",
    "ReplacementNotReady",
    "TransportDegraded",
    "PodStuck",
    "ResultsNotPublished",
    "RunNotContinued",
    "TrainerWarning",
]
"""One machine never has these reasons, has them only with a job file, or replaces their remedy."""


@pytest.mark.parametrize("reason", [reason for reason in Reason if reason not in ONLY_IN_CLUSTERS])
def test_general_remedy_fits_one_machine(reason: Reason) -> None:
    remedy = find_general_remedy(build_world({}, SAVED), reason) or ""
    assert not CLUSTER_WORDS.search(name_options(remedy)), remedy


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
