"""Tests of the CPU accounts of jobs and namespaces."""

import asyncio
import gc
from dataclasses import replace

import pytest

from ciuic_operator import planner
from ciuic_operator.diagnosis.heartbeats import find_lost_pods
from ciuic_operator.runtime.cpu_budget import (
    BURST_SECONDS,
    JOB_ALLOWANCE,
    AvailableTime,
    CpuAccounts,
    CpuBudget,
    CpuMeter,
    read_cpu_seconds,
)
from tests.support.builders import get_warning_text
from tests.unit.operator.planner.test_planner import CASES
from tests.unit.operator.planner_cases.fixtures import HEALTHY

JOB_BURST_SECONDS = JOB_ALLOWANCE.base_cores * BURST_SECONDS


class Meter(CpuMeter):
    seconds = 0.0

    def charge(self, seconds: float) -> None:
        self.seconds += seconds


def spin(seconds: float) -> None:
    end = read_cpu_seconds() + seconds
    while read_cpu_seconds() < end:
        pass


def test_budget_is_repaid_and_grows_with_pods() -> None:
    now = [0.0]
    accounts = CpuAccounts(clock=lambda: now[0])
    small, large = accounts.open("a", "small"), accounts.open("b", "large")
    large.set_pods(1000)
    for account in (small, large):
        account.charge(2 * JOB_BURST_SECONDS)
    assert small.must_wait and not large.must_wait
    now[0] += BURST_SECONDS + 0.1
    assert not small.must_wait


def test_more_jobs_do_not_give_a_namespace_more_time() -> None:
    accounts = CpuAccounts(clock=lambda: 0.0)
    for uid in map(str, range(10)):
        accounts.open("hostile", uid).charge(JOB_BURST_SECONDS / 2)
        accounts.close(uid)
    assert accounts.open("hostile", "new").must_wait and not accounts.open("team", "other").must_wait


async def test_only_the_own_work_of_a_coroutine_is_charged() -> None:
    async def work() -> str:
        spin(0.01)
        asyncio.get_running_loop().call_soon(spin, 0.1)
        await asyncio.sleep(0)
        gc.collect()
        return "done"

    meter = Meter()
    assert await meter.measure(work()) == "done" and 0.01 <= meter.seconds < 0.1
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await meter.measure(asyncio.sleep(3600))


def test_slowed_job_has_a_warning() -> None:
    assert "operator's CPU" in get_warning_text(
        planner.plan(replace(HEALTHY, is_slowed=True)).status, "CpuBudgetExceeded"
    )
    assert not get_warning_text(planner.plan(HEALTHY).status, "CpuBudgetExceeded")


def test_late_reports_of_a_slowed_job_lose_no_pod() -> None:
    worlds = [case.world for case in CASES if find_lost_pods(case.world)]
    assert worlds and not any(find_lost_pods(replace(world, is_slowed=True)) for world in worlds)


@pytest.mark.parametrize("available_share", [1.0, 0.5, 0.1])
def test_budget_is_a_share_of_the_time_that_the_operator_can_run(available_share: float) -> None:
    now, granted_seconds = 0.0, 0.0
    budget = CpuBudget(0.25, AvailableTime(lambda: now, lambda: now * (1 - available_share)))
    while now < 1000:
        now += 0.01
        if not budget.compute_delay_seconds():
            budget.charge(0.01)
            granted_seconds += 0.01
    assert granted_seconds == pytest.approx(0.25 * (1000 * available_share + BURST_SECONDS), abs=0.1)
