"""Selection and streaming of log lines, tested with fake pod logs."""

import itertools
import threading
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from ciuic_cli.client.job_summary import JobSummary, summarize_job
from ciuic_cli.commands.logs import follow_lines, parse_selection, wait_for_pod_status
from ciuic_cli.commands.logs import read_existing_lines as read_existing_lines
from ciuic_cli.common.errors import ApiRejectedError, ApiUnreachableError, CliError, NotFoundError
from tests.unit.cli.recordings import load_summary

LOG = {
    "tiny-0-0": ["[agent] slot 0 of 2", "[rank 0] step 1", "[rank 1] step 1", "[rank 0] step 2", "[rank 10] no"],
    "tiny-1-1": ["[agent] slot 1 of 2", "[rank 2] step 1", "[rank 3] a [rank 2] b", "plain"],
}


def lines(pod: str, previous: bool = False, tail: int | None = None, follow: bool = False) -> Iterator[str]:
    if previous:
        raise NotFoundError("gone")
    yield from LOG[pod][-tail:] if tail else LOG[pod]


JOB = load_summary("complete", spec={"ranksPerNode": 2})


def read_logs(rank: str, job: JobSummary = JOB, tail: int | None = None) -> list[str]:
    return list(read_existing_lines(job, parse_selection(job, rank), lines, tail))


def test_lines_are_filtered_by_rank() -> None:
    assert read_logs("0") == ["[rank 0] step 1", "[rank 0] step 2"]
    assert read_logs("3") == ["[rank 3] a [rank 2] b"], "the prefix decides, not what a line says"


def test_logs_of_a_finished_job_wait_for_stale_pod_status() -> None:
    stale = JOB.model_copy(update={"pods": tuple(replace(pod, ready_to_log=False) for pod in JOB.pods)})
    assert wait_for_pod_status(iter([stale, stale, JOB]).__next__, 0) is JOB
    assert wait_for_pod_status(lambda: stale, 0) is stale, "the wait is bounded"
    pending = stale.model_copy(update={"state": "Pending"})
    assert wait_for_pod_status(iter([pending]).__next__, 0) is pending


def test_all_ranks_includes_agent_lines() -> None:
    assert read_logs("all") == [
        "[slot 0] [agent] slot 0 of 2", "[rank 0] step 1", "[rank 1] step 1", "[rank 0] step 2", "[rank 10] no",
        "[slot 1] [agent] slot 1 of 2", "[rank 2] step 1", "[rank 3] a [rank 2] b", "[slot 1] plain",
    ]  # fmt: skip


def test_forbidden_log_access_is_reported() -> None:
    def refuse(*_: Any, **__: Any) -> Iterator[str]:
        raise ApiRejectedError("pods/log is forbidden", code=403)

    with pytest.raises(ApiRejectedError, match="pods/log is forbidden"):
        list(read_existing_lines(JOB, parse_selection(JOB, "0"), refuse, None))


def test_json_records_are_only_shown_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    record = '{"kind": "step", "time": 1.5, "attempt": 1, "rank": 0, "step": 1}'
    custom = '{"kind": "mine"}'
    monkeypatch.setitem(LOG, "tiny-0-0", [f"[rank 0] {record}", "[rank 0] step 1/9", f"[rank 0] {custom}", record])
    assert read_logs("0") == ["[rank 0] step 1/9", f"[rank 0] {custom}"]
    assert list(read_existing_lines(JOB, replace(parse_selection(JOB, "0"), records=True), lines, None)) == [record]


def test_failed_selects_the_failed_rank() -> None:
    job = load_summary("crash-loop")
    selection = parse_selection(job, "failed")
    assert selection.ranks == frozenset({1}) and selection.slots == frozenset({1})
    assert selection.note.startswith("rank 1, RankFailed: I am rank 1. Rank 1 exited")


def test_failure_without_a_rank_selects_its_slot() -> None:
    job = load_summary(
        "complete", failureHistory=[{"reason": "PodDeleted", "cause": "gone", "slot": 1, "at": "2026-11-30T23:34:42Z"}]
    )
    selection = parse_selection(job, "failed")
    assert selection.ranks is None and selection.slots == frozenset({1})


@pytest.mark.parametrize(
    ("rank", "message"),
    [
        ("4", "--rank is 4 but job tiny has 4 ranks; use 0 to 3, all or failed"),
        ("first", "--rank is 'first'; use a number, all or failed"),
        ("-1", "--rank is '-1'; use a number, all or failed"),
    ],
)
def test_invalid_rank_is_rejected(rank: str, message: str) -> None:
    with pytest.raises(CliError, match=message):
        parse_selection(JOB, rank)


def test_failed_requires_a_failure() -> None:
    with pytest.raises(CliError, match="has had no failure; use --rank all"):
        parse_selection(load_summary("running"), "failed")


def test_job_without_started_pods_is_explained() -> None:
    with pytest.raises(CliError, match="job no-image has no pod with a log now; it is Pending, ImageUnavailable"):
        read_logs("all", load_summary("no-image"))


def test_tail_counts_only_selected_lines() -> None:
    assert read_logs("0", tail=1) == ["[rank 0] step 2"]
    assert read_logs("all", tail=1) == ["[rank 10] no", "[slot 1] plain"]
    assert read_logs("0", tail=0) == []


def test_tail_reads_the_whole_log_if_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    requested_tails: list[int | None] = []

    def sparse(pod: str, previous: bool = False, tail: int | None = None) -> Iterator[str]:
        requested_tails.append(tail)
        yield from (["[rank 1] x"] * 500 if tail else ["[rank 0] once", *["[rank 1] x"] * 500])

    assert list(read_existing_lines(JOB, parse_selection(JOB, "0"), sparse, 1)) == ["[rank 0] once"]
    assert requested_tails == [50, None]


def test_previous_container_log_comes_first() -> None:
    def restarted_log(pod: str, previous: bool = False, tail: int | None = None) -> Iterator[str]:
        yield f"[rank 0] {'first' if previous else 'second'} life"

    body = load_summary("complete", spec={"ranksPerNode": 2})
    pods = tuple(type(pod)(**{**vars(pod), "restarts": 1}) for pod in body.pods)
    job = type(body)(**{**vars(body), "pods": pods})
    assert list(read_existing_lines(job, parse_selection(job, "0"), restarted_log, None)) == [
        "[rank 0] first life",
        "[rank 0] second life",
    ]


def test_follow_continues_with_a_replacement_pod() -> None:
    """Following switches to the replacement pod and ends when the job finishes."""
    replaced = threading.Event()
    body: dict[str, Any] = {
        "metadata": {"name": "tiny", "namespace": "x"},
        "spec": {"nodes": 1, "ranksPerNode": 1},
        "status": {"state": "Running"},
    }

    def pod(incarnation: int) -> dict[str, Any]:
        labels = {"ciuic.io/slot": "0", "ciuic.io/incarnation": str(incarnation)}
        state = {"name": "trainer", "restartCount": 0, "state": {"running": {}}}
        return {
            "metadata": {"name": f"tiny-0-{incarnation}", "uid": f"uid-{incarnation}", "labels": labels},
            "status": {"phase": "Running", "containerStatuses": [state]},
        }

    def poll_job() -> JobSummary:
        finished = {"status": {"state": "Complete"}} if replaced.is_set() else {}
        return summarize_job(body | finished, [pod(1 if replaced.is_set() else 0)])

    def stream(name: str, follow: bool = False, tail: int | None = None) -> Iterator[str]:
        assert follow
        yield f"[rank 0] in {name}"
        replaced.set()

    output = list(follow_lines(poll_job, parse_selection(poll_job(), "0"), stream, None, wait=0.01))
    assert output == ["[rank 0] in tiny-0-0", "[rank 0] in tiny-0-1"]


def test_follow_reopens_an_interrupted_stream() -> None:
    """Following survives interrupted streams and a temporarily unreachable API server."""
    polls, streams = itertools.count(), itertools.count()
    state = {"name": "trainer", "restartCount": 0, "state": {"running": {}}}
    pod = {
        "metadata": {"name": "tiny-0-0", "uid": "u", "labels": {"ciuic.io/slot": "0", "ciuic.io/incarnation": "0"}},
        "status": {"phase": "Running", "containerStatuses": [state]},
    }
    ended = threading.Event()

    def poll_job() -> JobSummary:
        if next(polls) == 2:
            raise ApiUnreachableError("no answer")
        body = {"metadata": {"name": "tiny", "namespace": "x"}, "spec": {"nodes": 1, "ranksPerNode": 1}}
        return summarize_job(body | {"status": {"state": "Complete" if ended.is_set() else "Running"}}, [pod])

    def stream(name: str, follow: bool = False, tail: int | None = None) -> Iterator[str]:
        number = next(streams)
        if number == 0:
            raise ApiUnreachableError("no answer")
        yield f"[rank 0] stream {number} from {tail}"
        if number == 3:
            ended.set()
        else:
            raise ApiUnreachableError("connection reset")

    output = list(follow_lines(poll_job, parse_selection(poll_job(), "0"), stream, 5, wait=0.01))
    assert output == ["[rank 0] stream 1 from 5", "[rank 0] stream 2 from 0", "[rank 0] stream 3 from 0"]
