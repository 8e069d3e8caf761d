"""Tests that changing the operator's system time during training triggers no timeout."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from ciuic_api.names import LEASE_NAME, LEASE_NAMESPACE
from deepseekjob.cluster import kube
from deepseekjob.cluster.liveness import Liveness, check_operator
from tests.support import FAKES, c_library
from tests.support.processes.live_job import LiveJob
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

HOUR = 3600


def seconds_off(api: ApiServer) -> float:
    """Return the operator's clock offset in seconds, based on its Lease renewal time."""
    renewed = api.get("lease", LEASE_NAME, "-n", LEASE_NAMESPACE)["spec"]["renewTime"]
    return (datetime.fromisoformat(renewed) - datetime.now(UTC)).total_seconds()


@pytest.mark.suite("components")
async def test_an_hour_forward_and_back_restarts_nothing(
    operator: OperatorProcess, job: LiveJob, api: ApiServer, tmp_path: Path
) -> None:
    library = tmp_path / "clock_off.so"
    off = tmp_path / "off"
    c_library.build(FAKES / "clock_offset.c", library)
    c_library.set_response(off, "0")
    await operator.start(LD_PRELOAD=str(library), CLOCK_OFF=str(off))
    await job.start(runPolicy={"activeDeadlineSeconds": HOUR // 2})
    before = job.uids()
    for step, seconds in ((7, HOUR), (9, 0)):
        c_library.set_response(off, str(seconds))
        await eventually("its clock was set", lambda: abs(seconds_off(api) - seconds) < HOUR / 2)  # noqa: B023
        for agent in job.agents.values():
            agent.step = step
        status = await job.wait_for_status("training continues", highestStep=step)
        assert (status["state"], status["attempt"], status["restarts"]["total"]) == ("Running", 1, 0)
    job.agents["tiny-1-1"].lose_rank()
    status = await job.wait_for_status("a new attempt", state="Running", attempt=2)
    assert status["restarts"]["total"] == 1 and job.uids() == before
    await job.stop_agents()
    cluster = kube.connect(api.kubeconfig, None, None)
    c_library.set_response(off, str(-HOUR))
    await eventually("its clock is behind", lambda: seconds_off(api) < -HOUR / 2)
    await eventually("the CLI is not misled", lambda: check_operator(cluster).liveness is Liveness.ALIVE)
    assert await operator.stop() == 0 and operator.logged_errors() == []
    await eventually("the CLI sees the shutdown", lambda: check_operator(cluster).liveness is Liveness.NOT_RUNNING)
