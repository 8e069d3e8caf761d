"""How the operator reads the DRA claims of a job, and what it builds from them."""

from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from ciuic_api.names import Resource
from ciuic_api.schedulers.kueue import KUEUE
from ciuic_operator.connections.errors import NotFound, Unavailable
from ciuic_operator.controller.claims import REFRESH_SECONDS, ClaimCache
from ciuic_operator.model.world import NO_CLAIMS, Claims, Job
from ciuic_operator.planner.placement.quota import covers_new_pods
from ciuic_operator.pods.builder import build_common_pod
from tests.unit.operator.scheduled_jobs import admit, make_job

CLAIMED = Claims(has_accelerators=True)
CLASSES = {
    "mig": {"selectors": [{"cel": {"expression": 'device.driver == "gpu.nvidia.com" && true'}}]},
    "mapped": {"extendedResourceName": "nvidia.com/gpu"},
    "nic": {"selectors": [{"cel": {"expression": "device.driver != 'gpu.nvidia.com'"}}]},
}


def ask(device_class: str = "gpu.nvidia.com", count: int | None = 2) -> dict[str, Any]:
    return {"deviceClassName": device_class, "count": count}


@dataclass
class Api:
    """Serves the device classes, and a claim and a template with the name `devices`."""

    request: dict[str, Any]
    version: str = "v1"
    calls: list[str] = field(default_factory=list)
    is_down: bool = False

    async def get(self, resource: Resource, namespace: str | None, name: str) -> dict[str, Any]:
        self.calls.append(name)
        if self.is_down:
            raise Unavailable("down")
        claim = {"devices": {"requests": [{"name": "first", **self.request}]}}
        specs: dict[str, dict[str, Any]] = {
            "deviceclasses": CLASSES,
            "resourceclaims": {"devices": claim},
            "resourceclaimtemplates": {"devices": {"spec": claim}},
        }
        if resource.version != self.version or name not in specs[resource.plural]:
            raise NotFound(name)
        return {"spec": specs[resource.plural][name]}


def make_claiming_job(source: dict[str, str] | None = None, limits: dict[str, int] | None = None, **spec: Any) -> Job:
    resources = {"claims": [{"name": "gpus"}], "limits": limits or {}}
    pod = {
        "resourceClaims": [{"name": "gpus", **(source or {"resourceClaimTemplateName": "devices"})}],
        "containers": [{"name": "trainer", "resources": resources}],
    }
    return make_job("team", accelerator="nvidia", ranksPerNode=2, podTemplate={"spec": pod}, **spec)


@pytest.mark.parametrize(
    ("api", "expected"),
    [
        (Api({"exactly": ask()}), CLAIMED),
        (Api({"exactly": ask("mig")}), CLAIMED),
        (Api({"exactly": ask("mapped", None)}), CLAIMED),
        (Api({"firstAvailable": [ask(count=1), ask("mig")]}), CLAIMED),
        (Api(ask(), version="v1beta1"), CLAIMED),
        (Api({"exactly": ask("nic", 8)}), NO_CLAIMS),
    ],
)
async def test_device_class_decides_whether_a_claim_replaces_the_extended_resource(api: Api, expected: Claims) -> None:
    job = make_claiming_job()
    assert await ClaimCache(api.get).observe(job, lacks_pods=True) == expected
    resources = build_common_pod(replace(job, claims=expected))["spec"]["containers"][0]["resources"]
    assert ("nvidia.com/gpu" in resources["limits"]) != expected.has_accelerators


@pytest.mark.parametrize(
    ("job", "devices", "text"),
    [
        (make_claiming_job(), ask(count=8), "set ranksPerNode: 8"),
        (make_claiming_job(command=["x"]), ask(count=1), "set ranksPerNode: 1"),
        (make_claiming_job(), ask("typo"), "DeviceClass typo for a claim in spec.podTemplate does not exist"),
        (make_claiming_job(limits={"nvidia.com/gpu": 2}), ask(), "keep only one"),
        (make_claiming_job({"resourceClaimName": "devices"}), ask(), "all pods would share"),
        (
            make_claiming_job({"resourceClaimTemplateName": "../../secrets"}),
            ask(),
            "invalid ResourceClaimTemplate name",
        ),
    ],
)
async def test_unusable_claim_is_explained(job: Job, devices: dict[str, Any], text: str) -> None:
    claims = await ClaimCache(Api({"exactly": devices}).get).observe(job, lacks_pods=True)
    assert text in claims.error
    with pytest.raises(ValueError, match=text):
        build_common_pod(replace(job, claims=claims))


async def test_claims_are_read_only_when_pods_are_needed_and_survive_an_outage() -> None:
    api = Api({"exactly": ask()})
    job = make_claiming_job()
    now = 0.0
    cache = ClaimCache(api.get, lambda: now)
    assert await cache.observe(make_job(accelerator="nvidia"), lacks_pods=True) == NO_CLAIMS and not api.calls
    await cache.observe(job, lacks_pods=True)
    now += REFRESH_SECONDS
    assert await cache.observe(job, lacks_pods=False) == CLAIMED and len(api.calls) == 1
    api.is_down = True
    assert await cache.observe(job, lacks_pods=True) == CLAIMED and len(api.calls) == 2
    with pytest.raises(Unavailable):
        await ClaimCache(api.get).observe(job, lacks_pods=True)


async def test_workload_covers_the_claim_instead_of_the_extended_resource() -> None:
    job = replace(make_claiming_job(), claims=CLAIMED)
    workload = await admit(job)
    assert "resourceClaims" in workload.demand and "nvidia.com/gpu" not in str(workload.demand)
    assert covers_new_pods(job, KUEUE, workload)
    assert not covers_new_pods(replace(job, claims=NO_CLAIMS), KUEUE, workload)
