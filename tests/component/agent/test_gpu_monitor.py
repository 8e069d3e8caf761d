"""Tests of GPU monitoring against a fake NVML library with the real C interface."""

import json
from pathlib import Path

import pytest

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.messages import GpuFault, Report, Throttle
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce, start_ranks
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.fakes.gpu_driver import install_driver, set_driver_state
from tests.support.processes.agents import rank_command
from tools.processes.waiting import eventually


@pytest.fixture
def driver(tmp_path: Path) -> Path:
    """Build the fake NVML library and return its directory."""
    install_driver(tmp_path)
    return tmp_path


async def wait_for_faults(agent_server: FakeAgentServer, *faults: GpuFault) -> Report:
    return await agent_server.wait_for_report(0, f"{faults}", lambda report: report.gpu_faults == faults)


async def test_driver_faults_are_reported(agent_server: FakeAgentServer, new_agent: NewAgent, driver: Path) -> None:
    new_agent(accelerator="nvidia", environment=set_driver_state(driver, "0 0", "0 0"))
    await wait_for_faults(agent_server)
    set_driver_state(driver, "0 0", "1 95")
    await wait_for_faults(agent_server, GpuFault(gpu=1, xid=95, recovery=1))
    set_driver_state(driver, "lost 0", "1 0")
    await wait_for_faults(agent_server, GpuFault(gpu=0, xid=79), GpuFault(gpu=1, xid=95, recovery=1))


async def test_faults_of_other_gpus_are_ignored(
    agent_server: FakeAgentServer, new_agent: NewAgent, driver: Path
) -> None:
    environment = set_driver_state(driver, "lost 0", "1 95", "1 0") | {"CUDA_VISIBLE_DEVICES": "2"}
    new_agent(accelerator="nvidia", environment=environment)
    report = await wait_for_faults(agent_server, GpuFault(gpu=2, recovery=1))
    assert len(report.gpus) == 1


async def test_hung_driver_is_reported_until_it_responds(
    agent_server: FakeAgentServer, new_agent: NewAgent, driver: Path
) -> None:
    new_agent(accelerator="nvidia", environment=set_driver_state(driver, "0 0", "1 95"))
    await wait_for_faults(agent_server, GpuFault(gpu=1, xid=95, recovery=1))
    set_driver_state(driver, "hangs 0", "1 0")
    await wait_for_faults(agent_server, GpuFault(gpu=1, xid=95, recovery=1), GpuFault(gpu=0, unresponsive=True))
    set_driver_state(driver, "0 0", "1 0")
    await wait_for_faults(agent_server, GpuFault(gpu=1, xid=95, recovery=1))


async def test_unavailable_gpu_is_reported_lost_and_others_are_monitored(
    agent_server: FakeAgentServer, new_agent: NewAgent, driver: Path
) -> None:
    new_agent(accelerator="nvidia", environment=set_driver_state(driver, "absent 0", "1 0"))
    await wait_for_faults(agent_server, GpuFault(gpu=0, xid=79), GpuFault(gpu=1, recovery=1))


async def test_every_xid_is_reported(agent_server: FakeAgentServer, new_agent: NewAgent, driver: Path) -> None:
    new_agent(accelerator="nvidia", environment=set_driver_state(driver, "0 0", "0 0"))
    await wait_for_faults(agent_server)
    set_driver_state(driver, "0 0", "fails 95")
    await wait_for_faults(agent_server, GpuFault(gpu=1, xid=95))
    set_driver_state(driver, "0 0", "0 31")
    await wait_for_faults(agent_server, GpuFault(gpu=1, xid=95), GpuFault(gpu=1, xid=31))
    set_driver_state(driver, "0 0", "hangs 119")
    faults = tuple(GpuFault(gpu=1, xid=xid) for xid in (95, 31, 119))
    await agent_server.wait_for_report(
        0, f"{faults}", lambda report: report.gpu_faults[: len(faults)] == faults
    )  # a hang may follow


async def test_new_attempt_clears_xids_but_keeps_recovery_actions(
    agent_server: FakeAgentServer, new_agent: NewAgent, driver: Path
) -> None:
    agent = new_agent(
        command=rank_command("sleep"), accelerator="nvidia", environment=set_driver_state(driver, "0 0", "0 0")
    )
    await start_ranks(agent_server, agent)
    set_driver_state(driver, "1 95", "0 31")
    await wait_for_faults(agent_server, GpuFault(gpu=0, xid=95, recovery=1), GpuFault(gpu=1, xid=31))
    ready = await quiesce(agent_server, agent, attempt=2)
    assert ready.gpu_faults == (GpuFault(gpu=0, recovery=1),)


async def test_gpu_state_is_included_in_failure_diagnostics(
    agent_server: FakeAgentServer, new_agent: NewAgent, driver: Path, tmp_path: Path
) -> None:
    trigger = tmp_path / "crash"
    agent = new_agent(
        command=rank_command("crash-on", trigger, "CUDA error"),
        store=StoreConfig(bucket="runs", prefix="tiny", directory=str(tmp_path)),
        accelerator="nvidia",
        environment=set_driver_state(driver, "0 0"),
    )
    await start_ranks(agent_server, agent)
    set_driver_state(driver, "1 95")
    await wait_for_faults(agent_server, GpuFault(gpu=0, xid=95, recovery=1))
    trigger.touch()
    file = tmp_path / "tiny/diagnostics/a1/slot-00000.json"
    await eventually("the file is written", file.exists)
    diagnostics = json.loads(file.read_text())
    assert diagnostics["gpus"][0].items() >= {"gpu": 0, "xid": 95, "recovery": 1, "unresponsive": False}.items()
    (usage,) = diagnostics["gpu_use"]
    expected = {"used_bytes": 3 << 30, "total_bytes": 80 << 30, "busy_percent": 97, "uncorrected_errors": 2}
    assert usage.items() >= expected.items()


async def test_heartbeats_carry_gpu_metrics(agent_server: FakeAgentServer, new_agent: NewAgent, driver: Path) -> None:
    new_agent(accelerator="nvidia", environment=set_driver_state(driver, "hot 0", "idle 0"))
    report = await agent_server.wait_for_report(
        0, "a second sample", lambda report: any(gpu.idle_seconds for gpu in report.gpus)
    )
    hot, idle = report.gpus
    assert (hot.temperature_celsius, hot.power_watts, hot.clock_mhz, hot.throttle) == (91, 350, 1410, Throttle.THERMAL)
    assert (idle.busy_percent, idle.clock_mhz, idle.throttle) == (0, None, None)
    assert hot.busy_seconds == idle.idle_seconds and hot.idle_seconds == idle.busy_seconds == 0
