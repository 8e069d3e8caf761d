"""Tests for acquiring, renewing, losing and releasing the leader election Lease."""

import asyncio
import copy
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from ciuic_operator.connections.errors import AlreadyExists, Conflict, Forbidden, LeaseRefused, Unavailable
from ciuic_operator.connections.kube.client import Kube
from ciuic_operator.connections.kube.leader_election import Lease
from tools.processes.waiting import eventually

SECONDS = 0.5


@pytest.fixture(autouse=True)
async def virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the event loop in virtual time that jumps to the next timer, so that system load has no effect."""
    loop: Any = asyncio.get_running_loop()
    now = loop.time()
    select = loop._selector.select

    def advance(seconds: float | None) -> Any:
        nonlocal now
        now += seconds or 0.0
        return select(0)

    monkeypatch.setattr(loop, "time", lambda: now)
    monkeypatch.setattr(loop._selector, "select", advance)


@dataclass
class Server(Kube):
    """This fake API server stores one Lease."""

    body: dict[str, Any] | None = None
    version: int = 0
    failing: Exception | None = None
    writes: list[str] = field(default_factory=list)
    """This lists the holder identity of each write, in order."""
    reads: int = 0
    gone: set[str] = field(default_factory=set)
    """These pods are deleted. Each entry has the form namespace/name/UID."""

    async def get_lease(self, seconds: float) -> dict[str, Any] | None:
        self.reads += 1
        self._fail()
        return copy.deepcopy(self.body)

    async def create_lease(self, body: dict[str, Any], seconds: float) -> dict[str, Any]:
        self._fail()
        if self.body is not None:
            raise AlreadyExists("leases exists")
        return self._store(body)

    async def update_lease(self, body: dict[str, Any], seconds: float) -> dict[str, Any]:
        self._fail()
        if body["metadata"].get("resourceVersion") != str(self.version):
            raise Conflict("modified")
        return self._store(body)

    async def is_pod_gone(self, namespace: str, name: str, uid: str) -> bool:
        self._fail()
        return f"{namespace}/{name}/{uid}" in self.gone

    def _store(self, body: dict[str, Any]) -> dict[str, Any]:
        self.version += 1
        self.body = copy.deepcopy(body)
        self.body["metadata"]["resourceVersion"] = str(self.version)
        self.writes.append(body["spec"]["holderIdentity"])
        return copy.deepcopy(self.body)

    def _fail(self) -> None:
        if self.failing is not None:
            raise self.failing

    @property
    def spec(self) -> dict[str, Any]:
        assert self.body is not None
        spec: dict[str, Any] = self.body["spec"]
        return spec


def lease(server: Server, release: str = "ns/a", pod: str = "pod-1", process: str = "p1") -> Lease:
    clock = asyncio.get_running_loop().time
    return Lease(
        server, release=release, pod_name=f"{pod}-name", pod_uid=pod, process=process, seconds=SECONDS, clock=clock
    )


@contextmanager
def renewing(leader: Lease) -> Iterator[asyncio.Task[None]]:
    task = asyncio.create_task(leader.keep_renewing())
    try:
        yield task
    finally:
        task.cancel()


async def acquire_within(seconds: float, leader: Lease) -> None:
    async with asyncio.timeout(seconds):
        await leader.acquire()


async def test_a_free_lease_is_taken_and_renewed() -> None:
    server = Server()
    leader = lease(server)
    assert not leader.is_held()
    await leader.acquire()
    assert leader.is_held() and server.spec["holderIdentity"] == "ns/a/pod-1/p1"
    assert server.spec["leaseTransitions"] == 1
    assert server.body is not None and server.body["metadata"]["annotations"]["ciuic.io/release"] == "ns/a"
    renewed = server.spec["renewTime"]
    with renewing(leader):
        await eventually("renewed", lambda: server.spec["renewTime"] != renewed)
    assert server.spec["leaseTransitions"] == 1 and leader.is_held()


async def test_leadership_ends_before_the_lease_expires() -> None:
    server = Server()
    now = [0.0]
    leader = Lease(server, release="ns/a", pod_name="", pod_uid="p", process="1", seconds=30.0, clock=lambda: now[0])
    await leader.acquire()
    now[0] = 19.9
    assert leader.is_held()
    now[0] = 20.1
    assert not leader.is_held(), "ten seconds remain for writes in flight"


async def test_stale_lease_is_acquired_after_it_expires() -> None:
    server = Server()
    await lease(server, pod="dead").acquire()
    successor = lease(server, pod="pod-2")
    started = asyncio.get_running_loop().time()
    await acquire_within(5, successor)
    assert asyncio.get_running_loop().time() - started > 0.9, "the duration stored in the Lease applies"
    assert successor.is_held() and server.spec["leaseTransitions"] == 2


async def test_lease_of_a_deleted_pod_is_acquired_early() -> None:
    """A force-deleted pod cannot release the Lease, because its token is no longer valid."""
    server = Server(gone={"ns/dead-name/dead"})
    await lease(server, pod="dead").acquire()
    started = asyncio.get_running_loop().time()
    await acquire_within(5, lease(server, pod="pod-2"))
    assert 2 / 3 < asyncio.get_running_loop().time() - started < 0.8, "the stored duration is 1 s"


async def test_pod_annotation_of_a_previous_holder_is_ignored() -> None:
    server = Server(gone={"ns/old-name/old"})
    await lease(server, pod="old").acquire()
    assert server.body is not None
    server.body["spec"]["holderIdentity"] = "ns/a/new/p1"
    started = asyncio.get_running_loop().time()
    await acquire_within(5, lease(server, pod="pod-2"))
    assert asyncio.get_running_loop().time() - started > 0.9, "the Lease must expire first"


async def test_deleted_pod_keeps_the_lease_while_it_renews() -> None:
    """The API server caches a token for a few seconds after its pod is deleted."""
    server = Server(gone={"ns/pod-1-name/pod-1"})
    holder = lease(server)
    await holder.acquire()
    with renewing(holder), pytest.raises(TimeoutError):
        await acquire_within(2.5, lease(server, pod="pod-2"))


async def test_candidate_waits_for_a_running_leader_of_the_same_release() -> None:
    server = Server()
    holder = lease(server)
    second = lease(server, pod="pod-2")
    await holder.acquire()
    with renewing(holder):
        with pytest.raises(TimeoutError):
            await acquire_within(2.5, second)
        assert set(server.writes) == {"ns/a/pod-1/p1"}
        await holder.release()
        assert not holder.is_held()
        await acquire_within(5, second)
    assert second.is_held()


async def test_running_leader_of_another_release_is_reported() -> None:
    server = Server()
    holder = lease(server, release="prod/first")
    await holder.acquire()
    with renewing(holder), pytest.raises(LeaseRefused, match=r"release prod/first .*uninstall one of the two"):
        await acquire_within(5, lease(server, release="test/second", pod="pod-9"))
    assert set(server.writes) == {"prod/first/pod-1/p1"}


async def test_a_dead_holder_of_another_release_is_replaced() -> None:
    server = Server()
    await lease(server, release="prod/first").acquire()
    second = lease(server, release="test/second", pod="pod-9")
    await acquire_within(5, second)
    assert second.is_held() and server.body is not None
    assert server.body["metadata"]["annotations"]["ciuic.io/release"] == "test/second"


async def test_a_restarted_container_need_not_wait() -> None:
    server = Server()
    await lease(server, process="p1").acquire()
    again = lease(server, process="p2")
    await again.acquire()
    assert again.is_held() and server.reads == 2


async def test_processes_outside_a_cluster_do_not_share_an_identity() -> None:
    server = Server()
    await lease(server, pod="", process="p1").acquire()
    with pytest.raises(TimeoutError):
        await acquire_within(SECONDS * 0.5, lease(server, pod="", process="p2"))


async def test_released_lease_is_available_immediately() -> None:
    server = Server()
    leader = lease(server, release="prod/first")
    await leader.acquire()
    await leader.release()
    await lease(server, release="test/second", pod="pod-9").acquire()
    assert server.reads == 2


async def test_a_lease_that_another_took_is_lost() -> None:
    server = Server()
    leader = lease(server)
    await leader.acquire()
    with renewing(leader) as renewal:
        taken = copy.deepcopy(server.body)
        assert taken is not None
        taken["spec"]["holderIdentity"] = "ns/b/x/y"
        await server.update_lease(taken, 1.0)
        reads = server.reads
        await asyncio.wait_for(renewal, 5)
        assert server.reads == reads + 1, "the loss is detected with a single read"
    assert not leader.is_held()
    await leader.release()
    assert server.spec["holderIdentity"] == "ns/b/x/y", "another holder's Lease is not released"


async def test_lease_is_released_after_a_lost_renewal_response() -> None:
    """The renewal was stored, so the release conflicts at first and must be retried."""
    server = Server()
    leader = lease(server)
    await leader.acquire()
    assert server.body is not None
    await server.update_lease(server.body, 1.0)
    await leader.release()
    assert server.spec["holderIdentity"] == ""


async def test_release_without_leadership_writes_nothing() -> None:
    server = Server()
    await lease(server).release()
    assert server.writes == []


async def test_concurrent_annotation_does_not_lose_the_lease() -> None:
    server = Server()
    leader = lease(server)
    await leader.acquire()
    with renewing(leader) as renewal:
        touched = copy.deepcopy(server.body)
        assert touched is not None
        touched["metadata"]["annotations"]["note"] = "x"
        await server.update_lease(touched, 1.0)
        written = len(server.writes)
        await eventually("renewed", lambda: len(server.writes) > written)
        assert not renewal.done() and leader.is_held()


async def test_lapsed_lease_is_resumed_if_no_other_process_took_it() -> None:
    server = Server()
    leader = lease(server)
    await leader.acquire()
    with renewing(leader) as renewal:
        server.failing = Unavailable("no answer")
        await asyncio.sleep(SECONDS * 0.8)
        assert not leader.is_held() and not leader.has_expired()
        await asyncio.sleep(SECONDS * 10)
        assert leader.has_expired()
        server.failing = None
        await asyncio.sleep(SECONDS * 0.2)
        assert leader.is_held() and not renewal.done() and server.spec["leaseTransitions"] == 1


@pytest.mark.parametrize("error", [Unavailable("no answer"), Forbidden("the API server has not loaded its roles yet")])
async def test_acquire_retries_errors(error: Exception) -> None:
    server = Server(failing=error)
    acquiring = asyncio.create_task(lease(server).acquire())
    await asyncio.sleep(0.1)
    assert not acquiring.done()
    server.failing = None
    await asyncio.wait_for(acquiring, 2)


@dataclass
class SlowServer(Server):
    write_seconds: float = 0.0

    async def update_lease(self, body: dict[str, Any], seconds: float) -> dict[str, Any]:
        await asyncio.sleep(min(seconds, self.write_seconds))
        if seconds < self.write_seconds:
            raise Unavailable("no answer")
        return await super().update_lease(body, seconds)


@pytest.mark.parametrize("write_seconds", [6, 30])
async def test_lease_is_extended_only_while_the_api_server_is_slow(write_seconds: float) -> None:
    server = SlowServer(write_seconds=write_seconds)
    clock = asyncio.get_running_loop().time
    leader = Lease(server, release="ns/a", pod_name="", pod_uid="p", process="1", seconds=15, clock=clock)
    await leader.acquire()
    with renewing(leader):
        await asyncio.sleep(3 * write_seconds)
        standby = asyncio.create_task(lease(server, pod="standby").acquire())
        for _ in range(150):
            await asyncio.sleep(1)
            assert leader.is_held()
        assert standby.cancel(), "the standby is still waiting"
        server.write_seconds = 0
        await asyncio.sleep(240)
        assert server.spec["leaseDurationSeconds"] == 15


class UnreliableLink:
    """One process's connection to the server. Requests and responses are delayed or lost, sometimes for a long time."""

    def __init__(self, server: Server, rng: random.Random) -> None:
        self._server = server
        self._rng = rng
        self._broken_until = 0.0

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: Any) -> Any:
            await self._travel()
            result = await getattr(self._server, name)(*arguments)
            await self._travel()
            return result

        return call

    async def _travel(self) -> None:
        now = asyncio.get_running_loop().time()
        if now >= self._broken_until and self._rng.random() < 0.02:
            self._broken_until = now + self._rng.uniform(0, 240)  # This is twice the longest Lease.
        await asyncio.sleep(self._rng.choice([0.01] * 30 + [2.0, 20.0]))  # The longest delay is a frozen process.
        if now < self._broken_until:
            raise Unavailable("no answer")


@pytest.mark.parametrize("seed", range(4))
async def test_two_processes_never_hold_the_lease_at_once(seed: int) -> None:
    """Pod 0 counts as force-deleted, although its process still runs."""
    server = Server(gone={"ns/name/0"})
    rng = random.Random(seed)
    clock = asyncio.get_running_loop().time
    leases = [
        Lease(
            cast(Kube, UnreliableLink(server, rng)),
            release="ns/a",
            pod_name="name",
            pod_uid=uid,
            process="p",
            seconds=15,
            clock=clock,
        )
        for uid in "012"
    ]

    async def compete(candidate: Lease) -> None:
        while True:
            await candidate.acquire()
            await candidate.keep_renewing()

    tasks = [asyncio.create_task(compete(candidate)) for candidate in leases]
    for _ in range(9000):
        await asyncio.sleep(0.5)
        assert sum(candidate.is_held() for candidate in leases) <= 1
    assert server.spec["leaseTransitions"] > 5 and not any(task.done() for task in tasks)
    for task in tasks:
        task.cancel()
