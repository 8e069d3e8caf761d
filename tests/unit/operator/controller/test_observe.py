"""Tests for building a World from caches, agent reports and direct API reads."""

from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from ciuic_api.names import NO_SLOT
from ciuic_api.wire.messages import AgentState, GpuFault, Owner, Report, RunState, StoreState
from ciuic_operator.connections.errors import KubeError, NotFound, Unavailable
from ciuic_operator.connections.kube.client import JobKey, PodEvent
from ciuic_operator.connections.kube.informer import ObjectCache
from ciuic_operator.connections.kube.objects import POD_INDEXES, NodeRecord, PodRecord, parse_pod
from ciuic_operator.controller.claims import ClaimCache
from ciuic_operator.controller.job_cache import JobCache
from ciuic_operator.controller.move_permits import MovePermits
from ciuic_operator.controller.node_health import NodeHealth
from ciuic_operator.controller.observe import (
    EVENT_POLL_SECONDS,
    OWNER_TTL_SECONDS,
    WARNING_TTL_SECONDS,
    CreationErrors,
    Observation,
    Observer,
)
from ciuic_operator.model.receivers import Receiver, ReceiverType
from ciuic_operator.model.status import timestamp
from ciuic_operator.model.world import Agent, Node
from tests.support.kube_objects import job_body, pod_body

NOW = datetime(2026, 11, 30, tzinfo=UTC)


@dataclass
class Sources:
    """These fakes provide all of the observer's inputs."""

    body: dict[str, Any] = field(default_factory=lambda: job_body("u", 5))
    agents: dict[str, Agent] = field(default_factory=dict)
    existing: list[str] = field(default_factory=list)
    """A job list returns these UIDs."""
    lists: int = 0
    live_pods: dict[str, PodRecord] = field(default_factory=dict)
    creation_errors: CreationErrors = field(default_factory=lambda: CreationErrors(lambda: 0.0))
    warnings: tuple[PodEvent, ...] = ()
    events_error: KubeError | None = None
    event_reads: list[str] = field(default_factory=list)
    """The observer fetched the events of the pods with these UIDs."""
    now: float = 0.0

    def __post_init__(self) -> None:
        self.jobs = JobCache()
        self.body.setdefault("status", {}).setdefault("nextIncarnation", 2)
        self.jobs.update(self.body)
        self.pods: ObjectCache[PodRecord] = ObjectCache(POD_INDEXES, lambda before, after: None)
        self.nodes: ObjectCache[NodeRecord] = ObjectCache({"name": lambda r: r.node.name}, lambda before, after: None)
        self.observer = Observer(
            jobs=self.jobs,
            pods=self.pods,
            nodes=self.nodes,
            agents=lambda uid: self.agents,
            server_uptime=lambda: 12.0,
            list_jobs=self.list_jobs,
            read_pod=self.read_pod,
            pod_events=self.pod_events,
            schedulers=AsyncMock(return_value={}),
            claims=ClaimCache(AsyncMock()),
            node_health=NodeHealth(self.nodes, ObjectCache({"node": lambda r: r.node}, lambda before, after: None)),
            move_permits=MovePermits(),
            creation_errors=self.creation_errors,
            cluster="here",
            receivers=(Receiver(name="oncall", type=ReceiverType.SLACK, namespaces=("*",)),),
            server_identity="wss://agent-server:8443/v1/agent#1",
            secret=b"secret",
            now=lambda: NOW,
            clock=lambda: self.now,
        )

    async def list_jobs(self) -> tuple[int, tuple[JobKey, ...]]:
        self.lists += 1
        return 9, tuple(JobKey(namespace="x", name=uid, uid=uid, resource_version="1") for uid in self.existing)

    async def read_pod(self, namespace: str, name: str) -> PodRecord:
        if name not in self.live_pods:
            raise NotFound(name)
        return self.live_pods[name]

    async def pod_events(self, namespace: str, uid: str) -> tuple[PodEvent, ...]:
        self.event_reads.append(uid)
        if self.events_error is not None:
            raise self.events_error
        return self.warnings

    def pod(self, name: str, **fields: Any) -> PodRecord:
        record = parse_pod(msgspec.json.encode(pod_body(name, **fields)))
        self.pods.update_from_watch(record)
        return record

    def agent(self, name: str, **fields: Any) -> None:
        report = Report(boot="b", sequence=1, incarnation=0, attempt=0, state=AgentState.QUIESCED, **fields)
        uid = f"uid-{name}"
        self.agents[uid] = Agent(pod_uid=uid, report=report, connected=True, heartbeat_age_seconds=0.5)

    async def collect(self) -> Observation:
        observation = await self.observer.observe("u")
        assert observation is not None
        return observation


def owned(uid: str = "former", cluster: str = "here") -> RunState:
    return RunState(store=StoreState.OK, owner=Owner(uid=uid, cluster=cluster))


async def test_world_contains_the_pods_agents_and_nodes_of_the_job() -> None:
    sources = Sources()
    sources.pod("tiny-1-1", slot=1, incarnation=1, spec={"nodeName": "n1"})
    sources.pod("tiny-0-0", slot=0, incarnation=0)
    sources.agent("tiny-0-0")
    sources.agent("stranger")
    sources.nodes.update_from_watch(NodeRecord(uid="n", version=1, node=Node(name="n1", ready=True, unreachable=False)))
    sources.nodes.update_from_watch(NodeRecord(uid="m", version=1, node=Node(name="n2", ready=True, unreachable=False)))
    observation = await sources.collect()
    world = observation.world
    assert observation.parsed.version == "5"
    assert [pod.name for pod in world.pods] == ["tiny-0-0", "tiny-1-1"]
    assert set(world.agents) == {"uid-tiny-0-0"}, "only agents of pods that are this job's"
    assert set(world.nodes) == {"n1"}
    assert world.now == NOW and world.cluster == "here" and world.server_uptime_seconds == 12.0
    assert world.owner_alive is None and world.foreign_pods == () and world.pod_rejection == ""
    assert await sources.observer.observe("missing") is None


async def test_terminating_excluded_node_is_still_observed() -> None:
    """The node no longer runs any of the job's pods."""
    avoided = [
        {"node": "n1", "message": "", "until": "2026-12-01T00:00:00Z", "reason": reason}
        for reason in ("Terminating", "PodLost")
    ]
    sources = Sources(job_body("u", 5, status={"excludedNodes": [avoided[0], avoided[1] | {"node": "n2"}]}))
    for name in ("n1", "n2"):
        node = Node(name=name, ready=True, unreachable=False, cordoned=True)
        sources.nodes.update_from_watch(NodeRecord(uid=name, version=1, node=node))
    assert set((await sources.collect()).world.nodes) == {"n1"}


async def test_free_nodes_are_listed_after_a_recent_failure_or_gpu_fault() -> None:
    async def free(*faults: GpuFault, **status: Any) -> set[str]:
        sources = Sources(body=job_body("u", 5) | {"status": status})
        sources.pod("tiny-0-0", slot=0, incarnation=0, spec={"nodeName": "taken"})
        sources.pod("other-0-0", owner="other", job="other", spec={"nodeName": "taken too"})
        sources.pod("past-0-0", owner="past", job="past", spec={"nodeName": "free"}, status={"phase": "Succeeded"})
        sources.pod("forged", owner="missing", job="x", spec={"nodeName": "free"})
        for name in ("other", "past"):
            sources.jobs.update(job_body(name, 5, name, status={"nextIncarnation": 1}))
        states: dict[str, dict[str, Any]] = {
            "taken": {},
            "taken too": {},
            "free": {},
            "unready": {"ready": False},
            "silent": {"unreachable": True},
            "cordoned": {"cordoned": True},
        }
        for name, state in states.items():
            node = replace(Node(name=name, ready=True, unreachable=False), **state)
            sources.nodes.update_from_watch(NodeRecord(uid=name, version=1, node=node))
        sources.agent("tiny-0-0", gpu_faults=faults)
        return set((await sources.collect()).world.free_nodes)

    def failure(minutes_ago: float) -> dict[str, Any]:
        at = timestamp(NOW - timedelta(minutes=minutes_ago))
        return {"at": at, "reason": "RankKilled", "cause": "", "countsTowardLimit": True, "step": 1}

    assert await free() == set()
    assert await free(failureHistory=[failure(59)]) == {"free"}
    assert await free(failureHistory=[failure(61)]) == set()
    assert await free(GpuFault(gpu=0, xid=95)) == {"free"}


async def test_pods_with_another_owner_are_not_adopted() -> None:
    sources = Sources()
    sources.pod("tiny-0-0", owner="old")
    sources.pod("tiny-1-1", owner="", slot=1)
    sources.pod("other-0-0", owner="old", job="other")
    sources.pod("tiny-x", slot=NO_SLOT)
    world = (await sources.collect()).world
    assert world.pods == () and world.foreign_pods == ("tiny-0-0", "tiny-1-1")


@pytest.mark.parametrize(("namespace", "incarnation"), [("hostile", 1), ("team", 2)])
async def test_pod_with_a_forged_owner_is_ignored(namespace: str, incarnation: int) -> None:
    sources = Sources()
    genuine = sources.pod("tiny-0-0")
    sources.pod("forged", incarnation=incarnation, metadata={"namespace": namespace})
    sources.agent("forged")
    world = (await sources.collect()).world
    assert (world.pods, world.agents, world.foreign_pods) == ((genuine.pod,), {}, ())


async def test_conflicting_pod_that_cannot_terminate_does_not_block_the_job() -> None:
    """No kubelet can finish deleting the pod, and the next incarnation has a different name."""
    sources = Sources()
    for node, unreachable, grace_ends in (
        ("lost", True, NOW),
        ("well", False, NOW),
        ("stuck", False, NOW - timedelta(minutes=2)),
    ):
        ending = {"deletionTimestamp": timestamp(grace_ends)}
        sources.nodes.update_from_watch(
            NodeRecord(uid=node, version=1, node=Node(name=node, ready=True, unreachable=unreachable))
        )
        sources.pod(f"tiny-{node}", owner="old", spec={"nodeName": node}, metadata=ending)
        taken = pod_body(f"taken-{node}", owner="x", job="x", spec={"nodeName": node}, metadata=ending)
        sources.live_pods[f"taken-{node}"] = parse_pod(msgspec.json.encode(taken))
        sources.creation_errors.record_name_conflict("u", f"taken-{node}")
    assert (await sources.collect()).world.foreign_pods == ("taken-well", "tiny-well")


async def test_finished_conflicting_pod_does_not_block_the_job() -> None:
    """The pod's job was deleted with `--cascade=orphan` to keep the logs."""
    sources = Sources()
    for phase in ("Succeeded", "Failed"):
        sources.pod(f"tiny-{phase.lower()}", owner="old", status={"phase": phase})
    assert (await sources.collect()).world.foreign_pods == ()


async def test_name_conflict_is_tracked_until_the_pod_is_deleted() -> None:
    sources = Sources()
    stranger = parse_pod(msgspec.json.encode(pod_body("tiny-0-0", owner="x", job="unlabelled")))
    sources.live_pods["tiny-0-0"] = stranger
    sources.creation_errors.record_name_conflict("u", "tiny-0-0")
    assert (await sources.collect()).world.foreign_pods == ("tiny-0-0",)
    assert (await sources.collect()).world.foreign_pods == ("tiny-0-0",)
    del sources.live_pods["tiny-0-0"]
    assert (await sources.collect()).world.foreign_pods == ()
    sources.live_pods["tiny-0-0"] = stranger
    assert (await sources.collect()).world.foreign_pods == (), "a cleared conflict is not rechecked"


async def test_world_includes_the_pod_rejection() -> None:
    sources = Sources()
    sources.creation_errors.set_rejection("u", "exceeded quota")
    assert (await sources.collect()).world.pod_rejection == "exceeded quota"


class TestOwner:
    """Slot 0 reports the run's owner, and the observer asks the API server whether that job still exists."""

    @pytest.mark.parametrize(("existing", "alive"), [(["former"], True), (["unrelated"], False)])
    async def test_a_former_owner_is_looked_up(self, existing: list[str], alive: bool) -> None:
        sources = Sources(existing=existing)
        sources.pod("tiny-0-0")
        sources.agent("tiny-0-0", run=owned())
        assert (await sources.collect()).world.owner_alive is alive and sources.lists == 1

    @pytest.mark.parametrize("run", [None, owned("u"), owned(cluster="elsewhere"), RunState(store=StoreState.OK)])
    async def test_no_lookup_without_another_owner_in_this_cluster(self, run: RunState | None) -> None:
        sources = Sources()
        sources.pod("tiny-0-0")
        sources.agent("tiny-0-0", run=run)
        assert (await sources.collect()).world.owner_alive is None and sources.lists == 0

    async def test_changing_owners_cause_one_lookup_until_the_job_is_forgotten(self) -> None:
        sources = Sources()
        sources.pod("tiny-0-0")
        for uid, alive in (("first", False), ("second", None), ("third", None)):
            sources.agent("tiny-0-0", run=owned(uid))
            assert (await sources.collect()).world.owner_alive is alive and sources.lists == 1
        sources.observer.forget("u")
        assert (await sources.collect()).world.owner_alive is False and sources.lists == 2

    async def test_only_slot_zero_reports_the_owner(self) -> None:
        sources = Sources()
        sources.pod("tiny-1-1", slot=1)
        sources.agent("tiny-1-1", run=owned())
        assert (await sources.collect()).world.owner_alive is None

    async def test_only_an_existing_owner_is_rechecked(self) -> None:
        sources = Sources(existing=["former"])
        sources.pod("tiny-0-0")
        sources.agent("tiny-0-0", run=owned())
        await sources.collect()
        sources.existing = []
        sources.now = OWNER_TTL_SECONDS - 1
        assert (await sources.collect()).world.owner_alive is True and sources.lists == 1
        sources.now = OWNER_TTL_SECONDS + 1
        assert (await sources.collect()).world.owner_alive is False and sources.lists == 2
        sources.now = 1e6
        assert (await sources.collect()).world.owner_alive is False and sources.lists == 2


class TestStartupWarnings:
    """Only a pod's events explain why it is stuck in ContainerCreating."""

    def waiting(self, seconds: float = EVENT_POLL_SECONDS + 1, waiting_reason: str = "ContainerCreating") -> Sources:
        sources = Sources()
        container = {"name": "trainer", "state": {"waiting": {"reason": waiting_reason}}}
        sources.pod(
            "tiny-0-0",
            metadata={"creationTimestamp": (NOW - timedelta(seconds=seconds)).isoformat()},
            spec={"nodeName": "n1"},
            status={"phase": "Pending", "containerStatuses": [container]},
        )
        sources.warnings = (
            self.warning("FailedMount", "not yet", 20),
            self.warning("FailedMount", "no configmap helo", 3),
            self.warning("FailedScheduling", "pod group is not ready", 2),
        )
        return sources

    @staticmethod
    def warning(reason: str, message: str, seconds_ago: float) -> PodEvent:
        return PodEvent(
            type="Warning", reason=reason, message=message, last_timestamp=NOW - timedelta(seconds=seconds_ago)
        )

    @pytest.mark.parametrize(
        ("error", "progress"), [("NetworkNotReady", "Pulling"), ("FailedAttachVolume", "SuccessfulAttachVolume")]
    )
    @pytest.mark.parametrize("seconds_ago", [50, 51])
    async def test_progress_supersedes_an_earlier_error(self, error: str, progress: str, seconds_ago: int) -> None:
        sources = self.waiting()
        advances = PodEvent(reason=progress, message="", last_timestamp=NOW - timedelta(seconds=50))
        sources.warnings = (self.warning(error, "not yet", seconds_ago), advances)
        assert (await sources.collect()).world.startup_warnings == {}

    @pytest.mark.parametrize("reason", ["FailedToRetrieveImagePullSecret", "DNSConfigForming", "SomethingNew"])
    @pytest.mark.parametrize("is_blocked", [False, True])
    async def test_tolerated_warning_is_no_error_and_hides_none(self, reason: str, is_blocked: bool) -> None:
        sources = self.waiting()
        sources.warnings = (*(sources.warnings if is_blocked else ()), self.warning(reason, "tolerated", 1))
        warnings = (await sources.collect()).world.startup_warnings
        assert list(warnings.values()) == ["FailedMount: no configmap helo"] * is_blocked

    @pytest.mark.parametrize(("failed_seconds_ago", "is_pulling"), [(51, True), (49, False)])
    async def test_new_pull_is_seen_behind_an_old_error(self, failed_seconds_ago: int, is_pulling: bool) -> None:
        sources = self.waiting(60, "ImagePullBackOff")
        pulls = PodEvent(reason="Pulling", message="a large image", last_timestamp=NOW - timedelta(seconds=50))
        sources.warnings = (self.warning("Failed", "Error: ImagePullBackOff", failed_seconds_ago), pulls)
        assert (await sources.collect()).world.is_pulling_again is is_pulling

    async def test_latest_warning_is_cached_and_refreshed(self) -> None:
        sources = self.waiting()
        for _ in range(2):
            assert (await sources.collect()).world.startup_warnings == {
                "uid-tiny-0-0": "FailedMount: no configmap helo"
            }
        assert sources.event_reads == ["uid-tiny-0-0"]
        sources.now = EVENT_POLL_SECONDS + 1
        sources.warnings = ()
        assert (await sources.collect()).world.startup_warnings == {}

    async def test_event_list_error_does_not_block_planning(self) -> None:
        sources = self.waiting()
        sources.events_error = Unavailable("GET /events: 429")
        for _ in range(2):
            assert (await sources.collect()).world.startup_warnings == {}
        assert sources.event_reads == ["uid-tiny-0-0"], "the retry waits for the poll interval"

    async def test_events_of_a_deleted_job_are_dropped(self) -> None:
        sources = self.waiting()
        await sources.collect()
        sources.observer.forget("u")
        sources.warnings = ()
        assert (await sources.collect()).world.startup_warnings == {}

    @pytest.mark.parametrize("clock_offset_seconds", [-3600, 3600])
    async def test_warning_expires_whatever_the_clock_of_its_node(self, clock_offset_seconds: int) -> None:
        sources = self.waiting()
        sources.warnings = (self.warning("FailedMount", "not repeated", clock_offset_seconds),)
        assert (await sources.collect()).world.startup_warnings
        sources.now = WARNING_TTL_SECONDS + 1
        assert (await sources.collect()).world.startup_warnings == {}

    @pytest.mark.parametrize(
        ("seconds", "waiting_reason"), [(2, "ContainerCreating"), (60, "CreateContainerConfigError")]
    )
    async def test_events_are_not_fetched_for_new_pods_or_known_causes(
        self, seconds: float, waiting_reason: str
    ) -> None:
        sources = self.waiting(seconds, waiting_reason)
        assert (await sources.collect()).world.startup_warnings == {} and sources.event_reads == []
