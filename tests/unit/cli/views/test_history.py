"""The output of `kubectl deepseek status --history`, rendered without color."""

import copy
from typing import Any

import pytest

from ciuic_api.status.job import RECENT_FAILURES
from ciuic_cli.common.console import create_console
from ciuic_cli.views.history import format_ettr, format_totals, render_history
from ciuic_cli.views.progress import ProgressReporter
from deepseekjob.cluster.job_summary import summarize_job
from tests.unit.cli.recordings import NAMES, load_recording, load_summary, update_status
from tests.unit.cli.rendering import render

STAGES = {"detect": 500, "decide": 0, "kill": 1040, "pods": 0, "restore": 250, "start": 4000, "firstStep": 2000}
RECOVERED = {
    "at": "2026-11-30T23:34:43Z",
    "failedAt": "2026-11-30T23:34:42.500Z",
    "reason": "RankKilled",
    "countsTowardLimit": True,
    "step": 56,
    "slot": 1,
    "rank": 1,
    "node": "node1",
    "attempt": 1,
    "restored": {"step": 55, "attempt": 1},
    "tier": "Memory",
    "lostSteps": 1,
    "stages": STAGES,
    "recoveredSeconds": 7,
    "cause": "Rank 1 was killed by SIGKILL.",
}
IN_PROGRESS = {
    "at": "2026-11-30T23:35:00Z",
    "reason": "NodeLost",
    "countsTowardLimit": False,
    "step": 90,
    "slot": 0,
    "node": "node0",
    "attempt": 2,
    "stages": {"detect": 0, "decide": 0, "kill": 1200},
    "cause": "The pod was lost.",
}


def render_lines(width: int = 120, **status: Any) -> list[str]:
    job = copy.deepcopy(load_recording("complete")["job"])
    update_status(job, **({"attempt": 3, "state": "Restarting"} | status))
    screen = create_console(width=width, color_system=None)
    with screen.capture() as capture:
        screen.print(render_history(summarize_job(job, [])), crop=False)
    return [line.rstrip() for line in capture.get().splitlines()]


def test_history_shows_failures_stages_and_totals() -> None:
    restarts = {"total": 2, "software": 1, "disruption": 1}
    text = render_lines(
        failureHistory=[RECOVERED, IN_PROGRESS], restarts=restarts, lostSteps=1201, ettr="0.973", ettrLastHour="0.9"
    )
    assert text == [
        "tiny  2 failures",
        "",
        "#  CAUSE",
        "1  Rank 1 was killed by SIGKILL.",
        "2  The pod was lost.",
        "",
        "#  WHEN (UTC)           REASON      CLASS       SOURCE         RECOVERY               LOST",
        "1  2026-11-30 23:34:42  RankKilled  software    rank 1, node1  from step 55 (memory)     1",
        "2  2026-11-30 23:35:00  NodeLost    disruption  pod 0, node0   in progress               -",
        "",
        "Recovery time by stage (seconds)",
        "#  DETECT  DECIDE  KILL  PODS  RESTORE  START  FIRST STEP  ALL",
        "1     0.5     0.0   1.0   0.0      0.2    4.0         2.0  7.8",
        "2     0.0     0.0   1.2     -        -      -           -    -",
        "",
        "restarts 2 (1 counted, 1 not counted)  ·  1,201 steps lost  ·  ETTR 97.3 % (last hour 90.0 %)",
    ]


@pytest.mark.parametrize(
    ("entry", "status", "recovery"),
    [
        (RECOVERED | {"restored": None, "tier": "None"}, {}, "from step 0"),
        (RECOVERED | {"recoveredSeconds": None, "attempt": 2}, {}, "from step 55 (memory), in progress"),
        (RECOVERED | {"recoveredSeconds": None, "attempt": 1}, {}, "from step 55 (memory), interrupted"),
        (
            RECOVERED | {"recoveredSeconds": None, "attempt": 2},
            {"state": "Failed"},
            "from step 55 (memory), interrupted",
        ),
        (IN_PROGRESS | {"attempt": 3}, {"state": "Failed"}, "not restarted"),
        (RECOVERED | {"stages": None}, {}, "-"),
    ],
)
def test_recovery_column_describes_the_outcome(entry: dict[str, Any], status: dict[str, Any], recovery: str) -> None:
    row = next(line for line in render_lines(**{"failureHistory": [entry], **status}) if line.startswith("1  2026"))
    assert row.split("node")[1][1:].strip().startswith(recovery + "  ")


def test_custom_script_has_no_lost_steps() -> None:
    job = copy.deepcopy(load_recording("complete")["job"])
    job["spec"]["command"] = ["python", "own.py"]
    job["status"]["failureHistory"] = [
        {name: value for name, value in RECOVERED.items() if name not in ("restored", "tier")}
    ]
    screen = create_console(width=120, color_system=None)
    with screen.capture() as capture:
        screen.print(render_history(summarize_job(job, [])), crop=False)
    assert "script restarted" in capture.get() and "steps lost" not in capture.get()


def test_false_positive_restarts_are_marked() -> None:
    text = render_lines(
        failureHistory=[RECOVERED | {"falsePositive": True}], restarts={"total": 1, "software": 1, "falsePositive": 1}
    )
    assert "software, false positive" in text[6] and "1 false positive" in text[-1]


def test_truncated_history_is_indicated() -> None:
    assert render_lines(failureHistory=[RECOVERED], restarts={"total": 12})[0] == "tiny  the newest failure"
    last = [RECOVERED] * (RECENT_FAILURES - 1) + [IN_PROGRESS]
    assert render_lines(failureHistory=last, restarts={"total": 8})[0] == "tiny  the newest 8 failures", (
        "the last was not restarted"
    )


@pytest.mark.parametrize("name", NAMES)
def test_entries_without_stages_can_be_rendered(name: str) -> None:
    job = load_recording(name)["job"]
    screen = create_console(width=100, color_system=None)
    with screen.capture() as capture:
        screen.print(render_history(summarize_job(job, [])))
    text = capture.get()
    assert ("no failures" in text) == (not job["status"].get("failureHistory"))
    assert format_totals(summarize_job(job, [])) in " ".join(text.split("\n"))


def test_status_shows_ettr() -> None:
    text = render(load_summary("complete", ettr="0.973", ettrLastHour="1.000", lostSteps=7))
    assert "ETTR         97.3 % (last hour 100.0 %) of the time was useful training, 7 steps lost" in text
    assert "ETTR" not in render(load_summary("complete"))


def test_ettr_is_formatted_as_a_percentage() -> None:
    assert (format_ettr(None, None), format_ettr("0.5", None)) == ("", "50.0 %")


@pytest.mark.parametrize("step", [0, 5])
def test_restart_is_described_only_if_there_was_something_to_resume(step: int) -> None:
    restart = {
        "start": {"attempt": 3, "kind": "Cold", "cause": "No parent."},
        "resume": {"attempt": 3, "outcome": "Unverified", "cause": "No checkpoint."},
    }
    history = [IN_PROGRESS | restart | {"step": step}]
    status = render(load_summary("running", None, attempt=3, failureHistory=history, **restart))
    for text in (status, "\n".join(render_lines(failureHistory=history))):
        assert ("No parent." in text, "No checkpoint." in text) == (bool(step), bool(step))


@pytest.mark.parametrize(
    ("is_compared", "text"),
    [(True, "(weights, optimizer and next batch match)"), (False, "(weights and optimizer match)")],
)
def test_history_and_local_run_name_what_was_compared(is_compared: bool, text: str) -> None:
    job = copy.deepcopy(load_recording("running")["job"])
    job["spec"]["command"] = ["python", "own.py"]
    resume = {"attempt": 1, "outcome": "Verified", "isDataCompared": is_compared}
    job["status"]["failureHistory"] = [RECOVERED | {"resume": resume}]
    job["status"]["resume"] = resume | {"checkpoint": RECOVERED["restored"]}
    summary = summarize_job(job, [])
    screen = create_console(width=160, color_system=None)
    with screen.capture() as capture:
        screen.print(render_history(summary), crop=False)
    assert f"verified {text}" in capture.get()
    assert f"Verified {text}" in str(ProgressReporter("", shows_states=False).describe_changes(summary))
