"""Tests of the preflight check for the job's network interface."""

from pathlib import Path

import pytest

from ciuic_trainer.agent.health import preflight

INTERFACES = {
    "eth0": ("0x1003\n", "up\n"),
    "ib0": ("0x1002\n", "down\n"),
    "ib2": ("0x1003\n", "lowerlayerdown\n"),
    "lo": ("0x9\n", "unknown\n"),
}
"""The flags and state of each interface in sysfs. The lowest flag bit means enabled, which does not imply a link."""


@pytest.fixture
def network(tmp_path: Path) -> Path:
    for name, (flags, state) in INTERFACES.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "flags").write_text(flags)
        (tmp_path / name / "operstate").write_text(state)
    (tmp_path / "bonding_masters").write_text("\n")  # present in every pod if the node has loaded the bonding module
    return tmp_path


@pytest.mark.parametrize(
    ("interface", "code", "expected"),
    [
        ("ib0", "InterfaceDown", "network.interface ib0 is down; interfaces that are up: eth0, lo; delete the job"),
        ("ib2", "InterfaceDown", "network.interface ib2 is down; interfaces that are up: eth0, lo; delete the job"),
        (
            "ib1",
            "InterfaceMissing",
            "network.interface ib1 does not exist in the pod; available interfaces: eth0, ib0, ib2, lo; ",
        ),
    ],
)
def test_unusable_interface_is_reported_with_alternatives(
    network: Path, interface: str, code: str, expected: str
) -> None:
    problem = preflight.run_checks(interface, network).problems[0]
    assert problem.code == code and problem.full_message.startswith(expected)


def test_working_or_unset_interface_passes(network: Path) -> None:
    codes = [problem.code for name in ("eth0", None) for problem in preflight.run_checks(name, network).problems]
    assert not [code for code in codes if code.startswith("Interface")]
