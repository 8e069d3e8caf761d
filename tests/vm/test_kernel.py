"""Tests of the agent's checks and the huge page DaemonSet on a kernel with Soft-RoCE and cgroup v2.

They share one boot.
"""

from typing import Any

import msgspec
import pytest

from ciuic_api.wire.preflight import Preflight
from ciuic_cli.commands.diagnostics import render_rdma_ports
from tests.vm import machine
from tests.vm.guest import kernel  # The import also compiles the modules, which would be slow in the guest.

Json = dict[str, Any]
pytestmark = machine.MARKS
DISABLED = {"NCCL_IB_DISABLE": "1"}


@pytest.fixture(scope="module")
def observed(tmp_path_factory: pytest.TempPathFactory) -> Json:
    return machine.run_module(kernel.__name__, tmp_path_factory.mktemp("vm"))


@pytest.mark.parametrize(
    ("scenario", "codes", "variables"),
    [
        ("healthy", [], {}),
        ("no device", ["RdmaUnavailable", "RdmaDeviceMissing"], DISABLED),
        ("no address", [], {"NCCL_IB_HCA": "=rxe0:1"}),
        ("link down", [], {"NCCL_IB_HCA": "=rxe0:1"}),
        ("broken library", ["RdmaUnavailable", "RdmaLibraryMissing"], DISABLED),
        ("low memlock", ["RdmaUnavailable", "RdmaMemlockLow"], DISABLED),
        ("raised memlock", [], {}),
    ],
)
def test_rdma_check_reports_the_fault(observed: Json, scenario: str, codes: list[str], variables: Json) -> None:
    result = msgspec.convert(observed["rdma"][scenario], Preflight)
    assert [finding.code for finding in result.findings] == codes, result
    assert {entry.name: entry.value for entry in result.variables if entry.name.startswith("NCCL_IB")} == variables


def test_diagnostics_show_port_state_and_error_counters(observed: Json) -> None:
    lines = render_rdma_ports([{"slot": 3, "rdma_ports": observed["rdma"]["diagnostics"]}])
    assert [line.plain.strip() for line in lines] == [
        "Active RDMA ports: 1 of 2",
        "pod 3: rxe1:1 is DOWN, link_downed 1",
    ]


def test_process_that_uses_verbs_is_recognized(observed: Json) -> None:
    assert observed["rdma"]["device open"] == [False, True]


def test_oom_kill_is_attributed_to_the_limit(observed: Json) -> None:
    kill = observed["cgroups"]["kill"]
    assert kill["at_limit"] and "limit of 32 MiB" in kill["message"]


def test_memory_pressure_raises_warnings(observed: Json) -> None:
    assert "of 128 MiB of memory" in observed["cgroups"]["full"]
    assert "stalled waiting for memory" in observed["cgroups"]["throttled"]


def test_huge_page_settings_are_restored_even_after_a_kill(observed: Json) -> None:
    assert observed["huge pages"] == {
        "first": ["never", "never"],
        "successor": ["madvise", "defer+madvise"],
        "stopped": ["always", "defer+madvise"],
    }
