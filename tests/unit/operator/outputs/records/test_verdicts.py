"""Tests for which findings become verdicts about nodes, how many are kept, and whom they affect."""

from datetime import timedelta
from typing import Any

import pytest

from ciuic_api.signatures import FABRIC_MANAGER_DOWN, GPU_ACCESS_LOST
from ciuic_api.status.job import ExcludedNode, ExclusionReason, Failure
from ciuic_api.verdicts import MAX_VERDICTS, Verdict, VerdictPolicy, VerdictRecord, parse_node_record
from ciuic_api.wire.messages import GpuFault
from ciuic_operator import planner
from ciuic_operator.model.world import Node
from ciuic_operator.outputs.records.verdicts import MAX_NODES_PER_POD, find_verdicts, select_bad_nodes, update_record
from ciuic_operator.watchdog.faults import find_gpu_faults
from tests.support.builders import NOW, PODS, job, pod, quiesced_report, restarting, status, training_report, world

DAY = timedelta(days=1)


def make_verdict(node: str, namespace: str = "team", age_seconds: int = 0, **fields: Any) -> Verdict:
    at = NOW - timedelta(seconds=age_seconds)
    return Verdict.model_validate({"node": node, "problem": "GpuFault", "namespace": namespace, "at": at} | fields)


def make_record(*verdicts: Verdict, **policy: Any) -> VerdictRecord:
    return VerdictRecord(policy=VerdictPolicy(**policy), verdicts=verdicts)


def add(record: VerdictRecord, *findings: Verdict) -> tuple[Verdict, ...]:
    return update_record(record, findings, lambda node: node != "deleted", NOW).verdicts


def make_exclusion(reason: ExclusionReason) -> ExcludedNode:
    return ExcludedNode(node="node1", reason=reason, message="text from a tenant", until="2026-12-01T12:00:00Z")


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({}, FABRIC_MANAGER_DOWN.name),
        ({"signature": "text from a tenant"}, "GpuFault"),
        ({"is_verified": False}, None),
        ({"signature": GPU_ACCESS_LOST.name}, None),
        ({"node": "a-node-without-a-pod"}, None),
    ],
)
def test_only_a_verified_failure_of_the_node_is_a_verdict(fields: dict[str, Any], problem: str | None) -> None:
    base = {"reason": "GpuFault", "cause": "", "at": "", "node": "node1", "signature": FABRIC_MANAGER_DOWN.name}
    after = status(failure_history=(Failure.model_validate(base | {"is_verified": True} | fields),))
    expected = [make_verdict("node1", problem=problem)] if problem else []
    assert find_verdicts(world(job(status()), PODS), after) == expected
    assert find_verdicts(world(job(after), PODS), after) == [], "an old failure must not undo a cleared verdict"


@pytest.mark.parametrize(("broken_slots", "nodes"), [((1,), ["node1"]), ((0, 1), [])])
def test_fault_on_every_node_is_no_verdict(broken_slots: tuple[int, ...], nodes: list[str]) -> None:
    faults = (GpuFault(gpu=0, xid=79),)
    reports = {slot: training_report(slot, gpu_faults=faults if slot in broken_slots else ()) for slot in (0, 1)}
    before = world(job(status()), PODS, reports)
    signature = next(find_gpu_faults(before)).signature
    name = signature.name if signature is not None else None
    failure = Failure(reason="GpuFault", cause="", at="", node="node1", signature=name, is_verified=True)
    assert [verdict.node for verdict in find_verdicts(before, status(failure_history=(failure,)))] == nodes


@pytest.mark.parametrize("reason", ExclusionReason)
def test_only_a_measured_exclusion_is_a_verdict(reason: ExclusionReason) -> None:
    after = status(excluded_nodes=(make_exclusion(reason),))
    is_measured = reason in ("PodLost", "NetworkPartition", "PreflightFailed")
    expected = [make_verdict("node1", problem=str(reason))] if is_measured else []
    assert find_verdicts(world(job(status()), PODS), after) == expected
    assert find_verdicts(world(job(after), PODS), after) == []


@pytest.mark.parametrize(("phase", "nodes"), [("Running", ["node1"]), ("Pending", [])])
def test_broken_gpu_before_the_start_is_a_verdict_if_the_kubelet_started_the_pod(phase: str, nodes: list[str]) -> None:
    known = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "node1", "free")}
    reports = {0: quiesced_report(0, 2), 1: quiesced_report(1, 2, gpu_faults=(GpuFault(gpu=0, xid=79),))}
    before = world(job(restarting()), PODS, reports, nodes=known, free_nodes={"free": known["free"]})
    after = planner.plan(before).status
    observed = world(before.job, (pod(0), pod(1, phase=phase)), reports)
    assert [verdict.node for verdict in find_verdicts(observed, after)] == nodes


def test_verdict_affects_other_namespaces_only_if_confirmed_or_shared() -> None:
    verdicts = make_verdict("own"), make_verdict("other", "b"), make_verdict("confirmed", "b", confirmed_at=NOW)
    assert select_bad_nodes(make_record(*verdicts), "team", NOW) == ("own", "confirmed")
    assert select_bad_nodes(make_record(*verdicts, shared=True), "team", NOW) == ("own", "other", "confirmed")
    assert select_bad_nodes(make_record(*verdicts), "team", NOW + DAY) == ()


def test_verdicts_end_when_they_expire_or_their_node_is_deleted() -> None:
    confirmed = make_verdict("confirmed", age_seconds=90_000, confirmed_at=NOW)
    record = make_record(make_verdict("old", age_seconds=86_400), make_verdict("deleted"), confirmed)
    assert add(record) == (confirmed,)
    assert add(make_record(confirmed, max_per_namespace=0), make_verdict("new")) == ()


def test_repeated_report_renews_only_an_older_unconfirmed_verdict() -> None:
    recent = make_verdict("a", age_seconds=5)
    confirmed = make_verdict("b", age_seconds=600, confirmed_at=NOW)
    record = make_record(recent, confirmed, make_verdict("c", age_seconds=600))
    assert set(add(record, *map(make_verdict, "abc"))) == {recent, confirmed, make_verdict("c")}


def test_flood_from_one_namespace_keeps_its_newest_and_displaces_nothing_else() -> None:
    others = make_verdict("x", "b", 900), make_verdict("y", age_seconds=900, confirmed_at=NOW)
    flood = [make_verdict(f"n{age}", age_seconds=age) for age in range(500)]
    assert set(add(make_record(*others), *flood)) == {*others, *flood[:8]}


def test_full_record_is_shared_fairly() -> None:
    modest = make_verdict("x", "modest", 900)
    flood = [make_verdict(f"n{tenant}-{age}", f"t{tenant}", age) for tenant in range(50) for age in range(8)]
    kept = add(make_record(modest), *flood)
    assert len(kept) == MAX_VERDICTS and modest in kept
    selected = select_bad_nodes(make_record(*kept, shared=True), "modest", NOW)
    assert len(selected) == MAX_NODES_PER_POD and "x" in selected


def test_unreadable_verdict_does_not_hide_the_others() -> None:
    verdict = make_verdict("a")
    body = {"record": {"verdicts": [verdict.to_json() | {"at": "yesterday"}, verdict.to_json()]}}
    assert parse_node_record(body).verdicts == (verdict,)
