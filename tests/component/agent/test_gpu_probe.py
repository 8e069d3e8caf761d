"""Tests of the GPU probe on simulated GPUs: what it finds, and when the agent runs it."""

import sys
from pathlib import Path

import pytest

from ciuic_agent.preflight import gpus
from ciuic_api.wire.messages import Report
from ciuic_api.wire.preflight import GpuFact, PreflightMode, Severity
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce, request_start
from tests.support import simulated_gpus
from tests.support.builders import agent_config
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.fakes.gpu_driver import install_driver, set_driver_state
from tests.support.processes.agents import rank_command

CONFIG = agent_config(accelerator="nvidia", ranks_per_node=2, command=(sys.executable, "train.py"))


@pytest.fixture
def fault_file(tmp_path: Path) -> Path:
    return tmp_path / "fault"


@pytest.fixture
def environ(tmp_path: Path, fault_file: Path) -> dict[str, str]:
    return simulated_gpus.build_variables(tmp_path / "gpus", count=2) | {"SIMGPU_FAULT_FILE": str(fault_file)}


def test_healthy_gpus_are_described(environ: dict[str, str]) -> None:
    facts = {
        "GPUs": "2",
        "GPU test": "passed",
        "GPU free memory": "at least 80 GiB",
        "Fabric Manager": "ready",
        "NVLinks per GPU": "at least 8 active",
        "GPU row remaps": "none pending",
    }
    assert gpus.check_gpus(CONFIG, environ) == gpus.GpuCheck(facts=facts)
    older = environ | {"SIMGPU_CAPABILITY": str(simulated_gpus.A100)}
    assert gpus.check_gpus(CONFIG, older) == gpus.GpuCheck(facts=facts | {"Fabric Manager": "unknown"})


@pytest.mark.parametrize(
    ("fault", "signature", "warning", "test"),
    [
        ("100", "GpuAccessLost", None, "failed: cuInit returned error 100"),
        ("802", "FabricManagerDown", None, "failed: cuInit returned error 802"),
        ("803", "DriverImageMismatch", None, "failed: cuInit returned error 803"),
        ("804", "DriverTooOld", None, "failed: cuInit returned error 804"),
        ("missing", "GpuMissing", None, "failed: CUDA finds 1 of 2 GPUs"),
        ("ecc", "GpuTestFailed", None, "failed: cuCtxSynchronize returned error 214 on GPU 1"),
        ("wrong", "GpuTestFailed", None, "failed: GPU 1 computed a wrong result"),
        ("remap-failed", "GpuRemapFailed", None, "failed: NVML reports a failed row remap on GPU 1"),
        ("remap-pending", None, "GpuRemapPending", "passed"),
        ("nvlink", None, "NvLinkInactive", "passed"),
        ("fabric", None, "GpuFabricNotReady", "passed"),
        ("full", None, None, "unknown: cuDevicePrimaryCtxRetain returned error 2"),
        ("805", None, None, "unknown: cuInit returned error 805"),
    ],
)
def test_only_definite_errors_are_faults(
    environ: dict[str, str], fault_file: Path, *, fault: str, signature: str | None, warning: str | None, test: str
) -> None:
    fault_file.write_text(fault)
    result = gpus.check_gpus(CONFIG, environ)
    assert (result.fault and result.fault.signature, result.facts[GpuFact.TEST]) == (signature, test)
    assert [finding.code for finding in result.warnings] == ([warning] if warning else [])


@pytest.mark.parametrize(
    ("fault", "variables", "changes"),
    [
        pytest.param("missing", {"CUDA_VISIBLE_DEVICES": "0"}, {}, id="the user hides a GPU"),
        pytest.param("", {"SIMGPU_COUNT": "1"}, {}, id="the ranks share a GPU"),
        pytest.param("ecc", {"SIMGPU_COUNT": "3"}, {}, id="the GPU belongs to another pod"),
        pytest.param("804", {}, {"command": ("/bin/sh", "train.sh")}, id="a script may select other libraries"),
    ],
)
def test_ambiguous_observation_is_no_fault(
    environ: dict[str, str], fault_file: Path, fault: str, variables: dict[str, str], changes: dict[str, object]
) -> None:
    fault_file.write_text(fault)
    config = agent_config(**{"accelerator": "nvidia", "ranks_per_node": 2, "command": CONFIG.command} | changes)
    result = gpus.check_gpus(config, environ | variables | {"PATH": str(Path(sys.executable).parent)})
    assert result.fault is None and "could not run" not in result.facts[GpuFact.TEST]


def test_mismatch_within_the_node_is_not_blamed_on_the_image() -> None:
    seen = gpus.Observations(
        gpus=(), cuda_error=gpus.CallError("cuInit", 803), nvml_error=gpus.CallError("nvmlInitWithFlags", 18)
    )
    result = gpus.judge_gpus(seen, needed=1, device_files=1, is_restricted=False, is_environment_known=True)
    assert result.fault is not None and result.fault.signature == "DriverLibraryMismatch"


def test_missing_or_hung_driver_is_unknown(
    environ: dict[str, str], fault_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_driver(tmp_path)
    results = [gpus.check_gpus(CONFIG, set_driver_state(tmp_path, "0 0"))]
    fault_file.write_text("hang")
    monkeypatch.setattr(gpus, "TIMEOUT_SECONDS", 0.2)
    results.append(gpus.check_gpus(CONFIG, environ))
    for result in results:
        assert result.fault is None and all(result.facts[fact].startswith("unknown") for fact in GpuFact)
    assert [finding.code for finding in results[1].warnings] == ["GpuNotVerified"]


def list_signatures(report: Report) -> list[str]:
    """Return the probe's faults. With a faster clock, the driver may also be reported as unresponsive."""
    return [fault.signature for fault in report.gpu_faults if fault.signature]


@pytest.mark.time_scale(5)
async def test_probe_is_repeated_until_it_passes_and_skipped_in_an_ordinary_restart(
    agent_server: FakeAgentServer, new_agent: NewAgent, environ: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "fault").write_text("802")
    (tmp_path / "crash").touch()
    command = rank_command("crash-on", tmp_path / "crash", "ValueError: bad sample")
    agent = new_agent(accelerator="nvidia", command=command, environment=environ)
    report = await quiesce(agent_server, agent, 1)
    assert list_signatures(report) == ["FabricManagerDown"]
    (tmp_path / "fault").unlink()
    await agent_server.wait_for_report(0, "the probe passes", lambda report: not list_signatures(report))
    await request_start(agent_server, agent)
    await agent_server.wait_for_report(0, "the rank fails", lambda report: report.failure)
    (tmp_path / "fault").write_text("802")  # Another probe would notice this.
    assert not list_signatures(await quiesce(agent_server, agent, 2))


async def test_device_error_triggers_the_probe(
    agent_server: FakeAgentServer, new_agent: NewAgent, environ: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "crash").touch()
    command = rank_command("crash-on", tmp_path / "crash", "RuntimeError: No CUDA GPUs are available")
    agent = new_agent(accelerator="nvidia", command=command, environment=environ)
    assert not list_signatures(await request_start(agent_server, agent))
    await agent_server.wait_for_report(0, "the rank fails", lambda report: report.failure)
    (tmp_path / "fault").write_text("100")
    assert list_signatures(await quiesce(agent_server, agent, 2)) == ["GpuAccessLost"]


async def test_mode_decides_what_a_failed_probe_does(
    agent_server: FakeAgentServer, new_agent: NewAgent, environ: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "fault").write_text("802")
    agent = new_agent(accelerator="nvidia", command=rank_command("sleep"), environment=environ)
    report = await quiesce(agent_server, agent, 1, preflight_mode=PreflightMode.DISABLED)
    assert report.preflight is not None and not list_signatures(report)
    assert report.preflight.facts[GpuFact.TEST] == "unknown: preflight.mode is Disabled"
    report = await quiesce(agent_server, agent, 2, preflight_mode=PreflightMode.WARN)
    assert report.preflight is not None and not list_signatures(report)
    assert ("FabricManagerDown", Severity.WARNING) in [
        (entry.code, entry.severity) for entry in report.preflight.findings
    ]
    assert list_signatures(await quiesce(agent_server, agent, 3))
