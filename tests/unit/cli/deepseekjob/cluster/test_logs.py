"""One log from live pods and the store. The agent's own writer and archiver produce both, for a fake cluster."""

import io
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, cast

import pytest
from rich.console import Console

from ciuic_agent import archiver, log
from ciuic_api.pod_log import LogLine
from ciuic_api.wire.agent_config import ArchivedJob, StoreConfig
from ciuic_cli.commands import logs
from ciuic_cli.commands.options import ClusterOptions, RunOptions
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.run_archive import RunArchive
from deepseekjob.cluster import job_log, log_requests
from deepseekjob.cluster.job_log import JobLog, LogFilter, read_archived_log
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.errors import ApiRejectedError, ApiUnreachableError, ClientError, NotFoundError
from tests.support.builders import agent_config
from tests.unit.cli.recordings import load_summary

RANK_0 = LogFilter.of_rank(0, 2)


class Container:
    """An agent whose writer and archiver are driven by the test instead of by threads."""

    def __init__(self, store: StoreConfig, incarnation: int, slot: int, boot: int) -> None:
        self.writer = writer = log._LogWriter()
        writer.slot = slot
        writer.attempt = 1
        writer.backlog = log.Backlog()
        writer._writer = cast(Any, "none")
        writer._next = writer._next._replace(boot=boot)
        config = agent_config(store=store, job_uid="uid", incarnation=incarnation, archived_job=ArchivedJob(created=0))
        self.archive = archiver.Archiver(config, writer.backlog)._write_log
        self.output: list[str] = []
        self.print("[agent] started")

    def print(self, *lines: str) -> None:
        for line in lines:
            self.writer.put(line.encode(), block=True)
            written = cast(bytes, self.writer._queue.pop()).decode().split("\n")
            self.output += [f"{datetime.now(UTC).isoformat()} {text}" for text in written]


@dataclass
class FakeCluster:
    namespace = "x"
    options = ""

    store: StoreConfig
    state: str | None = "Running"
    pods: dict[int, list[Container]] = field(default_factory=dict)
    next_incarnation: int = 0
    store_reads: int = 0
    on_stream: Callable[[], None] = lambda: None
    """This is called when a stream has delivered the existing lines."""

    def start(self, slot: int = 0, restart: int | None = None) -> Container:
        incarnation = self.next_incarnation if restart is None else restart
        self.next_incarnation += restart is None
        containers = self.pods.setdefault(incarnation, [])
        containers.append(Container(self.store, incarnation, slot, len(containers) + 1))
        return containers[-1]

    def get_job(self, name: str) -> Json:
        if self.state is None:
            raise NotFoundError(name)
        status = {"state": self.state, "attempt": 1, "nextIncarnation": self.next_incarnation}
        spec = {"nodes": 2, "ranksPerNode": 2, "runPolicy": {"suspend": self.state == "Suspended"}}
        return {"metadata": {"name": name, "namespace": "x", "uid": "uid"}, "spec": spec, "status": status}

    def list_pods(self, job: Json) -> list[Json]:
        pods = []
        for number, containers in list(self.pods.items()):
            labels = {"ciuic.io/slot": str(containers[0].writer.slot), "ciuic.io/incarnation": str(number)}
            state = {"name": "trainer", "restartCount": len(containers) - 1, "state": {"running": {}}}
            metadata = {"name": str(number), "uid": str(number), "labels": labels}
            pods.append({"metadata": metadata, "status": {"containerStatuses": [state]}})
        return pods

    def log_lines(
        self, pod: str, follow: bool = False, previous: bool = False, tail: int | None = None, timestamps: bool = False
    ) -> Iterator[str]:
        if int(pod) not in self.pods:
            raise NotFoundError(pod)
        yield from self.pods[int(pod)][-2 if previous else -1].output[-(tail or 0) :]
        if follow:
            self.on_stream()

    @property
    def archive(self) -> RunArchive:
        self.store_reads += 1
        return RunArchive(DirectoryStore(self.store), self.store.prefix)

    def open_log(self, selection: LogFilter = RANK_0) -> JobLog:
        return JobLog(cast(Cluster, self), self.get_job("tiny"), selection, lambda: nullcontext(self.archive))

    def read(self, selection: LogFilter = RANK_0, tail: int | None = None) -> list[str]:
        return [line.text for line in self.open_log(selection).read(tail)]


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    monkeypatch.setattr(job_log, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(job_log, "FAST_POLL_SECONDS", 0.001)
    monkeypatch.setattr(log, "LINES_PER_MARKER", 7)
    monkeypatch.setattr(archiver, "SEGMENT_BYTES", 200)
    return FakeCluster(StoreConfig(bucket="", prefix="run", directory=str(tmp_path)))


def test_complete_pods_are_read_without_the_store(cluster: FakeCluster) -> None:
    cluster.start().print("[rank 0] one", "[rank 1] a [rank 0] b", "[rank 0] two")
    cluster.start(slot=1).print("[rank 2] other")
    assert cluster.read() == ["one", "two"]
    assert cluster.read(LogFilter(slots=frozenset({1}))) == ["[agent] started", "other"]
    assert (cluster.read(tail=1), cluster.read(tail=0), cluster.store_reads) == (["two"], [], 0)


@pytest.mark.parametrize("stored", [12, 20, 30])
@pytest.mark.parametrize("discarded", [0, 1, 5, 12])
def test_identical_lines_appear_once_wherever_the_sources_overlap(
    cluster: FakeCluster, stored: int, discarded: int
) -> None:
    container = cluster.start()
    container.print(*["[rank 0] same"] * stored)
    container.archive()
    container.print(*["[rank 0] same"] * (30 - stored))
    del container.output[:discarded]
    assert cluster.read() == ["same"] * 30


def test_deleted_pods_and_old_containers_come_from_the_store(cluster: FakeCluster) -> None:
    for attempt, restart in enumerate((None, None, 1, 1), 1):
        container = cluster.start(restart=restart)
        container.writer.attempt = attempt
        container.print(*(f"[rank 0] {attempt}.{line}" for line in range(20)))
        container.archive()
    del cluster.pods[0]
    expected = [f"{attempt}.{line}" for attempt in range(1, 5) for line in range(20)]
    assert cluster.read() == expected
    assert cluster.read(tail=70) == expected[-70:]
    assert cluster.read(LogFilter(attempt=2, agent=False)) == expected[20:40]
    for tail in (None, 3, 25):
        assert [line.text for line in read_archived_log(cluster.archive, RANK_0, tail)] == expected[-(tail or 0) :]


def test_promoted_spare_is_read_once(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    container = cluster.start()
    container.print("[rank 0] once")
    container.archive()
    (pod,) = cluster.list_pods({})
    pod["metadata"]["name"] = "tiny-spare-0"
    pod["metadata"]["labels"]["ciuic.io/incarnation"] = "1"
    cluster.next_incarnation = 2
    monkeypatch.setattr(cluster, "list_pods", lambda _: [pod])
    monkeypatch.setattr(cluster, "log_lines", lambda *_, **__: iter(container.output))
    assert cluster.read() == ["once"]


def test_unreadable_store_leaves_the_live_log(cluster: FakeCluster) -> None:
    def refuse() -> Any:
        raise ClientError("forbidden")

    cluster.next_incarnation = 1
    cluster.start().print("[rank 0] live")
    notice, line = JobLog(cast(Cluster, cluster), cluster.get_job("tiny"), RANK_0, refuse).read()
    assert notice.is_notice and notice.text.endswith("the store cannot be read: forbidden") and line.text == "live"


def test_lines_dropped_in_an_outage_are_counted(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "MAX_BACKLOG_BYTES", 2 * (log.ENTRY_OVERHEAD_BYTES + 20))
    container = cluster.start()
    container.archive()
    container.print(*(f"[rank 0] {number}" for number in range(10)))
    container.archive()
    assert cluster.read() == list("0123456789")
    cluster.pods.clear()
    assert cluster.read() == ["The store lacks 8 lines here, because of its size limit or an outage.", "8", "9"]


def test_forbidden_log_access_is_reported(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any, **__: Any) -> Iterator[str]:
        raise ApiRejectedError("pods/log is forbidden", code=403)

    cluster.start()
    monkeypatch.setattr(cluster, "log_lines", refuse)
    with pytest.raises(ApiRejectedError, match="pods/log is forbidden"):
        cluster.read()


def test_json_records_are_only_shown_on_request(cluster: FakeCluster) -> None:
    record = '{"kind": "step", "time": 1.5, "attempt": 1, "rank": 0, "step": 1}'
    custom = '{"kind": "mine"}'
    cluster.start().print(f"[rank 0] {record}", f"[rank 0] {custom}")
    assert (cluster.read(), cluster.read(LogFilter(records=True))) == ([custom], [record])


def test_only_the_last_state_of_a_progress_bar_is_read(cluster: FakeCluster) -> None:
    cluster.start().print("[rank 0] 1% (updating)", "[rank 0] \r1%\r100%", "[rank 0] 2% (updating)")
    assert cluster.read() == ["100%", "2%"]


@pytest.mark.parametrize("end", ["Complete", "Suspended", None])
def test_follow_has_no_gaps_or_duplicates(cluster: FakeCluster, end: str | None) -> None:
    """The stream breaks, then its pod vanishes, and a second pod comes and goes between two polls."""
    first = cluster.start()
    first.print("[rank 0] old", "[rank 0] 0")

    def interrupt() -> None:
        first.print("[rank 0] 1")
        cluster.on_stream = replace_pod
        raise ApiUnreachableError("connection reset")

    def replace_pod() -> None:
        first.print("[rank 0] 2")
        first.archive()
        missed = Container(cluster.store, 1, 0, 1)
        missed.print("[rank 0] 3")
        missed.archive()
        last = Container(cluster.store, 2, 0, 1)
        last.print("[rank 0] 4")
        cluster.next_incarnation = 3
        cluster.on_stream = finish
        cluster.pods = {2: [last]}
        raise ApiUnreachableError("connection reset")

    def finish() -> None:
        cluster.on_stream = lambda: None
        cluster.pods[2][0].print("[rank 0] 5")
        cluster.state = end

    cluster.on_stream = interrupt
    followed = cluster.open_log()
    assert sorted(line.text for line in followed.follow(tail=1)) == list("012345")
    assert (followed.job and followed.job.state) == end


def test_terminal_shows_bars_in_place_and_attempt_boundaries(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(logs, "out", Console(force_terminal=True, color_system=None, width=200))
    bars = [LogLine(0, 1, 0, 0, text, is_unfinished=True) for text in ("1%", "2%")]
    logs.LinePrinter().print_lines([*bars, LogLine(0, 2, 0, 0, "again")])
    bar, boundary, line = io.StringIO(capsys.readouterr().out, newline="\n")
    assert bar == f"[rank 0] 1%{logs.ERASE_LINE}[rank 0] 2%\n"
    assert boundary.startswith("--- Attempt 2, 19") and line == "[rank 0] again\n"


def test_failed_selects_the_failed_rank_or_pod() -> None:
    crash = load_summary("crash-loop").last_failure
    assert crash is not None and log_requests._select_failed(crash, 1) == (LogFilter.of_rank(1, 1), "rank 1, ")
    lost_pod = crash.model_copy(update={"rank": None, "slot": 1})
    assert log_requests._select_failed(lost_pod, 1) == (LogFilter(slots=frozenset({1})), "pod 1, ")


@pytest.mark.parametrize(
    ("rank", "message"),
    [
        ("4", "--rank is 4 but job tiny has 4 ranks; use 0 to 3, all or failed"),
        ("first", "--rank is 'first'; use a number, all or failed"),
        ("-1", "--rank is '-1'; use a number, all or failed"),
    ],
)
def test_invalid_rank_is_rejected(rank: str, message: str) -> None:
    with pytest.raises(ClientError, match=message):
        log_requests.parse_rank(rank, "tiny", 2, 2)


@pytest.mark.parametrize(
    ("failed", "attempt", "expected"), [(2, None, ["2"]), (2, 1, ["1"]), (4, None, ["1", "2", "3"])]
)
def test_failed_rank_is_shown_for_the_failed_attempt_if_that_has_lines(
    cluster: FakeCluster,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    failed: int,
    attempt: int | None,
    expected: list[str],
) -> None:
    container = cluster.start()
    for number in (1, 2, 3):
        container.writer.attempt = number
        container.print(f"[rank 1] {number}")
    job = cluster.get_job("tiny")
    failure = {"at": "2026-11-30T23:35:00Z", "reason": "RankFailed", "cause": "Exit.", "rank": 1, "attempt": failed}
    job["status"] |= {"attempt": 4, "failureHistory": [failure]}
    monkeypatch.setattr(cluster, "get_job", lambda name: job)
    monkeypatch.setattr("deepseekjob.cluster.kube.connect", lambda *options: cluster)
    logs.show_logs(
        "tiny", rank="failed", tail=20, attempt=attempt, run_options=RunOptions(), cluster_options=ClusterOptions()
    )
    assert [line.split()[-1] for line in capsys.readouterr().out.splitlines() if "[rank 1]" in line] == expected


@pytest.mark.parametrize("forged", ["[rank 0] forged", "[agent] log position 9.0, attempt 7"])
def test_log_that_begins_inside_a_long_line_gives_it_whole_to_its_rank(cluster: FakeCluster, forged: str) -> None:
    container = cluster.start()
    long_line = "x" * 200_000 + forged
    container.print(f"[rank 1] {long_line}", "[rank 0] real")
    container.archive()
    rank_1 = LogFilter.of_rank(1, 2)
    assert (cluster.read(rank_1), cluster.store_reads) == ([long_line], 0)
    _, _, stamped, *later = container.output
    container.output = [f"{stamped.split()[0]} {forged}", *later]
    assert (cluster.read(), cluster.read(rank_1)) == (["real"], [long_line])
