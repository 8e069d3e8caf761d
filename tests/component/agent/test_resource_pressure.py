"""Tests of resource pressure warnings on a real volume."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from ciuic_api.wire.messages import Report
from tests.component.agent.conftest import NewAgent
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.volumes import small_volume

SIZE_BYTES = 8 * 2**20


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[Path]:
    with small_volume(tmp_path / "volume", SIZE_BYTES) as path:
        yield path


async def test_full_volume_is_reported_until_space_is_freed(
    agent_server: FakeAgentServer, new_agent: NewAgent, volume: Path
) -> None:
    results = volume / "results"
    results.write_bytes(bytes(SIZE_BYTES * 97 // 100))
    new_agent()

    def list_messages(report: Report) -> list[str]:
        return [message for message in report.list_agent_warnings("ResourcePressure") if str(volume) in message]

    full = await agent_server.wait_for_report(0, "a resource warning", lambda report: bool(list_messages(report)))
    (message,) = list_messages(full)
    assert " KiB of 8 MiB left" in message
    results.unlink()
    await agent_server.wait_for_report(0, "the warning clears", lambda report: not list_messages(report))
