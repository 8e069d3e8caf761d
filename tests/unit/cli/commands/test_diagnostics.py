"""The report that `kubectl deepseek diagnostics` builds from the agents' files."""

import json
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from ciuic_api import records
from ciuic_api.pod_log import RECORDED_ERROR_NOTE
from ciuic_api.records import Incident
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_cli.commands.diagnostics import format_ranges, render_diagnostics
from ciuic_cli.common.console import create_console
from ciuic_store.backends.directory import DirectoryStore
from deepseekjob.cluster.diagnostics import parse_diagnostics
from deepseekjob.cluster.store import open_run_store
from deepseekjob.errors import ClientError
from tests.unit.cli.fake_api import JOBS, TINY, FakeApi, responses, run

FAILURE = {"reason": "Hang", "cause": "Rank 5 has not joined the collective."}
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
    files = {f"{entry['slot']}.json": json.dumps({"number": 0} | entry).encode() for entry in entries}
    diagnostics = parse_diagnostics(Incident(2, 0, FAILURE | failure, True), "s3://b/runs/tiny/diagnostics/a2", files)
    screen = create_console(width=110, color_system=None)
    with screen.capture() as capture:
        screen.print(render_diagnostics(diagnostics, nodes))
    return "\n".join(line.rstrip() for line in capture.get().splitlines())


def test_identical_stacks_are_grouped_with_outliers_first() -> None:
    text = render(HUNG)
    assert text.index("\nrank 5 ") < text.index("\nrank 7 ") < text.index("\nranks 0-4, 6 ")
    assert "Diagnostics from 2 pods: s3://b/runs/tiny/diagnostics/a2" in text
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

    def parse(files: dict[str, bytes]) -> list[tuple[int, int]]:
        return [
            (pod["slot"], pod["number"]) for pod in parse_diagnostics(Incident(2, 0, FAILURE, True), "", files).pods
        ]

    assert parse(stalled) == [(0, 10), (1, 10)]
    assert parse(stalled | {"slot-00001.json": json.dumps({"slot": 1, "number": 0}).encode()}) == [(1, 0)]
    with pytest.raises(ClientError, match=r"slot-00000\.json is not a valid diagnostics file"):
        parse({"slot-00000.json": b"<html>"})


def test_long_traceback_is_shown_from_its_start() -> None:
    frames = ['[rank0]:   File "/scripts/train.py", line 35', *["[rank0]:   File torch/nn/module.py"] * 40]
    lines = ["step 1", "[rank0]: Traceback (most recent call last):", *frames, "[rank0]: RuntimeError: wrong shape"]
    text = render([{"slot": 0, "ranks": [rank(0, (), exit_code=1, last_lines=lines)]}])
    assert "/scripts/train.py" in text and "wrong shape" in text and "step 1\n" not in text
    lines.insert(1, RECORDED_ERROR_NOTE)
    assert "agent's record" in render([{"slot": 0, "ranks": [rank(0, (), exit_code=1, last_lines=lines)]}])


@pytest.fixture
def api(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> FakeApi:
    """Serve a job whose attempt 3 has failed. Its run is the directory `run` of `tmp_path`."""
    store = DirectoryStore(StoreConfig(bucket="runs", prefix="run", directory=str(tmp_path)))
    monkeypatch.setattr("deepseekjob.cluster.diagnostics.open_run_store", lambda *_: nullcontext(store))
    failure = {"reason": "RankFailed", "cause": "It exited.", "attempt": 3, "rank": 0, "at": "2026-11-30T12:00:00Z"}
    canned = responses("running", attempt=4, failureHistory=[failure])
    canned[f"GET {TINY}"][1]["spec"]["checkpoint"] = {"path": "pvc://runs", "run": "run"}
    return FakeApi(canned)


def get_job(api: FakeApi) -> dict[str, Any]:
    job: dict[str, Any] = api.responses[f"GET {TINY}"][1]
    return job


def store_file(tmp_path: Path, attempt: int, number: int, entry: dict[str, Any]) -> None:
    path = tmp_path / f"run/diagnostics/a{attempt}/slot-00000-{number}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"number": number, "slot": 0, "ranks": [entry]}))


def record_evidence(api: FakeApi) -> str:
    """Add the operator's record of the job's last failure, and return the request for it."""
    job = get_job(api)
    metadata = job["metadata"]
    failure = job["status"]["failureHistory"][-1]
    evidence = records.Evidence(False, 1, output=(records.RankLines(1, ("Traceback", "ValueError: bad")),))
    failures = records.Failures((Incident(3, 0.0, failure, True, evidence),))
    record = records.build_record(metadata["namespace"], "tiny", metadata["uid"], records.RecordKind.FAILURES, failures)
    request = f"GET {JOBS}/namespaces/{metadata['namespace']}/{records.RECORD_PLURAL}/{record['metadata']['name']}"
    api.responses[request] = (200, record)
    return request


def test_files_in_the_store_replace_the_summary(monkeypatch: pytest.MonkeyPatch, api: FakeApi, tmp_path: Path) -> None:
    record_evidence(api)
    store_file(tmp_path, 3, 0, rank(0, (), exit_code=3, last_lines=["boom"]))
    store_file(tmp_path, 30, 0, rank(0, (), exit_code=3, last_lines=["another attempt"]))
    (tmp_path / "run/diagnostics/a3/.bashrc").write_text('{"number": 9, "slot": 0, "x": "$(id)"}')
    text = run(monkeypatch, api, "diagnostics", "tiny", f"--save={tmp_path / 'saved'}").stdout
    assert "pvc://runs/run/diagnostics/a3\n" in text and "boom" in text and "ValueError" not in text
    assert [file.name for file in (tmp_path / "saved").iterdir()] == ["slot-00000-0.json"]


@pytest.mark.parametrize("checkpoint", [{}, {"path": "s3://ckpt", "secretName": "keys"}])
def test_summary_is_shown_without_a_usable_store(
    monkeypatch: pytest.MonkeyPatch, api: FakeApi, tmp_path: Path, checkpoint: dict[str, str]
) -> None:
    monkeypatch.setattr("deepseekjob.cluster.diagnostics.open_run_store", open_run_store)
    get_job(api)["spec"]["checkpoint"] = checkpoint
    request = record_evidence(api)
    result = run(monkeypatch, api, "diagnostics", "tiny", f"--save={tmp_path}")
    assert "the summary in the job's records" in result.stdout and "ValueError: bad" in result.stdout
    assert ("Secret keys does not exist" if checkpoint else "set checkpoint.path") in result.stderr
    assert "ValueError: bad" in (tmp_path / "summary.json").read_text()
    assert "ValueError: bad" in run(monkeypatch, api, "diagnostics", "tiny", "-o", "yaml").stdout
    api.responses[request] = (403, {"message": "Forbidden"})
    assert "cannot be read: Forbidden" in str(run(monkeypatch, api, "diagnostics", "tiny").exception)


def test_ongoing_stall_takes_precedence(monkeypatch: pytest.MonkeyPatch, api: FakeApi, tmp_path: Path) -> None:
    record_evidence(api)
    get_job(api)["status"] |= {"reason": "NoProgress", "problem": {"reason": "NoProgress", "cause": "It stands."}}
    early = run(monkeypatch, api, "diagnostics", "tiny")
    assert str(early.exception).startswith("the diagnostics of the stall are not collected yet")
    store_file(tmp_path, 4, 1, rank(0, READING_THREADS))
    text = run(monkeypatch, api, "diagnostics", "tiny").stdout
    assert text.startswith("NoProgress, attempt 4: It stands.") and "reader.py:7 read" in text


def test_failure_without_diagnostics_shows_an_earlier_one(
    monkeypatch: pytest.MonkeyPatch, api: FakeApi, tmp_path: Path
) -> None:
    assert str(run(monkeypatch, api, "diagnostics", "tiny").exception) == (
        "no diagnostics exist for the failure in attempt 3: either RankFailed produces none, or they have not been"
        " delivered; `kubectl deepseek logs tiny -n x --rank all` shows the ranks' output"
    )
    record_evidence(api)
    store_file(tmp_path, 4, 1, rank(0, READING_THREADS))  # This stall ended before the pod was deleted.
    deletion = {"reason": "PodDeleted", "cause": "", "attempt": 4, "at": "2026-11-30T13:00:00Z"}
    get_job(api)["status"]["failureHistory"].append(deletion)
    result = run(monkeypatch, api, "diagnostics", "tiny")
    assert "ValueError: bad" in result.stdout and "Showing attempt 3 instead" in result.stderr


def test_job_without_failures_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(monkeypatch, FakeApi(responses("running")), "diagnostics", "tiny")
    assert str(result.exception).startswith("no failure has been recorded for tiny")
