"""An agent beside NVIDIA's library, played from a recording: no GPU was there, only its calls and structures are real."""

import json
from pathlib import Path

import pytest

from ciuic_api.wire.messages import GpuFault, Report
from tests.component.agent.conftest import NewAgent
from tests.component.agent.test_ranks import quiesced, started
from tests.support import FAKES, c_library
from tests.support.fakes.hub import Hub
from tests.support.processes.agents import rank_command
from tests.support.waiting import eventually


@pytest.fixture
def driver(tmp_path: Path) -> Path:
    """A folder with the library."""
    install_driver(tmp_path)
    return tmp_path


def install_driver(folder: Path) -> None:
    c_library.build(FAKES / "nvml_recording.c", folder / "libnvidia-ml.so.1")


def says(driver: Path, *lines: str) -> dict[str, str]:
    """The environment in which it does."""
    recording = driver / "recording"
    c_library.answers(recording, "\n".join(lines))
    return {"LD_LIBRARY_PATH": str(driver), "NVML_RECORDING": str(recording)}


async def told(hub: Hub, *faults: GpuFault) -> Report:
    return await hub.told(0, f"{faults}", lambda report: report.gpu_faults == faults)


async def test_what_the_driver_says_is_reported_at_once(hub: Hub, new_agent: NewAgent, driver: Path) -> None:
    new_agent(accelerator="nvidia", environment=says(driver, "0 0", "0 0"))
    await told(hub)
    says(driver, "0 0", "1 95")
    await told(hub, GpuFault(gpu=1, xid=95, recovery=1))
    says(driver, "lost 0", "1 0")
    await told(hub, GpuFault(gpu=0, xid=79), GpuFault(gpu=1, xid=95, recovery=1))


async def test_a_driver_that_hangs_is_told_until_it_answers(hub: Hub, new_agent: NewAgent, driver: Path) -> None:
    new_agent(accelerator="nvidia", environment=says(driver, "0 0", "1 95"))
    await told(hub, GpuFault(gpu=1, xid=95, recovery=1))
    says(driver, "hangs 0", "1 0")
    await told(hub, GpuFault(gpu=1, xid=95, recovery=1), GpuFault(gpu=0, unresponsive=True))
    says(driver, "0 0", "1 0")
    await told(hub, GpuFault(gpu=1, xid=95, recovery=1))


async def test_a_gpu_that_can_not_be_opened_is_lost_and_the_others_are_watched(
    hub: Hub, new_agent: NewAgent, driver: Path
) -> None:
    new_agent(accelerator="nvidia", environment=says(driver, "absent 0", "1 0"))
    await told(hub, GpuFault(gpu=0, xid=79), GpuFault(gpu=1, recovery=1))


async def test_no_error_hides_another_or_is_lost(hub: Hub, new_agent: NewAgent, driver: Path) -> None:
    new_agent(accelerator="nvidia", environment=says(driver, "0 0", "0 0"))
    await told(hub)
    says(driver, "0 0", "fails 95")
    await told(hub, GpuFault(gpu=1, xid=95))
    says(driver, "0 0", "0 31")
    await told(hub, GpuFault(gpu=1, xid=95), GpuFault(gpu=1, xid=31))
    says(driver, "0 0", "hangs 119")
    faults = tuple(GpuFault(gpu=1, xid=xid) for xid in (95, 31, 119))
    await hub.told(0, f"{faults}", lambda report: report.gpu_faults[: len(faults)] == faults)  # the hang is told, too


async def test_another_attempt_knows_at_once_what_the_driver_wants(hub: Hub, new_agent: NewAgent, driver: Path) -> None:
    agent = new_agent(command=rank_command("sleep"), accelerator="nvidia", environment=says(driver, "0 0", "0 0"))
    await started(hub, agent)
    says(driver, "1 95", "0 31")
    await told(hub, GpuFault(gpu=0, xid=95, recovery=1), GpuFault(gpu=1, xid=31))
    ready = await quiesced(hub, agent, attempt=2)
    assert ready.gpu_faults == (GpuFault(gpu=0, recovery=1),)


async def test_it_stands_in_the_evidence_of_a_failure(
    hub: Hub, new_agent: NewAgent, driver: Path, tmp_path: Path
) -> None:
    trigger = tmp_path / "crash"
    agent = new_agent(
        command=rank_command("crash-on", trigger, "CUDA error"),
        accelerator="nvidia",
        environment=says(driver, "0 0"),
    )
    await started(hub, agent)
    says(driver, "1 95")
    await told(hub, GpuFault(gpu=0, xid=95, recovery=1))
    trigger.touch()
    file = agent.scratch / "evidence" / "a1-0.json"
    await eventually("it is written", file.exists)
    kept = json.loads(file.read_text())
    assert kept["gpus"][0] == {"gpu": 0, "xid": 95, "recovery": 1, "unresponsive": False}
    assert kept["gpu_use"] == [
        {"used_bytes": 3 << 30, "total_bytes": 80 << 30, "busy_percent": 97, "uncorrected_errors": 2}
    ]
