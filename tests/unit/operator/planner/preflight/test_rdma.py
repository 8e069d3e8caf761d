"""Tests of the pods that RDMA jobs get, and of the operator's response to the transport that they use."""

from typing import Any

import pytest
from msgspec.structs import replace

from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.messages import Transport, TransportUse
from ciuic_api.wire.preflight import RDMA_UNAVAILABLE, Preflight, PreflightProblem, Severity
from ciuic_operator import planner
from ciuic_operator.controller.parse_job import parse
from ciuic_operator.model.status import find_warning
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from ciuic_operator.pods.builder import build_rank_pod
from tests.component.operator.job_bodies import body
from tests.support.builders import NOW, PATH, PLATFORM, PODS, job, status, training_report, world
from tests.unit.operator.planner.worlds import build_world

Json = dict[str, Any]
SHARED: Json = {"mode": "SharedDevice", "resourceName": "rdma/hca"}
HOST_CACHE = {"cache": {"medium": "HostPath", "path": "/mnt/cache"}}
RDMA = TransportUse(transport=Transport.RDMA)
SOCKET = TransportUse(transport=Transport.SOCKET, cause="port mlx5_0:1 is down")


def build_pod_spec(rdma: Json, image: str | None = None, **fields: Any) -> Json:
    parsed = parse(body(checkpoint={"path": PATH}, image=image, network={"rdma": rdma}, **fields), "trainer:1@sha256:0")
    return dict(build_rank_pod(parsed.job, 0, 0, PLATFORM)["spec"])


def template(**fields: Any) -> Json:
    return {"podTemplate": {"spec": fields}}


@pytest.mark.parametrize(
    ("rdma", "fields", "user", "has_ipc_lock"),
    [
        ({}, {}, None, False),
        ({}, HOST_CACHE, 0, False),
        ({}, {**HOST_CACHE, "image": "custom:1"}, None, False),
        (SHARED, {}, 0, True),
        (SHARED, {"image": "trainer:1"}, 0, True),
        (SHARED, {"image": "custom:1"}, None, True),
        (SHARED, template(containers=[{"name": "trainer", "image": "custom:1"}]), None, True),
        (SHARED, template(securityContext={"runAsUser": 1000}), None, True),
        (SHARED, template(securityContext={"runAsNonRoot": True}), None, True),
        (SHARED | {"runAsRoot": False}, {}, None, False),
        (SHARED | {"runAsRoot": True}, {"image": "custom:1"}, 0, True),
    ],
)
def test_only_the_trainer_image_becomes_root_by_default(
    rdma: Json, fields: Json, user: int | None, has_ipc_lock: bool
) -> None:
    context = build_pod_spec(rdma, **fields)["containers"][0].get("securityContext", {})
    assert (context.get("runAsUser"), "add" in context.get("capabilities", {})) == (user, has_ipc_lock)


def test_sriov_requests_virtual_functions() -> None:
    spec = build_pod_spec({"mode": "SRIOV", "resourceName": "example.com/vf", "count": 2, "networks": "a,b"})
    assert spec["containers"][0]["resources"]["limits"]["example.com/vf"] == "2"


def test_host_network_keeps_cluster_dns() -> None:
    spec = build_pod_spec(SHARED | {"mode": "HostNetwork"})
    assert spec["hostNetwork"] and spec["dnsPolicy"] == "ClusterFirstWithHostNet"


def test_claim_is_added_to_those_of_the_template() -> None:
    fields = template(
        resourceClaims=[{"name": "other", "resourceClaimName": "other"}],
        containers=[{"name": "trainer", "resources": {"claims": [{"name": "other"}]}}],
    )
    spec = build_pod_spec({"mode": "DRA", "resourceClaimTemplateName": "nics"}, **fields)
    assert [claim.get("resourceClaimTemplateName") for claim in spec["resourceClaims"]] == ["nics", None]
    assert spec["containers"][0]["resources"]["claims"] == [{"name": "ciuic-rdma"}, {"name": "other"}]


@pytest.mark.parametrize(
    ("rdma", "fields", "error"),
    [
        ({"mode": "HostNetwork"}, {}, "/dev/infiniband"),
        (SHARED | {"mode": "HostNetwork"}, template(hostNetwork=False), "hostNetwork to false"),
        (SHARED | {"networks": "a"}, template(hostNetwork=True), "networks has no effect"),
        (SHARED | {"runAsRoot": True}, template(securityContext={"runAsUser": 1}), "runAsRoot is true"),
        (SHARED | {"require": True}, {"accelerator": "ascend"}, "hccl"),
    ],
)
def test_conflicting_settings_are_rejected(rdma: Json, fields: Json, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        build_pod_spec(rdma, **fields)


def observe(
    before: JobStatus, rdma: Json, *uses: TransportUse | None, **fields: Any
) -> tuple[JobStatus, list[tuple[str, bool]]]:
    """Return the next status, and the kind of each alert with whether it is a resolution."""
    reports = {slot: replace(training_report(slot), transport=use) for slot, use in enumerate(uses)}
    after = planner.plan(world(job(before, network={"rdma": rdma}, **fields), PODS, reports)).status
    return after, [(alert.kind, alert.resolved) for alert in detect_alerts(job(after), before, NOW)]


def test_sockets_alert_once_until_all_pods_use_rdma() -> None:
    degraded, alerts = observe(status(), SHARED, None, SOCKET)
    condition = find_warning(degraded, "TransportDegraded")
    assert condition and condition.slot == 1 and "mlx5_0:1 is down" in condition.cause
    assert degraded.transport is Transport.SOCKET and alerts == [("TransportDegraded", False)]
    for uses in ((SOCKET, SOCKET), (None, None), (RDMA, None)):
        assert find_warning(observe(degraded, SHARED, *uses)[0], "TransportDegraded") == condition
    healthy, alerts = observe(degraded, SHARED, RDMA, RDMA)
    assert healthy.transport is Transport.RDMA and alerts == [("TransportDegraded", True)]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [(True, True, True), (True, None, None), (None, False, False), (True, False, False)],
)
def test_gpu_direct_needs_all_pods(first: bool | None, second: bool | None, expected: bool | None) -> None:
    after, _ = observe(status(), SHARED, replace(RDMA, is_gpu_direct=first), replace(RDMA, is_gpu_direct=second))
    assert after.gpu_direct_rdma is expected
    assert observe(after, SHARED, RDMA, RDMA)[0].gpu_direct_rdma is expected, "it is kept across a restart"
    assert observe(after, SHARED, SOCKET, SOCKET)[0].gpu_direct_rdma is None


@pytest.mark.parametrize(
    ("accelerator", "rdma", "warns"),
    [
        ("cpu", {}, False),
        ("nvidia", {"mode": "Disabled"}, False),
        ("nvidia", {}, True),
        ("nvidia", {"networks": "a"}, True),
    ],
)
def test_gpus_on_sockets_warn_unless_someone_has_chosen_that(accelerator: str, rdma: Json, warns: bool) -> None:
    after, alerts = observe(status(), rdma, SOCKET, SOCKET, accelerator=accelerator)
    assert after.transport is Transport.SOCKET and alerts == [("TransportDegraded", False)] * warns
    assert after.state is State.RUNNING
    assert observe(after, rdma, RDMA, RDMA, accelerator=accelerator)[0].warnings == ()


def test_required_rdma_fails_only_a_job_that_runs_over_sockets() -> None:
    required = SHARED | {"require": True}
    failed, alerts = observe(status(), required, SOCKET, SOCKET)
    assert (failed.state, failed.reason, alerts) == (State.FAILED, "TransportDegraded", [("Failed", False)])
    for uses in ((None, None), (RDMA, RDMA), (RDMA, SOCKET)):
        assert observe(status(), required, *uses)[0].state is State.RUNNING


def test_pod_without_rdma_blocks_the_start_only_if_others_have_it() -> None:
    finding = PreflightProblem(code=RDMA_UNAVAILABLE, message="no port", remedy="repair it", severity=Severity.WARNING)
    broken = Preflight(findings=(finding,))
    assert planner.plan(build_world([broken, broken])).status.ranks_started
    mixed = planner.plan(build_world([Preflight(), broken])).status
    assert not mixed.ranks_started and "no port. Location: pod tiny-1-" in mixed.message
