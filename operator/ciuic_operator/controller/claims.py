"""Finds out whether the DRA claims in a job's pod template provide its accelerators.

A claim can also be for a ComputeDomain or an RDMA adapter, beside GPUs from a device plugin. Only the device classes
that it asks for tell the difference, so the claims are read from the API server. That happens when a job's spec is new
to the operator, and again while its ranks have not started. A job without claims causes no request.
"""

import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace

from ciuic_api.device_claims import CLAIM_TEMPLATES, CLAIMS, DEVICE_CLASSES, VERSIONS, get_driver_name
from ciuic_api.names import OBJECT_NAME, Resource
from ciuic_api.plurals import format_count
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.status.job import TERMINAL, Revision
from ciuic_operator.connections.errors import Forbidden, KubeError, NotFound
from ciuic_operator.connections.kube.client import JsonObject
from ciuic_operator.model.world import NO_CLAIMS, Claims, Job

GetObject = Callable[[Resource, str | None, str], Awaitable[JsonObject]]
"""Reads an object, given its resource, namespace and name."""
REFRESH_SECONDS = 5.0
MAX_CLAIMS = 32


class ClaimError(ValueError):
    """A claim cannot be used. The message is shown to the user."""


@dataclass(frozen=True)
class _Entry:
    revision: Revision | None
    claims: Claims
    read_at: float


class ClaimCache:
    def __init__(self, get_object: GetObject, clock: Callable[[], float] = time.monotonic) -> None:
        self._get_object = get_object
        self._clock = clock
        self._entries: dict[str, _Entry] = {}

    async def observe(self, job: Job, lacks_pods: bool) -> Claims:
        """Return what a job's claims provide. Raises KubeError if that has never been read and cannot be read now."""
        has_claims = not job.pod_error and ((job.spec.pod_template or {}).get("spec") or {}).get("resourceClaims")
        if not has_claims or job.spec.vendor.resource is None or job.deleting or job.status.state in TERMINAL:
            return NO_CLAIMS
        entry = self._entries.get(job.uid)
        known = None
        if entry is not None and entry.revision == job.revision:
            known = entry.claims
            is_due = self._clock() - entry.read_at >= REFRESH_SECONDS
            if not is_due or not (lacks_pods or known.error):
                return known
        try:
            claims = Claims(has_accelerators=await _Reader(job, job.spec.vendor.resource, self._get_object).check())
        except ClaimError as error:
            claims = replace(known or NO_CLAIMS, error=str(error))
        except KubeError:
            if known is None:
                raise
            claims = known
        self._entries[job.uid] = _Entry(job.revision, claims, self._clock())
        return claims

    def forget(self, job_uid: str) -> None:
        self._entries.pop(job_uid, None)


@dataclass
class _Reader:
    """Reads the claims of one job once."""

    job: Job
    resource: str
    """The extended resource of the job's accelerator."""
    get_object: GetObject
    classes: dict[str, bool] = field(default_factory=dict)
    """Whether each device class that was read stands for the accelerator."""

    async def check(self) -> bool:
        """Return whether the trainer claims its accelerators. Raises ClaimError and KubeError."""
        spec = self.job.spec
        template = spec.effective_template
        sources = {source.get("name"): source for source in template["spec"]["resourceClaims"]}
        resources = find_trainer_container(template).get("resources", {})
        references = [item for item in resources.get("claims", ()) if item.get("name") in sources]
        if len(references) > MAX_CLAIMS:
            raise ClaimError(f"the trainer container has {len(references)} claims; use at most {MAX_CLAIMS}")
        counts: list[int | None] = []
        claim_names = []
        for reference in references:
            if found := await self._count_accelerators(sources[reference["name"]], reference.get("request")):
                counts += found
                claim_names.append(reference["name"])
        if not counts:
            return False
        subject = f"the claim {' and '.join(dict.fromkeys(claim_names))} in spec.podTemplate"
        if str(resources.get("limits", {}).get(self.resource, 0)) != "0":
            raise ClaimError(
                f"{subject} provides accelerators, but the trainer also requests {self.resource}; keep only one"
            )
        count = sum(filter(None, counts))
        # As with a device plugin, a script may use several devices in one rank.
        is_wrong = count < spec.ranks_per_node or (count > spec.ranks_per_node and spec.training is not None)
        if None not in counts and is_wrong:
            raise ClaimError(
                f"{subject} asks for {format_count(count, 'accelerator')}, but ranksPerNode is {spec.ranks_per_node}"
                f" and each rank uses one; set ranksPerNode: {count}, or use a claim with count: {spec.ranks_per_node}"
            )
        return True

    async def _count_accelerators(self, source: JsonObject, request_name: str | None) -> list[int | None]:
        """Return the number of devices in each request for accelerators, or None where the scheduler decides it."""
        job = self.job
        shared_name = source.get("resourceClaimName")
        if shared_name:
            claim = await self._read_spec(CLAIMS, "ResourceClaim", job.namespace, shared_name)
        else:
            name = source.get("resourceClaimTemplateName") or ""
            claim = (await self._read_spec(CLAIM_TEMPLATES, "ResourceClaimTemplate", job.namespace, name))["spec"]
        counts = []
        for request in claim.get("devices", {}).get("requests", ()):
            if request_name and request_name != request["name"]:
                continue
            options = request.get("firstAvailable") or [request.get("exactly", request)]
            if any([await self._is_accelerator(option["deviceClassName"]) for option in options]):
                amounts = {option.get("count") for option in options}  # The mode All has no count.
                counts.append(amounts.pop() if len(amounts) == 1 else None)
        if counts and shared_name and job.spec.nodes + job.watchdog_config.spares > 1:
            raise ClaimError(
                f"all pods would share the accelerators of the ResourceClaim {shared_name}; in spec.podTemplate, use"
                " resourceClaimTemplateName instead of resourceClaimName"
            )
        return counts

    async def _is_accelerator(self, class_name: str) -> bool:
        """Return whether a class is the accelerator driver's own, selects that driver or backs the extended
        resource."""
        driver = get_driver_name(self.resource)
        if class_name == driver:
            return True
        if class_name not in self.classes:
            spec = await self._read_spec(DEVICE_CLASSES, "DeviceClass", None, class_name)
            expressions = " ".join(item.get("cel", {}).get("expression", "") for item in spec.get("selectors", ()))
            selects_driver = re.search(rf"""device\.driver\s*==\s*['"]{re.escape(driver)}['"]""", expressions)
            self.classes[class_name] = bool(selects_driver) or spec.get("extendedResourceName") == self.resource
        return self.classes[class_name]

    async def _read_spec(self, resource: Resource, kind: str, namespace: str | None, name: str) -> JsonObject:
        if not OBJECT_NAME.fullmatch(name):  # The name becomes part of a URL.
            raise ClaimError(
                f"spec.podTemplate has the invalid {kind} name {name[:80]!r} in resourceClaims; correct it"
            )
        for version in VERSIONS:
            try:
                return dict((await self.get_object(replace(resource, version=version), namespace, name))["spec"])
            except NotFound:
                continue
            except Forbidden as error:
                raise ClaimError(
                    f"the operator may not read the {kind} {name}; ask an administrator to upgrade its Helm release"
                ) from error
        remedy = f"create it in namespace {namespace}" if namespace else "install its DRA driver"
        raise ClaimError(
            f"the {kind} {name} for a claim in spec.podTemplate does not exist; {remedy}, or correct the name"
        )
