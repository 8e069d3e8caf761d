"""Tests for the fair semaphore and the token bucket."""

import asyncio

import pytest

from ciuic_api.aio.token_bucket import TokenBucket
from ciuic_operator.connections.kube.flow_control import FairSemaphore


async def use(semaphore: FairSemaphore, tenant: str, served: list[str]) -> None:
    async with semaphore.acquire(tenant):
        served.append(tenant)
        await asyncio.sleep(0)


async def test_waiting_tenants_are_served_in_round_robin_order() -> None:
    semaphore = FairSemaphore(1)
    served = list[str]()
    await asyncio.gather(*(use(semaphore, tenant, served) for tenant in "aaaabbc"))
    assert "".join(served) == "aabcaba"


@pytest.mark.parametrize("before_release", [True, False])
async def test_canceled_waiter_does_not_leak_a_permit(before_release: bool) -> None:
    semaphore = FairSemaphore(1)
    served = list[str]()
    async with semaphore.acquire("a"):
        waiter = asyncio.create_task(use(semaphore, "b", served))
        await asyncio.sleep(0)
        if before_release:
            waiter.cancel()
    waiter.cancel()
    await use(semaphore, "c", served)
    assert served == ["c"]


def test_idle_bucket_saves_no_more_than_its_burst() -> None:
    now = 0.0
    bucket = TokenBucket(per_second=2, burst=4, clock=lambda: now)
    now = 1000.0
    bucket.consume(3)
    assert bucket.delay_seconds() == 0
    bucket.consume(2)
    assert bucket.delay_seconds() == 1
    now += 1
    assert bucket.delay_seconds() == 0
