"""Tests of the preflight checks that a pod runs on its own."""

import asyncio
import socket
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from ciuic_agent.preflight import runner
from ciuic_agent.preflight.network import resolve_interfaces, run_probe, start_probe_server
from ciuic_agent.preflight.software import check_software, read_nccl_version
from ciuic_agent.ranks.launch import Launcher
from ciuic_api.wire.preflight import Interface, PreflightMode, PreflightProblem, ProbeTarget, Severity, apply_mode
from tests.support import c_library
from tests.support.builders import agent_config

INTERFACES = [
    Interface(name="eth0", address="10.0.0.1/24", has_pod_ip=True),
    Interface(name="eth1"),
    Interface(name="ib0", address="10.1.0.1/24", up=False),
    Interface(name="ib1", address="10.2.0.1/24"),
    Interface(name="ib10", address="10.2.0.2/24"),
    Interface(name="lo", address="127.0.0.1/8"),
]


@pytest.mark.parametrize(
    ("pattern", "nccl", "gloo"),
    [
        ("ib1", "=ib1", "ib1"),
        ("ib", "=ib1,ib10", "ib1"),
        ("=ib10,eth0,ib7", "=ib10,eth0", "ib10"),
        ("^ib1", "=eth0", "eth0"),
        ("^=ib1,eth0", "=ib10", "ib10"),
    ],
)
def test_nccl_syntax_resolves_to_usable_interfaces(pattern: str, nccl: str, gloo: str) -> None:
    result = resolve_interfaces(agent_config(interface=pattern), {}, INTERFACES)
    assert [variable.value for variable in result.variables] == [nccl, gloo] and not result.errors


@pytest.mark.parametrize(
    ("pattern", "code", "expected"),
    [
        ("ib0", "InterfaceDown", "is down; interfaces that are up: eth0, eth1, ib1, ib10, lo; apply the job again"),
        ("=ib", "InterfaceMissing", "does not exist in the pod; available interfaces: eth0, eth1, ib0, ib1"),
        ("eth1", "InterfaceWithoutAddress", "has no IP address"),
        ("ib1", "OverlappingSubnets", "ib1, ib10 share the subnet 10.2.0.0/24"),
    ],
)
def test_interface_problems_are_explained(pattern: str, code: str, expected: str) -> None:
    (finding,) = resolve_interfaces(agent_config(interface=pattern), {}, INTERFACES).findings
    assert finding.code == code and expected in finding.full_message


def test_user_variable_wins_with_a_warning(tmp_path: Path) -> None:
    config = agent_config(interface="eth0")
    environ = {"NCCL_SOCKET_IFNAME": "mine"}
    result = resolve_interfaces(config, environ, INTERFACES)
    launcher = Launcher(config, environ, tmp_path, tmp_path)
    launcher.preflight_variables = result.variables
    assert launcher.build_environ().items() >= {"NCCL_SOCKET_IFNAME": "mine", "GLOO_SOCKET_IFNAME": "eth0"}.items()
    assert [finding.code for finding in result.findings] == ["InterfaceOverridden"] and not result.errors


async def test_probe_fails_if_another_agent_answers() -> None:
    target = ProbeTarget(interface="lo", host="127.0.0.1", port=start_probe_server("aaa"), boot="bbb")
    assert (await asyncio.to_thread(run_probe, target)).megabits_per_second == 0


async def test_idle_clients_do_not_fail_a_probe() -> None:
    target = ProbeTarget(interface="lo", host="127.0.0.1", port=start_probe_server("aaa"), boot="aaa")
    with ExitStack() as idle:
        for _ in range(40):
            idle.enter_context(socket.create_connection((target.host, target.port), source_address=("127.0.0.3", 0)))
        assert (await asyncio.to_thread(run_probe, target)).megabits_per_second > 0


@pytest.mark.suite("slow")  # It needs a compiler.
@pytest.mark.parametrize(
    ("cuda", "program", "expected"),
    [("13.0", "python", [Severity.ERROR]), ("13.0", "/bin/sh", [Severity.WARNING]), ("12.8", "python", [])],
)
def test_old_driver_is_found_without_importing_torch(
    tmp_path: Path, cuda: str, program: str, expected: list[Severity]
) -> None:
    files = {
        "torch/__init__.py": "raise SystemExit",
        "torch/version.py": f"debug = False\ncuda: Optional[str] = '{cuda}'\n",
        "torch-2.9.0.dist-info/METADATA": "Name: torch\nVersion: 2.9.0\n",
        "cuda.c": "int cuDriverGetVersion(int *version) { *version = 12040; return 0; }",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    c_library.build(tmp_path / "cuda.c", tmp_path / "libcuda.so.1")
    environ = {"PATH": str(Path(sys.executable).parent), "PYTHONPATH": str(tmp_path), "LD_LIBRARY_PATH": str(tmp_path)}
    result = check_software(agent_config(accelerator="nvidia", command=(program, "train")), environ)
    assert (result.facts["torch"], result.facts["CUDA"]) == ("2.9.0", cuda)
    assert [finding.severity for finding in result.findings] == expected
    remedy = "CUDA 12.4; use an image built for CUDA 12, or upgrade the driver to 580"
    assert all(remedy in finding.full_message for finding in result.findings)


def test_nccl_version_falls_back_to_the_variable_of_nvidia_images(tmp_path: Path) -> None:
    config = agent_config(command=("train",))
    environ = {"PATH": str(tmp_path)}
    assert read_nccl_version(config, environ) is None
    assert read_nccl_version(config, environ | {"NCCL_VERSION": "2.21.5-1"}) == (2, 21)


def test_image_without_python_passes(tmp_path: Path) -> None:
    result = check_software(agent_config(command=("train",)), {"PATH": str(tmp_path)})
    assert not result.findings and "Python" not in result.facts


@pytest.mark.parametrize("mode", PreflightMode)
def test_enforced_finding_ignores_the_mode(mode: PreflightMode) -> None:
    findings = (PreflightProblem(code="A", message="a", remedy="b", enforced=True),)
    assert apply_mode(findings, mode) == findings


def test_crashed_check_keeps_the_results_of_other_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    config = agent_config(interface="ib1")
    network = resolve_interfaces(config, {}, INTERFACES)
    monkeypatch.setattr(runner, "CHECKS", (lambda *_: 1 / 0, lambda *_: network))
    result = runner.run_checks(config, {})
    assert [finding.code for finding in result.errors] == ["CheckFailed"]
    assert result.variables == network.variables


def test_crashed_check_does_not_hold_back_a_job_without_network_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "CHECKS", (lambda *_: 1 / 0,))
    result = runner.run_checks(agent_config(), {})
    assert [finding.code for finding in result.findings] == ["CheckFailed"]
    assert not result.errors
