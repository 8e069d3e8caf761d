"""Tests of interface selection and the all-reduce benchmark on throttled links.

They compare measured bandwidths, so they run in `make test SUITE=host` instead of next to the other suites.
"""

from pathlib import Path

import pytest

from ciuic_api.reasons import Reason
from ciuic_operator.model.status import update_status
from tests.support.processes.networks import run, start_networked_job

pytestmark = pytest.mark.suite("host")

SLOW_MEGABITS = 20


async def test_auto_selects_the_fast_link_and_measures_again_only_after_losing_it(tmp_path: Path) -> None:
    async with start_networked_job(tmp_path, 2, "Auto", {0: SLOW_MEGABITS}) as job:
        result = (await job.reconcile_until("the ranks start", lambda status: status.ranks_started)).preflight
        assert result is not None and result.benchmark is not None, result
        assert result.interface == "net1"
        assert [(entry.name, entry.reason) for entry in result.interfaces[1:]] == [("eth0", "slower than net1")]
        assert (result.benchmark.all_reduce_megabits_per_second or 0) > 2 * SLOW_MEGABITS
        agent = job.agents[1]
        await agent.wait_for_log("uses =net1")

        job.status = update_status(job.status, attempt=2, ranks_started=False)
        await job.reconcile_until("the ranks restart", lambda _: agent.log.count("uses =net1") == 2)
        assert job.status.preflight == result and agent.log.count("preflight benchmark") == 1

        assert agent.process is not None
        run(f"nsenter --net --target {agent.process.pid} ip link set net1 down")
        job.spec["preflight"] = {}
        job.status = update_status(job.status, attempt=3, ranks_started=False)
        await job.reconcile_until("the ranks use the other link", lambda _: "uses =eth0" in agent.log)


async def test_different_package_is_named(tmp_path: Path) -> None:
    package = tmp_path / "1/deepspeed-0.1.0.dist-info"
    package.mkdir(parents=True)
    (package / "METADATA").write_text("Name: deepspeed\nVersion: 0.1.0\n")
    async with start_networked_job(tmp_path, 3, "eth", {}) as job:
        status = await job.reconcile_until("preflight fails", lambda status: status.reason == Reason.PREFLIGHT_FAILED)
        assert "DeepSpeed is 0.1.0 in tiny-1-1 (node node1), but" in status.message
