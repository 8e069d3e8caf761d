"""Tests that diagnostics from real hung collectives identify the rank that blocks the others.

They cover Gloo, and PyTorch's NCCL process groups with a fake GPU and NCCL library (`nccl_without_gpu.c`).

The suite `components` has more cases. With GOLDEN=write, each case
records them for `tests/unit/operator/watchdog/test_hang_attribution.py`.
"""

import os
import sys
from pathlib import Path

import msgspec
import pytest

from ciuic.protocol.phases import Phase
from ciuic_api.wire.messages import Report
from ciuic_operator.model.phase_timeouts import update_phase_durations
from ciuic_operator.watchdog import hang_attribution
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce, request_diagnostics
from tests.component.agent.programs import SCRIPT
from tests.support import FAKES, c_library
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tests.support.recorded_hangs import DIRECTORY, Hang

HEALTHY_STEPS = 25
SUSPECT_RANK = 1
"""These values match the workload script, which is not imported because it would load torch."""


@pytest.fixture
def prefork() -> bool:
    return True


@pytest.fixture
def fake_gpus(tmp_path: Path) -> dict[str, str]:
    """Return an environment in which torch finds fake GPUs."""
    library = tmp_path / "libcuda.so.1"
    c_library.build(FAKES / "nccl_without_gpu.c", library)
    return {"LD_PRELOAD": str(library), "NCCL_DIR": str(tmp_path)}


PATIENT_SCRIPT = """
import datetime, signal, torch.distributed as dist
print("NCCL WARN Failed to bind NVLink SHARP (NVLS) Multicast memory")
dist.init_process_group("gloo", timeout=datetime.timedelta(hours=3))
signal.pause()
"""


async def test_raised_timeout_and_logged_hardware_error_are_reported(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(command=(sys.executable, "-c", PATIENT_SCRIPT))
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous))
    await agent_server.wait_for_report(
        0, "the timeout", lambda r: [rank.group_timeout_seconds for rank in r.ranks] == [3 * 3600]
    )
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous, diagnostics_request_id=1))
    report = await agent_server.wait_for_report(0, "the diagnostics", lambda r: r.diagnostics)
    assert report.diagnostics is not None and report.diagnostics.output[0].signature == "NvlsUnavailable"


MORE = pytest.mark.suite("components")


@pytest.mark.parametrize(
    ("backend", "mode", "place"),
    [
        ("gloo", "loop", "busy_loop"),
        pytest.param("gloo", "lock", "deadlock", marks=MORE),
        pytest.param("gloo", "gil", "hold_gil", marks=MORE),
        pytest.param("gloo", "input", "open", marks=MORE),
        pytest.param("gloo", "loader", "select", marks=MORE),
        pytest.param("gloo", "stopped", "stopped", marks=MORE),
        pytest.param("gloo", "wrong-collective", "broadcast", marks=MORE),
        pytest.param("gloo", "wrong-group", "all_reduce", marks=MORE),
        pytest.param("gloo", "missing", "barrier", marks=MORE),
        pytest.param("nccl", "loop", "busy_loop", marks=MORE),
        pytest.param("nccl", "lock", "deadlock", marks=MORE),
        pytest.param("nccl", "gil", "hold_gil", marks=MORE),
        pytest.param("nccl", "input", "open", marks=MORE),
        pytest.param("nccl", "loader", "select", marks=MORE),
        pytest.param("nccl", "stopped", "stopped", marks=MORE),
        pytest.param("nccl", "wrong-collective", "main", marks=MORE),
        pytest.param("nccl", "wrong-group", "main", marks=MORE),
        pytest.param("nccl", "missing", "barrier", marks=MORE),
        pytest.param("nccl", "link", "collective 26 (all_reduce)", marks=MORE),
        pytest.param("nccl-legacy", "loop", "busy_loop", marks=MORE),
    ],
)
async def test_hang_is_attributed_to_the_blocking_rank(
    agent_server: FakeAgentServer,
    new_agent: NewAgent,
    request: pytest.FixtureRequest,
    backend: str,
    mode: str,
    place: str,
) -> None:
    environment = {} if backend == "gloo" else request.getfixturevalue("fake_gpus")
    command = (sys.executable, str(SCRIPT), mode, backend)
    agent = new_agent(command=command, environment=environment, ranks_per_node=3)
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous))
    phases = {0: Phase.STEP, SUSPECT_RANK: Phase.CHECKPOINT if mode == "stopped" else Phase.STEP, 2: Phase.STEP}

    def is_stalled(report: Report) -> bool:
        """Check for the final stall. The suspect may stop late, and with NCCL the others may get one step further."""
        passed = HEALTHY_STEPS + (mode == "wrong-group" and backend != "gloo")
        steps = {0: passed, SUSPECT_RANK: HEALTHY_STEPS, 2: passed}
        stalled = all(state.step == steps[state.rank] and state.stalled_seconds > 1.0 for state in report.ranks)
        return stalled and {state.rank: state.phase for state in report.ranks} == phases

    running = await agent_server.wait_for_report(0, "all ranks stall", is_stalled)
    assert {state.no_output_seconds for state in running.ranks} == {0.0}, "ranks that report progress need not print"
    diagnostics = await request_diagnostics(agent_server, running)
    assert {duration.phase for duration in update_phase_durations((), [running])} >= {*phases.values()}
    hang = Hang(
        stacks=diagnostics.stacks, places={state.rank: (state.step, state.micro_step) for state in running.ranks}
    )
    if os.environ.get("GOLDEN") == "write":
        (DIRECTORY / f"{backend}-{mode}.json").write_bytes(msgspec.json.format(msgspec.json.encode(hang)) + b"\n")
    verdict = hang_attribution.find_suspect(hang.stacks, hang.places)
    if mode == "link":
        assert verdict is None and hang_attribution.find_shared_collective(hang.stacks) == place
        return
    assert verdict is not None, diagnostics
    assert verdict.rank == SUSPECT_RANK
    frames = next(stack.frames for stack in hang.stacks if stack.rank == SUSPECT_RANK)
    assert place in (verdict.explanation if mode == "stopped" else frames[0])
    assert any(stack.collectives for stack in diagnostics.stacks), "the ranks dumped their collectives"
    assert all(stack.has_traffic_counters for stack in diagnostics.stacks)
