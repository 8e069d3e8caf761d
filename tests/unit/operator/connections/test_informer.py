"""Tests for the informer's ObjectCache and Watch against scripted API server responses."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from ciuic_operator.connections.errors import Gone, Unavailable, WatchTimeout
from ciuic_operator.connections.kube.client import ListMeta, Page
from ciuic_operator.connections.kube.informer import MAX_UNOWNED_PER_NAMESPACE, ObjectCache, Watch
from ciuic_operator.connections.kube.objects import PodRecord, parse_pod
from tools.processes.waiting import eventually

Change = tuple[str | None, str | None]


def body(name: str, version: int, phase: str = "Pending") -> dict[str, Any]:
    return {
        "metadata": {
            "name": name,
            "uid": f"uid-{name}",
            "namespace": "team",
            "resourceVersion": str(version),
            "labels": {"ciuic.io/job": "tiny", "ciuic.io/slot": "0", "ciuic.io/incarnation": "0"},
            "ownerReferences": [{"uid": "job-uid", "controller": True}],
        },
        "status": {"phase": phase},
    }


def event(kind: str, item: dict[str, Any]) -> bytes:
    return msgspec.json.encode({"type": kind, "object": item})


def bookmark(version: int) -> bytes:
    return event("BOOKMARK", {"metadata": {"resourceVersion": str(version)}})


def page(*items: dict[str, Any], version: int) -> Page:
    return Page(
        metadata=ListMeta(resource_version=str(version)),
        items=[msgspec.Raw(msgspec.json.encode(item)) for item in items],
    )


class Log:
    """This wraps an ObjectCache and records each change as a pair of pod phases."""

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.store: ObjectCache[PodRecord] = ObjectCache(
            {"owner": lambda record: record.owner, "node": lambda record: record.pod.node}, self._changed
        )

    def _changed(self, before: PodRecord | None, after: PodRecord | None) -> None:
        self.changes.append((before.pod.phase if before else None, after.pod.phase if after else None))

    @property
    def names(self) -> set[str]:
        return {record.pod.name for record in self.store.by_index("owner", "job-uid")}


def record(name: str, version: int, phase: str = "Pending") -> PodRecord:
    return parse_pod(msgspec.json.encode(body(name, version, phase)))


class TestStore:
    def test_indexes_follow_object_changes(self) -> None:
        log = Log()
        pod = body("a", 1)
        log.store.update_from_watch(parse_pod(msgspec.json.encode(pod)))
        pod = body("a", 2) | {"spec": {"nodeName": "n1"}}
        log.store.update_from_watch(parse_pod(msgspec.json.encode(pod)))
        assert not log.store.by_index("node", None) and len(log.store.by_index("node", "n1")) == 1
        log.store.remove("uid-a", 3)
        assert (
            not log.store.by_index("node", "n1") and not log.store.by_index("owner", "job-uid") and len(log.store) == 0
        )

    def test_created_object_is_cached_before_the_watch_event(self) -> None:
        log = Log()
        log.store.advance(10)
        log.store.update_from_response(record("a", 11))
        assert log.names == {"a"}
        log.store.update_from_watch(record("a", 11))
        assert log.changes == [(None, "Pending")], "the watch's copy of the same version is no change"

    def test_late_response_does_not_restore_a_deleted_object(self) -> None:
        log = Log()
        log.store.update_from_watch(record("a", 11))
        log.store.remove("uid-a", 12)
        log.store.update_from_response(record("a", 11))
        assert log.names == set()

    def test_an_older_version_never_replaces_a_newer_one(self) -> None:
        log = Log()
        log.store.update_from_response(record("a", 20, "Running"))
        log.store.update_from_watch(record("a", 15, "Pending"))
        (pod,) = log.store.by_index("owner", "job-uid")
        assert pod.pod.phase == "Running"

    def test_list_removes_missing_objects_but_keeps_newer_ones(self) -> None:
        log = Log()
        log.store.update_from_watch(record("old", 5))
        log.store.update_from_response(record("young", 30))
        log.store.put(record("listed", 8))
        log.store.retain({"uid-listed"}, version=20)
        assert log.names == {"listed", "young"} and ("Pending", None) in log.changes


@dataclass
class Server:
    """This fake server replays scripted list and watch responses. A number in a watch script sets the clock."""

    lists: list[Page | Exception] = field(default_factory=list)
    streams: list[list[bytes | Exception | float]] = field(default_factory=list)
    now: float = 0.0
    since: list[str] = field(default_factory=list)
    """The watch requests started from these resourceVersions."""
    idle_timeouts: list[float] = field(default_factory=list)
    listed: int = 0
    idle: asyncio.Event = field(default_factory=asyncio.Event)
    """This event is set when the script is exhausted and the last watch is open."""

    async def pages(self) -> AsyncIterator[Page]:
        self.listed += 1
        answer = self.lists.pop(0)
        if isinstance(answer, Exception):
            raise answer
        yield answer

    async def stream(self, version: str, idle_timeout_seconds: float) -> AsyncGenerator[bytes]:
        self.since.append(version)
        self.idle_timeouts.append(idle_timeout_seconds)
        if not self.streams:
            self.idle.set()
            await asyncio.Event().wait()
        for line in self.streams.pop(0):
            if isinstance(line, Exception):
                raise line
            if isinstance(line, float):
                self.now = line
            else:
                yield line


@contextmanager
def watching(
    server: Server, log: Log, backoff_seconds: tuple[float, float] = (0.001, 0.002)
) -> Iterator[Watch[PodRecord]]:
    watch = Watch(
        "pods",
        log.store,
        parse_pod,
        server.pages,
        server.stream,
        backoff_seconds=backoff_seconds,
        clock=lambda: server.now,
    )
    task = asyncio.create_task(watch.run())
    try:
        yield watch
        assert not task.done(), "the watch has ended"
    finally:
        task.cancel()


async def wait_for_script(server: Server) -> None:
    async with asyncio.timeout(10):
        await server.idle.wait()


async def test_list_then_watch() -> None:
    server = Server()
    log = Log()
    server.lists = [page(body("a", 3), version=5)]
    server.streams = [[event("ADDED", body("b", 6)), event("MODIFIED", body("a", 7, "Running")), bookmark(50)]]
    with watching(server, log) as watch:
        await wait_for_script(server)
        assert watch.synced.is_set() and log.names == {"a", "b"}
    assert server.since == ["5", "50"], "the watch resumes from the bookmark"
    assert log.changes == [(None, "Pending"), (None, "Pending"), ("Pending", "Running")]


@pytest.mark.parametrize(
    "gone", [event("ERROR", {"code": 410, "message": "too old"}), Gone("410 too old")], ids=["in the stream", "answer"]
)
async def test_410_lists_again_and_deletes_what_vanished(gone: bytes | Exception) -> None:
    server = Server()
    log = Log()
    server.lists = [page(body("a", 3), body("b", 4), version=5), page(body("b", 4), version=90)]
    server.streams = [[gone]]
    with watching(server, log):
        await wait_for_script(server)
    assert server.since == ["5", "90"] and log.names == {"b"} and log.changes[-1] == ("Pending", None)


@pytest.mark.parametrize(
    "end",
    [
        Unavailable("connection reset"),
        event("ERROR", {"code": 500, "message": "etcd"}),
        b'{"type": "MODIFIED", "object": {"metadata"',
    ],
    ids=["broken", "error event", "cut line"],
)
async def test_interrupted_watch_resumes_from_the_last_event(
    end: bytes | Exception, caplog: pytest.LogCaptureFixture
) -> None:
    server = Server()
    log = Log()
    server.lists = [page(version=5)]
    server.streams = [[event("ADDED", body("a", 6)), bookmark(40), end], [end], [event("ADDED", body("b", 41))]]
    with watching(server, log):
        await wait_for_script(server)
    assert server.since == ["5", "40", "40", "41"] and server.listed == 1 and log.names == {"a", "b"}
    assert sum("interrupted" in line for line in caplog.messages) == 1, "logged once"


async def test_watch_progress_resets_the_backoff() -> None:
    """Some proxies regularly close healthy connections."""
    server = Server()
    log = Log()
    server.lists = [page(version=5)]
    server.streams = [[bookmark(number), Unavailable("cut")] for number in range(10, 24)]
    with watching(server, log, backoff_seconds=(0.01, 100.0)):
        await wait_for_script(server)


async def test_a_failing_list_is_tried_again() -> None:
    server = Server()
    log = Log()
    server.lists = [Unavailable("refused"), Gone("continue"), Gone("continue"), page(body("a", 3), version=5)]
    with watching(server, log) as watch:
        await wait_for_script(server)
        assert watch.synced.is_set() and log.names == {"a"}


async def test_unparsable_object_is_skipped(caplog: pytest.LogCaptureFixture) -> None:
    server = Server()
    log = Log()
    broken = body("broken", 6)
    broken["status"]["phase"] = 7
    server.lists = [page(broken, body("a", 3), version=5)]
    server.streams = [[event("MODIFIED", broken), event("ADDED", body("b", 8))]]
    with watching(server, log):
        await wait_for_script(server)
    assert log.names == {"a", "b"} and sum("cannot be parsed" in line for line in caplog.messages) == 1


async def test_idle_connection_is_not_progress() -> None:
    server = Server()
    log = Log()
    server.lists = [page(version=5)]
    server.streams = [[301.0, Unavailable("broken")]]
    with watching(server, log) as watch:
        await wait_for_script(server)
        assert watch.age() == 301, "opening the stream again counts for nothing"
        assert watch.stuck_seconds() == 0, "an API error does not fail the liveness probe"
    assert server.idle_timeouts == [70.0, 70.0], "the transport ends a stream that is silent for longer"


async def test_idle_timeout_without_missed_changes_is_not_a_failure(caplog: pytest.LogCaptureFixture) -> None:
    server = Server()
    log = Log()
    server.lists = [page(body("a", 3), version=5), page(body("a", 3), version=5)]
    server.streams = [[70.0, WatchTimeout("nothing came for 70 s")]]
    with watching(server, log) as watch:
        await wait_for_script(server)
        assert watch.age() == 0 and not caplog.messages, "the list says that nothing was missed"


async def test_watch_age_grows_if_changes_are_missed(caplog: pytest.LogCaptureFixture) -> None:
    server = Server()
    log = Log()
    server.lists = [page(body("a", 3), version=5), page(body("a", 9, "Running"), version=9), page(version=12)]
    server.streams = [[70.0, WatchTimeout("nothing came for 70 s")], [140.0, WatchTimeout("nothing came for 70 s")]]
    with watching(server, log) as watch:
        await wait_for_script(server)
        assert watch.age() == watch.stuck_seconds() == 140
    assert log.changes == [(None, "Pending"), ("Pending", "Running"), ("Running", None)], "nothing is missed for long"
    assert sum("missed 1 changes" in line for line in caplog.messages) == 2


async def test_bookmarks_are_progress() -> None:
    server = Server()
    log = Log()
    server.lists = [page(version=5)]
    now = [0.0]
    lines: asyncio.Queue[bytes] = asyncio.Queue()

    async def stream(version: str, idle_timeout_seconds: float) -> AsyncGenerator[bytes]:
        while True:
            yield await lines.get()

    watch = Watch("pods", log.store, parse_pod, server.pages, stream, clock=lambda: now[0])
    task = asyncio.create_task(watch.run())
    async with asyncio.timeout(10):
        await watch.synced.wait()
    now[0] = 200.0
    assert watch.age() == 200
    lines.put_nowait(bookmark(60))
    await eventually("the bookmark counts", lambda: watch.age() == 0)
    task.cancel()


def test_error_in_a_change_handler_does_not_stop_the_store() -> None:
    changed = Mock(side_effect=[RuntimeError("unexpected"), None])
    store: ObjectCache[PodRecord] = ObjectCache({}, changed)
    store.put(record("bad", 1))
    store.put(record("good", 2))
    assert len(store) == changed.call_count == 2


def test_unowned_objects_are_limited_for_each_namespace() -> None:
    store: ObjectCache[PodRecord] = ObjectCache({}, lambda before, after: None, lambda pod: pod.owner == "job-uid")
    strays = [replace(record(f"stray-{n}", 1), owner="") for n in range(MAX_UNOWNED_PER_NAMESPACE + 1)]
    assert [store.put(stray) for stray in strays].count(False) == 1
    assert store.put(record("owned", 1)) and store.put(replace(strays[-1], uid="elsewhere", namespace="other"))
    assert store.put(replace(strays[0], version=2)), "a cached object is still updated"
    store.remove(strays[0].uid)
    assert store.put(strays[-1])


def test_watches_of_different_namespaces_do_not_affect_each_other() -> None:
    store: ObjectCache[PodRecord] = ObjectCache({}, lambda before, after: None)
    record = parse_pod(msgspec.json.encode(body("p", 5)))
    store.advance(9, "other")
    store.update_from_response(record)
    store.retain([], 9, "other")
    assert len(store) == 1
    store.retain([], 9, record.namespace)
    store.update_from_response(record)
    assert len(store) == 0
