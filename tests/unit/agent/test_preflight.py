"""What an agent says of the interface that a job names."""

from pathlib import Path

import pytest

from ciuic_trainer.agent.health import preflight

INTERFACES = {
    "eth0": ("0x1003\n", "up\n"),
    "ib0": ("0x1002\n", "down\n"),
    "ib2": ("0x1003\n", "lowerlayerdown\n"),
    "lo": ("0x9\n", "unknown\n"),
}
"""Flags and state as the kernel writes them: the last bit says that it is switched on, not that a cable is in it."""


@pytest.fixture
def network(tmp_path: Path) -> Path:
    for name, (flags, state) in INTERFACES.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "flags").write_text(flags)
        (tmp_path / name / "operstate").write_text(state)
    (tmp_path / "bonding_masters").write_text("\n")  # in each pod of a node that has loaded the module
    return tmp_path


@pytest.mark.parametrize(
    ("interface", "code", "sentence"),
    [
        ("ib0", "InterfaceDown", "network.interface ib0 is down; up are eth0, lo; delete the job"),
        ("ib2", "InterfaceDown", "network.interface ib2 is down; up are eth0, lo; delete the job"),
        ("ib1", "InterfaceMissing", "network.interface ib1 does not exist in the pod; there are eth0, ib0, ib2, lo; "),
    ],
)
def test_an_interface_of_no_use_is_named_beside_the_others(
    network: Path, interface: str, code: str, sentence: str
) -> None:
    problem = preflight.run_checks(interface, network).problems[0]
    assert problem.code == code and problem.full_message.startswith(sentence)


def test_one_that_is_up_and_none_at_all_are_no_problem(network: Path) -> None:
    codes = [problem.code for name in ("eth0", None) for problem in preflight.run_checks(name, network).problems]
    assert not [code for code in codes if code.startswith("Interface")]
