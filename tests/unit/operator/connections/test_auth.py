"""Tests that an agent needs a token for its job that is bound to one of the job's current pods."""

import asyncio
from collections.abc import Collection
from dataclasses import dataclass, field, replace

import msgspec
import pytest

from ciuic_api.names import NO_SLOT, SPARE, token_audience
from ciuic_operator.connections.agent_server.auth import (
    FAILURE_BURST,
    JOB_SYNC_SECONDS,
    MAX_CONCURRENT_REVIEWS,
    REVIEW_SECONDS,
    Authenticator,
    Claim,
    Refused,
    Replaced,
)
from ciuic_operator.connections.errors import Unavailable
from ciuic_operator.connections.kube.objects import PodRecord, parse_pod
from ciuic_operator.controller.parse_job import parse
from ciuic_operator.model.world import Job
from tests.support.kube_objects import job_body, pod_body, pod_token

CLAIM = Claim(namespace="team", job="tiny", job_uid="u", token=pod_token("uid-tiny-0-0"), remote="10.0.0.1")
FORGED = pod_token("uid-tiny-0-0", signature="forged")
JOB = parse(job_body(status={"nextIncarnation": 8})).job
AUDIENCE = token_audience("team", "tiny", "u")


def record(name: str, slot: int = 0, incarnation: int = 0, owner: str = "u", job: str = "tiny") -> PodRecord:
    return parse_pod(msgspec.json.encode(pod_body(name, owner=owner, job=job, slot=slot, incarnation=incarnation)))


@dataclass
class Cluster:
    """This fake provides the authenticator's caches and TokenReview API."""

    watched: list[PodRecord] = field(default_factory=list)
    jobs: dict[str, Job] = field(default_factory=lambda: {"u": JOB})
    tokens: dict[tuple[str, str], str] = field(default_factory=dict)
    """This maps a token and its audience to a pod name."""
    reviews: int = 0
    down: bool = False
    now: float = 0.0

    async def review(self, token: str, audience: str) -> dict[str, tuple[str, ...]] | None:
        self.reviews += 1
        await asyncio.sleep(0)
        if self.down:
            raise Unavailable("no answer")
        name = self.tokens.get((token, audience))
        if name is None:
            return None
        return {
            "authentication.kubernetes.io/pod-uid": (f"uid-{name}",),
            "authentication.kubernetes.io/pod-name": (name,),
        }

    def find(self, uid: str) -> PodRecord | None:
        return next((record for record in self.watched if record.uid == uid), None)

    def slot_pods(self, job: Job, slot: int) -> Collection[PodRecord]:
        return [record for record in self.watched if record.pod.slot == slot]


@pytest.fixture
def cluster() -> Cluster:
    return Cluster(tokens={(CLAIM.token, AUDIENCE): "tiny-0-0"}, watched=[record("tiny-0-0")])


def make_authenticator(cluster: Cluster) -> Authenticator:
    return Authenticator(
        review=cluster.review,
        find_pod=cluster.find,
        find_job=cluster.jobs.get,
        slot_pods=cluster.slot_pods,
        clock=lambda: cluster.now,
    )


async def refusal(cluster: Cluster, claim: Claim = CLAIM) -> tuple[int, str]:
    with pytest.raises(Refused) as refused:
        await make_authenticator(cluster).admit(claim)
    return refused.value.status, refused.value.code


def claim(**fields: str) -> Claim:
    values = {name: getattr(CLAIM, name) for name in ("namespace", "job", "job_uid", "token", "remote")}
    return Claim(**values | fields)


async def test_a_current_pod_is_admitted(cluster: Cluster) -> None:
    peer = await make_authenticator(cluster).admit(CLAIM)
    assert (peer.pod_uid, peer.job_uid, peer.slot, peer.incarnation) == ("uid-tiny-0-0", "u", 0, 0)


@pytest.mark.parametrize("missing", ["namespace", "job", "job_uid", "token"])
async def test_an_incomplete_claim_costs_no_review(cluster: Cluster, missing: str) -> None:
    assert await refusal(cluster, claim(**{missing: ""})) == (401, "unauthenticated")
    assert cluster.reviews == 0


async def test_token_for_another_job_is_rejected(cluster: Cluster) -> None:
    assert await refusal(cluster, claim(job_uid="u2")) == (401, "unauthenticated")
    assert await refusal(cluster, claim(job="other")) == (401, "unauthenticated")
    assert await refusal(cluster, claim(token=FORGED)) == (401, "unauthenticated")


async def test_pod_of_another_job_is_rejected_despite_a_valid_audience(cluster: Cluster) -> None:
    """Anyone who can create pods can request any audience, so pod ownership must be checked too."""
    cluster.watched = [record("tiny-0-0", owner="u2")]
    assert await refusal(cluster) == (403, "wrong-job")
    cluster.watched = [record("tiny-0-0", owner="")]
    assert await refusal(cluster) == (403, "wrong-job")
    cluster.watched = [record("tiny-0-0", job="other")]
    assert await refusal(cluster) == (403, "wrong-job")


async def test_replaced_pod_is_rejected(cluster: Cluster) -> None:
    cluster.watched.append(record("tiny-0-5", incarnation=5))
    assert await refusal(cluster) == (403, "replaced-pod")
    cluster.watched[1] = record("tiny-1-5", slot=1, incarnation=5)
    assert (await make_authenticator(cluster).admit(CLAIM)).incarnation == 0, "another slot's pod replaces nothing here"


@pytest.mark.parametrize(
    ("incarnations", "presented", "is_replaced"),
    [
        pytest.param((5,), replace(CLAIM, attempt=1), True, id="deleted pod"),
        pytest.param((0, 5), replace(CLAIM, attempt=1), True, id="terminating pod"),
        pytest.param((), replace(CLAIM, attempt=2), False, id="running pod is not cached"),
        pytest.param((), replace(CLAIM, attempt=0), False, id="new pod is not cached"),
        pytest.param((), replace(CLAIM, attempt=3), False, id="cached job is outdated"),
        pytest.param((), replace(CLAIM, attempt=1, job_uid="other"), False, id="job is not cached"),
        pytest.param((0,), replace(CLAIM, attempt=1, token=FORGED), False, id="invalid token"),
    ],
)
async def test_pod_is_told_to_stop_only_if_a_later_attempt_has_begun_without_it(
    cluster: Cluster, incarnations: tuple[int, ...], presented: Claim, is_replaced: bool
) -> None:
    cluster.jobs["u"] = parse(job_body(status={"nextIncarnation": 8, "attempt": 2})).job
    cluster.watched = [record(f"tiny-0-{number}", incarnation=number) for number in incarnations]
    with pytest.raises(Refused) as refused:
        await make_authenticator(cluster).admit(presented)
    assert isinstance(refused.value, Replaced) == is_replaced


async def test_connected_pod_is_rejected_once_it_is_replaced(cluster: Cluster) -> None:
    authenticator = make_authenticator(cluster)
    peer = await authenticator.admit(CLAIM)
    authenticator.check(peer)
    cluster.watched.append(record("tiny-0-5", incarnation=5))
    with pytest.raises(Refused, match="belongs to incarnation 5"):
        authenticator.check(peer)


async def test_spare_stays_authorized_after_promotion(cluster: Cluster) -> None:
    """The promoted spare gets a higher incarnation than the pod that it replaces."""
    lost = record("tiny-1-5", slot=1, incarnation=5)
    cluster.watched = [record("tiny-0-0", slot=SPARE), record("tiny-spare-4", slot=SPARE, incarnation=4), lost]
    authenticator = make_authenticator(cluster)
    peer = await authenticator.admit(CLAIM)
    authenticator.check(peer)
    cluster.watched[0] = record("tiny-0-0", slot=1, incarnation=6)
    authenticator.check(peer)
    assert (await authenticator.admit(CLAIM)).slot == 1
    cluster.watched.append(record("tiny-1-7", slot=1, incarnation=7))
    with pytest.raises(Refused, match="slot 1 belongs to incarnation 7"):
        authenticator.check(peer)


async def test_deleted_pod_is_rejected_despite_a_valid_token(cluster: Cluster) -> None:
    cluster.watched = []
    assert await refusal(cluster) == (403, "gone-pod")
    recreated = record("tiny-0-0")
    object.__setattr__(recreated, "uid", "another")
    cluster.watched = [recreated]
    assert await refusal(cluster) == (403, "gone-pod")
    assert cluster.reviews == 0


async def test_a_pod_without_slot_is_refused(cluster: Cluster) -> None:
    cluster.watched = [record("tiny-0-0", slot=NO_SLOT)]
    assert await refusal(cluster) == (403, "no-slot")


@pytest.mark.parametrize(
    "token", ["opaque", "a.e30.c", "a.W10.c", "a.b.c", "a.\udcff.c", f"a.{'W1tb' * 2000}.c"], ids=range(6)
)
async def test_token_without_a_pod_is_refused_without_a_review(cluster: Cluster, token: str) -> None:
    assert await refusal(cluster, claim(token=token)) == (401, "unauthenticated")
    assert cluster.reviews == 0


async def test_review_must_confirm_the_pod_in_the_token(cluster: Cluster) -> None:
    cluster.tokens[CLAIM.token, AUDIENCE] = "another-pod"
    assert await refusal(cluster) == (401, "unauthenticated")


async def test_unavailable_api_server_returns_503(cluster: Cluster) -> None:
    cluster.down = True
    assert await refusal(cluster) == (503, "unavailable")


async def test_only_successful_reviews_are_cached(cluster: Cluster) -> None:
    authenticator = make_authenticator(cluster)
    await authenticator.admit(CLAIM)
    cluster.now = REVIEW_SECONDS - 1
    await authenticator.admit(CLAIM)
    assert cluster.reviews == 1
    cluster.now = REVIEW_SECONDS + 1
    await authenticator.admit(CLAIM)
    assert cluster.reviews == 2
    for _ in range(2):
        with pytest.raises(Refused):
            await authenticator.admit(claim(token=FORGED))
    assert cluster.reviews == 4, "a failed review is not cached"


@pytest.mark.parametrize(("namespace", "incarnation"), [("hostile", 5), ("team", 8)])
async def test_forged_pod_neither_joins_nor_replaces_a_rank(cluster: Cluster, namespace: str, incarnation: int) -> None:
    cluster.watched.append(replace(record("forged", incarnation=incarnation), namespace=namespace))
    token = pod_token("uid-forged")
    cluster.tokens[token, token_audience(namespace, "tiny", "u")] = "forged"
    assert await refusal(cluster, claim(namespace=namespace, token=token)) == (403, "wrong-job")
    assert (await make_authenticator(cluster).admit(CLAIM)).pod_name == "tiny-0-0"


async def test_unknown_job_is_tolerated_only_during_startup(cluster: Cluster) -> None:
    cluster.jobs.clear()
    authenticator = make_authenticator(cluster)
    peer = await authenticator.admit(CLAIM)
    cluster.now = JOB_SYNC_SECONDS
    with pytest.raises(Refused, match="was deleted") as refused:
        authenticator.check(peer)
    assert refused.value.code == "gone-job"


@pytest.mark.parametrize(
    "attack",
    [claim(token=FORGED, remote="10.6.6.6"), claim(token=pod_token("uid-hostile", signature="forged"))],
    ids=["names-the-victim-pod", "shares-the-victim-address"],
)
async def test_invalid_tokens_are_limited_without_locking_out_agents(cluster: Cluster, attack: Claim) -> None:
    cluster.watched.append(replace(record("hostile"), namespace="hostile"))
    authenticator = make_authenticator(cluster)
    await asyncio.gather(*(authenticator.admit(attack) for _ in range(500)), return_exceptions=True)
    assert cluster.reviews <= FAILURE_BURST + MAX_CONCURRENT_REVIEWS
    with pytest.raises(Refused, match="too many invalid tokens"):
        await authenticator.admit(attack)
    assert (await authenticator.admit(CLAIM)).pod_name == "tiny-0-0"
    cluster.now += 60
    with pytest.raises(Refused, match="not valid"):
        await authenticator.admit(attack)
