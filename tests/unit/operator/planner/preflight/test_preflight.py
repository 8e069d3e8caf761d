"""Tests of the comparison of pods, the interface selection and the all-reduce benchmark."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec.structs import replace as change

from ciuic_api.reasons import Reason
from ciuic_api.signatures import FABRIC_MANAGER_DOWN
from ciuic_api.status.job import JobStatus
from ciuic_api.status.preflight import PreflightStatus
from ciuic_api.wire.messages import GpuFault
from ciuic_api.wire.preflight import BenchmarkResult, Interface, Preflight, PreflightProblem, Probe
from ciuic_operator.model.status import update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner import plan
from ciuic_operator.planner.placement.node_exclusion import needs_free_nodes
from ciuic_operator.planner.preflight.gate import _check_selection
from ciuic_operator.planner.preflight.interfaces import NetworkSelection, select_interface
from ciuic_operator.watchdog.faults import find_gpu_faults
from tests.support.builders import get_warning_text, pod, quiesced_report, world
from tests.unit.operator.planner.worlds import build_world


def list_codes(result: JobStatus) -> list[str]:
    assert result.preflight is not None
    return [finding.code for finding in result.preflight.findings]


@pytest.mark.parametrize(
    ("fact", "spec", "starts", "codes"),
    [
        ("torch", {}, False, ["VersionMismatch"]),
        ("torch", {"preflight": {"mode": "Warn"}}, True, ["VersionMismatch"]),
        ("torch", {"preflight": {"mode": "Disabled"}}, True, []),
        ("driver", {}, True, ["DriverMismatch"]),
        ("THP", {}, True, ["HugePagesMismatch"]),
        ("MTU", {}, True, ["MtuMismatch"]),
        ("MTU", {"network": {"interface": "ib0"}}, False, ["MtuMismatch"]),
    ],
)
def test_difference_blocks_or_warns(fact: str, spec: dict[str, Any], starts: bool, codes: list[str]) -> None:
    result = plan(build_world([Preflight(facts={fact: value}) for value in "122"], **spec)).status
    assert (result.ranks_started, list_codes(result)) == (starts, codes)
    message = get_warning_text(result, Reason.PREFLIGHT_WARNING) or result.message
    assert (f"{fact} is 1 in tiny-0-0 (node node0), but 2 in 2 other pods" in message) == bool(codes)


@pytest.mark.parametrize(
    ("counts", "has_free_node", "excluded", "codes"),
    [
        ((8, 8, 8), True, [], []),
        ((8, 6, 8), True, ["node1"], ["RdmaPortMismatch"]),
        ((8, 6), True, ["node1"], ["RdmaPortMismatch"]),
        ((8, 6, 8), False, [], ["RdmaPortMismatch"]),
        ((8, 9, 8), True, [], ["RdmaPortMismatch"]),
    ],
)
def test_pod_with_fewer_rdma_ports_moves_if_a_node_is_free(
    counts: tuple[int, ...], has_free_node: bool, excluded: list[str], codes: list[str]
) -> None:
    ports = [
        Preflight(
            port_megabits_per_second=(400_000,) * count, facts={"RDMA ports": str(count)}, unused_ports="it is DOWN"
        )
        for count in counts
    ]
    current = build_world(ports)
    result = plan(replace(current, free_nodes={})).status
    if needs_free_nodes(current.with_status(result)):
        result = plan(
            replace(current.with_status(result), free_nodes=current.free_nodes if has_free_node else {})
        ).status
    assert [entry.node for entry in result.excluded_nodes] == excluded
    assert (result.ranks_started, list_codes(result)) == (not excluded, codes)
    assert ("it is DOWN" in result.message + get_warning_text(result, Reason.PREFLIGHT_WARNING)) == bool(codes)


def test_gpu_facts_are_shown_but_may_differ() -> None:
    values = ("at least 79 GiB", "at least 3 GiB", "unknown")
    result = plan(build_world([Preflight(facts={"GPU free memory": value}) for value in values])).status
    assert result.ranks_started and result.preflight is not None and not result.preflight.findings
    assert {fact.value for fact in result.preflight.facts if fact.name == "GPU free memory"} == set(values)


def test_probe_after_a_device_error_updates_the_status() -> None:
    passed = plan(build_world([Preflight(facts={"GPU row remaps": "none pending"})])).status.preflight
    result = plan(build_world([Preflight(facts={"GPU row remaps": "pending"})], passed)).status
    assert result.preflight is not None and "pending" in [fact.value for fact in result.preflight.facts]


@pytest.mark.parametrize(("signature", "is_known"), [("FabricManagerDown", True), ("Invented", False)])
def test_failed_gpu_probe_is_a_verified_fault(signature: str, is_known: bool) -> None:
    fault = GpuFault(gpu=0, signature=signature, detail="cuInit returned error 802")
    healthy = build_world([Preflight()] * 2)
    reports = {0: quiesced_report(0, 1), 1: quiesced_report(1, 1, gpu_faults=(fault,))}
    probed = world(healthy.job, (pod(0), pod(1)), reports)
    found = [(entry.slot, entry.signature, entry.is_verified) for entry in find_gpu_faults(probed)]
    assert found == ([(1, FABRIC_MANAGER_DOWN, True)] if is_known else [])
    result = plan(probed).status
    assert result.ranks_started != is_known and (fault.detail in result.message) == is_known


def test_replacement_pod_is_compared_but_a_restart_in_place_is_not() -> None:
    passed = plan(build_world([Preflight()] * 2)).status.preflight
    restart = build_world([Preflight()] * 2, passed, preflight={"benchmark": True})
    assert plan(restart).status.ranks_started
    pods = (pod(0, 2, image_digest="sha256:new"), pod(1, image_digest="sha256:old"))
    result = plan(world(restart.job, pods, dict(restart.reports))).status
    assert not result.ranks_started and "image is sha256:new in tiny-0-2" in result.message


@pytest.mark.parametrize(("fact", "starts"), [("Python", True), ("NCCL", False)])
def test_moved_tag_blocks_recovery_only_if_training_libraries_differ(fact: str, starts: bool) -> None:
    before = build_world([Preflight(facts={fact: value}) for value in "21"])
    pods = (pod(0, 2, image_digest="sha256:new"), pod(1, image_digest="sha256:old"))
    has_run = update_status(before.job.status, min_uptime_reached=True)
    result = plan(world(before.job, pods, dict(before.reports)).with_status(has_run)).status
    assert (result.ranks_started, list_codes(result)) == (starts, ["VersionMismatch", "ImageMismatch"])


def test_oversized_results_are_truncated() -> None:
    texts = [f"{index}" * 3000 for index in range(50)]
    findings = tuple(PreflightProblem(code=text, message=text, remedy=text) for text in texts)
    result = plan(build_world([Preflight(findings=findings, facts=dict.fromkeys(texts, "x" * 999))] * 2)).status
    assert len(list_codes(result)) == 8 and len(result.model_dump_json(exclude_none=True)) < 20_000


@pytest.mark.parametrize(
    ("second", "megabits", "selected", "rejection"),
    [
        ({}, 9000, "ib0", "ib0 has a faster link (200000 Mbit/s)"),
        ({"name": "ibp5"}, 9000, "ibp5", "ib0 has a faster link (200000 Mbit/s)"),
        ({"address": "10.9.0.2/24"}, 9000, "ib0", "ib0 has a faster link (200000 Mbit/s)"),
        ({}, 100, "eth0", "slower than eth0"),
        ({}, 0, "eth0", "pod 0 cannot reach pod 1 at 10.1.0.2"),
        ({"up": False}, 9000, "eth0", "down in pod 1"),
        ({"name": "other", "address": "invalid"}, 9000, "eth0", "missing in pod 1"),
    ],
)
def test_interface_selection(second: dict[str, Any], megabits: int, selected: str, rejection: str) -> None:
    fast = Interface(name="ib0", address="10.1.0.1/24", link_megabits_per_second=200_000)
    results = [
        Preflight(interfaces=(Interface(name="eth0", address=f"10.0.{slot}.1/32", has_pod_ip=True), extra))
        for slot, extra in enumerate((fast, change(fast, **{"address": "10.1.0.2/24"} | second)))
    ]
    selection = select_interface(results, "ab")
    assert selection.pending
    for slot, targets in selection.probes.items():
        probes = (Probe(target=t, megabits_per_second=20_000 if t.interface == "eth0" else megabits) for t in targets)
        results[slot] = change(results[slot], probes=tuple(probes))
    selection = select_interface(results, "ab")
    assert (selection.members[1].name, selection.candidates[1].reason) == (selected, rejection)


def finish_benchmark(count: int, error: str = "") -> World:
    """Answer the benchmark requests in turn. Slot n measures 100 + n Mbit/s, and the last slot reports `error`."""
    results = [Preflight(port_megabits_per_second=(400_000,) * 8)] * count
    for slot in reversed(range(count)):
        decision = plan(build_world(results, preflight={"benchmark": True}))
        requests = {entry.slot: entry.benchmark for entry in decision.directives.values() if entry.benchmark}
        assert not decision.status.ranks_started
        assert [(request.node_rank, request.nodes) for request in requests.values()] == [
            (n, count) for n in range(count)
        ]
        result = BenchmarkResult(key=requests[slot].key, megabits_per_second=100 + slot, error=error)
        results[slot] = change(results[slot], benchmark=result)
        if error:
            break
    return build_world(results, preflight={"benchmark": True})


def test_benchmark_waits_for_all_pods_and_reports_the_lowest_bandwidth() -> None:
    result = plan(finish_benchmark(3)).status
    assert result.ranks_started and result.preflight is not None and result.preflight.benchmark is not None
    assert result.preflight.benchmark.all_reduce_megabits_per_second == 100


def test_benchmark_counts_one_port_for_each_rank() -> None:
    current = finish_benchmark(2)
    result = plan(current).status.preflight
    assert result is not None and result.benchmark is not None
    assert result.benchmark.port_megabits_per_second == 400_000 * current.job.spec.ranks_per_node


@pytest.mark.parametrize(("replacements", "mode"), [(2, "Require"), (0, "Warn")])
def test_pod_with_fewer_rdma_ports_stays_at_the_limit_and_in_warn_mode(replacements: int, mode: str) -> None:
    ports = [Preflight(port_megabits_per_second=(400_000,) * count) for count in (8, 8, 4)]
    result = plan(build_world(ports, PreflightStatus(replacements=replacements), preflight={"mode": mode})).status
    assert result.ranks_started and not result.excluded_nodes and list_codes(result) == ["RdmaPortMismatch"]


def test_image_without_torch_starts_with_a_warning() -> None:
    result = plan(finish_benchmark(4, error="No module named 'torch'")).status
    assert result.ranks_started and set(list_codes(result)) == {"BenchmarkFailed"}


@pytest.mark.parametrize(("earlier_megabits", "advice"), [(0, "allow TCP"), (900, "overloaded")])
def test_ports_are_suspected_only_if_the_pods_were_never_connected(earlier_megabits: int, advice: str) -> None:
    (problem,) = _check_selection(NetworkSelection(), PreflightStatus(peak_megabits_per_second=earlier_megabits))
    assert advice in problem.remedy
