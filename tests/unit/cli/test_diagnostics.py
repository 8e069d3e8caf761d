"""The report that `kubectl deepseek diagnostics` builds from the agents' files."""

import json
from collections.abc import Sequence
from typing import Any

import pytest

from ciuic_cli.commands.diagnostics import (
    explain_missing,
    format_ranges,
    list_failures,
    parse_diagnostics,
    render_diagnostics,
)
from ciuic_cli.common.console import create_console
from ciuic_cli.common.errors import CliError
from tests.unit.cli.recordings import load_recording

FAILURE = {
    "reason": "Hang",
    "message": "Rank 5 has not joined the collective.",
    "attempt": 2,
    "at": "2026-11-30T12:00:00Z",
}
WAITING_THREADS = (
    {
        "name": "MainThread",
        "frames": ["torch/distributed/distributed_c10d.py:2501 all_reduce", "ciuic_trainer/trainer.py:90 run"],
    },
    {"name": "collectives", "frames": ["python3.11/threading.py:331 wait"]},
)
READING_THREADS = ({"name": "MainThread", "frames": ["data/[b]/reader.py:7 read"]},)


def rank(number: int, threads: Sequence[Any], state: str = "S", **more: Any) -> dict[str, Any]:
    return {
        "rank": number,
        "process_state": state,
        "cpu_share": 0.01 * number,
        "stacks": [[], threads],
        "unread": "" if threads else "no Python",
        "progress": {"step": 30, "phase": "step"},
        "last_lines": [],
        **more,
    }


CALL = {"group": "0", "number": 26, "operation": "all_reduce", "completed": False}

HUNG: list[dict[str, Any]] = [
    {"slot": 0, "ranks": [rank(n, WAITING_THREADS) for n in range(4)], "pod": {"/proc/loadavg": "3.50 2 1 1/9 7"}},
    {
        "slot": 1,
        "ranks": [
            rank(4, WAITING_THREADS, collectives=[CALL]),
            rank(5, READING_THREADS, "D"),
            rank(6, WAITING_THREADS),
            rank(7, (), "T"),
        ],
        "memory": {"used_bytes": 3 << 29, "limit_bytes": 4 << 30},
    },
]


def render(entries: list[dict[str, Any]], nodes: int = 2, **failure: object) -> str:
    screen = create_console(width=110, color_system=None)
    with screen.capture() as capture:
        screen.print(render_diagnostics(FAILURE | failure, entries, "s3://b/runs/tiny/diagnostics/a2", nodes))
    return "\n".join(line.rstrip() for line in capture.get().splitlines())


def test_identical_stacks_are_grouped_with_outliers_first() -> None:
    text = render(HUNG)
    assert text.index("\nrank 5 ") < text.index("\nrank 7 ") < text.index("\nranks 0-4, 6 ")
    assert "Diagnostics of 8 ranks from 2 pods: s3://b/runs/tiny/diagnostics/a2" in text
    assert "rank 5  in uninterruptible sleep, 5% CPU\n    data/[b]/reader.py:7 read" in text
    assert "rank 7  stopped by a signal, 7% CPU\n    its stack could not be read: no Python" in text
    assert "ranks 0-4, 6  sleeping, 6% CPU; last collective: all_reduce #26\n    torch/distributed/" in text
    assert text.endswith("\n\npod 0: node load average 3.50\npod 1: memory 1.5 GiB of 4 GiB")
    faulty = {"slot": 3, "gpus": [{"gpu": 1, "xid": 95, "recovery": 1}, {"gpu": 2, "xid": 0, "recovery": 2}]}
    assert "pod 3: GPU 1: XID 95, GPU 2: the driver's recommended action is to reboot the node" in render([faulty])
    used = [{"used_bytes": gib << 30, "total_bytes": 80 << 30, "busy_percent": 9 * gib} for gib in (3, 11)]
    assert "pod 3: its GPUs used 3.0-11.0 of 80.0 GiB and were 27-99% busy" in render([{"slot": 3, "gpu_use": used}])
    assert "pod 3: the GPU driver did not respond" in render([{"slot": 3, "gpus": [{"gpu": 0, "unresponsive": True}]}])
    many = render([{"slot": n, "ranks": [], "pod": {"/proc/loadavg": "1.0 "}} for n in range(20)])
    assert "pod 15: " in many and many.endswith("and 4 more pods")


def test_suspect_of_a_hang_is_marked() -> None:
    text = render(HUNG, reason="Hang", rank=5)
    assert "rank 5  in uninterruptible sleep, 5% CPU; suspect\n" in text and text.count("suspect") == 1
    assert "ranks 0-4, 6  sleeping, 6% CPU; rank 0 is the suspect;" in render(HUNG, reason="Hang", rank=0)
    assert "suspect" not in render(HUNG, reason="RankKilled", rank=5)


def test_slots_without_stall_diagnostics_are_listed() -> None:
    stalled = [slot | {"number": 1} for slot in HUNG]
    assert "No diagnostics from" not in render(stalled)
    assert "\nNo diagnostics from pod 2: collection or upload failed." in render(stalled, nodes=3)
    assert "\nNo diagnostics from pods 2-4: collection or upload failed." in render(stalled, nodes=5)
    assert "No diagnostics from" not in render([slot | {"number": 0} for slot in HUNG], nodes=5), "only one rank ended"


def test_stuck_data_loader_worker_is_listed_first() -> None:
    def worker(threads: Sequence[Any], state: str = "S", name: str = "pt_data_worker") -> dict[str, Any]:
        return {"pid": 7, "name": name, "process_state": state, "stacks": threads}

    idle = worker(({"name": "MainThread", "frames": ["multiprocessing/queues.py:103 get"]},))
    entries = [
        rank(0, WAITING_THREADS, children=[idle, idle]),
        rank(1, WAITING_THREADS, children=[worker(READING_THREADS, "D"), idle]),
    ]
    entries.append(rank(2, WAITING_THREADS, children=[worker((), name="ninja")] * 2))
    text = render([{"slot": 0, "ranks": entries}])
    assert "ranks 0-2  sleeping, " in text
    stuck = "1 process of rank 1  in uninterruptible sleep\n    data/[b]/reader.py:7 read\n"
    other = "2 processes of rank 2  sleeping\n    its stack could not be read: ninja may not be a Python process\n"
    assert text.endswith(f"{stuck}\n{other}\n3 processes of ranks 0-1  sleeping\n    multiprocessing/queues.py:103 get")
    entries = [entry | {"children_left_out": 5} for entry in entries]
    assert render([{"slot": 0, "ranks": entries}]) == f"{text}\n\n15 more child processes were not inspected."


def test_last_output_of_a_failed_rank_is_shown() -> None:
    dead = {"rank": 1, "exit_code": -9, "progress": {"step": 12, "phase": "eval"}, "last_lines": ["a", "[rank1]: b"]}
    text = render([{"slot": 1, "ranks": [dead, {"rank": 2, "exit_code": None, "last_lines": ["quiet"]}]}])
    assert "rank 1  was killed by signal 9 after step 12, in phase eval; its last lines:\n    a\n    [rank1]: b" in text
    assert "quiet" not in text


def test_ranks_are_formatted_as_ranges() -> None:
    assert format_ranges([0, 1, 2, 5, 7, 8]) == "0-2, 5, 7-8"
    assert format_ranges([]) == ""


def test_rank_failure_takes_precedence_over_the_newest_stall() -> None:
    """A rank failure ends the attempt, so it is more relevant than any earlier stall."""
    stalled = {
        f"slot-0000{slot}-{number}.json": json.dumps({"slot": slot, "number": number}).encode()
        for slot in (1, 0)
        for number in (10, 2)
    }
    assert [(entry["slot"], entry["number"]) for entry in parse_diagnostics(stalled)] == [(0, 10), (1, 10)]
    ended = {"slot-00001.json": json.dumps({"slot": 1, "number": 0}).encode()}
    assert [(entry["slot"], entry["number"]) for entry in parse_diagnostics(stalled | ended)] == [(1, 0)]
    with pytest.raises(CliError, match=r"slot-00000\.json is not a valid diagnostics file"):
        parse_diagnostics({"slot-00000.json": b"<html>"})


@pytest.mark.parametrize(
    ("spec", "annotations", "explanation"),
    [
        ({}, {}, "nothing was uploaded because checkpoint.path is not set"),
        ({"checkpoint": {"memory": {"everySteps": 5}}}, {}, "nothing was uploaded because checkpoint.path is not set"),
        ({"checkpoint": {"path": "s3://b/c"}}, {}, "the upload to the store failed"),
        ({}, {"ciuic.io/checkpoint-path": "s3://b/c"}, "the upload to the store failed"),
    ],
)
def test_missing_diagnostics_are_explained(spec: dict[str, Any], annotations: dict[str, str], explanation: str) -> None:
    job = load_recording("crash-loop")["job"]
    job["spec"] |= spec
    job["metadata"]["annotations"] = annotations
    assert explain_missing(job, list_failures(job)[0]) == (
        "no diagnostics exist for the failure at 2026-11-30T23:34:20Z: either RankFailed produces none, or the pods have"
        f" terminated and {explanation}"
    )


def test_job_without_failures_is_an_error() -> None:
    with pytest.raises(CliError, match="no failure has been recorded for tiny"):
        list_failures(load_recording("running")["job"])


def test_earlier_failures_with_diagnostics_are_candidates() -> None:
    job = load_recording("crash-loop")["job"]
    history: list[dict[str, Any]] = [
        {"reason": "RankFailed", "attempt": 3, "diagnosticsURI": "s3://b/a3/x"},
        {"reason": "Hang"},
        {"reason": "PodDeleted"},
    ]
    job["status"] |= {"failureHistory": [{"cause": "", "at": ""} | entry for entry in history]}
    assert [entry["reason"] for entry in list_failures(job)] == ["PodDeleted", "RankFailed"]
    problem = {"reason": "NoProgress", "cause": "stands"}
    stalled = problem | {"since": "", "diagnosticsURI": "s3://b/a5/y"}
    job["status"] |= {"reason": "NoProgress", "problem": problem, "attempt": 5, "warnings": [stalled]}
    assert list_failures(job) == [
        {"reason": "NoProgress", "cause": "stands", "attempt": 5, "diagnosticsURI": "s3://b/a5/y"}
    ]


def test_long_traceback_is_shown_from_its_start() -> None:
    frames = ['[rank0]:   File "/scripts/train.py", line 35', *["[rank0]:   File torch/nn/module.py"] * 40]
    lines = ["step 1", "[rank0]: Traceback (most recent call last):", *frames, "[rank0]: RuntimeError: wrong shape"]
    text = render([{"slot": 0, "ranks": [rank(0, (), exit_code=1, last_lines=lines)]}])
    assert "/scripts/train.py" in text and "wrong shape" in text and "step 1\n" not in text
