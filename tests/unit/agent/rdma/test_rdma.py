"""Tests of RDMA port selection and transport detection. tests/vm covers real devices."""

import errno
import mmap
import sys
from dataclasses import replace
from ipaddress import IPv6Address
from pathlib import Path
from unittest.mock import Mock

import pytest

from ciuic.probes import verbs_probe
from ciuic_agent.rdma import selection
from ciuic_agent.rdma.ports import Gid, Port
from ciuic_agent.rdma.selection import Inventory, matches_hca, read_nccl_settings, select_ports
from ciuic_agent.rdma.transport import TransportDetector
from ciuic_api.wire.messages import Transport
from tests.support.inline_executor import InlineExecutor

IB = Port(device="mlx5_1", number=1, state="ACTIVE", link_layer="InfiniBand", gigabits_per_second=400)
OTHER = replace(IB, device="mlx5_10")
DOWN = replace(OTHER, state="DOWN")
TWO_GIDS = replace(
    IB, link_layer="Ethernet", gids={1: Gid(IPv6Address("fe80::1"), True), 3: Gid(IPv6Address("fd00::1"), True)}
)
POD = Inventory(
    ports=[IB],
    addresses={"10.0.0.1", "fd00::1", "fe80::1"},
    settings={},
    registrations=None,
    memlock_bytes=-1,
    nccl_version=(2, 27),
)
ONLY_FIRST = {"NCCL_IB_HCA": "=mlx5_1:1"}
ONLY_OTHER = {"NCCL_IB_HCA": "=mlx5_10:1"}
DISABLED = {"NCCL_IB_DISABLE": "1"}


def roce(address: str, is_v2: bool = True) -> Port:
    return replace(OTHER, link_layer="Ethernet", gids={5: Gid(IPv6Address(address), is_v2)})


@pytest.mark.parametrize(
    ("ports", "settings", "codes", "variables"),
    [
        ([IB, OTHER], {}, [], {}),
        ([replace(IB, link_layer="Unknown")], {}, ["RdmaUnavailable", "RdmaPluginMissing"], DISABLED),
        ([IB, OTHER], ONLY_FIRST, ["RdmaPortNotSelected"], {}),
        ([IB, OTHER], {"NCCL_IB_HCA": "^=mlx5_10"}, [], {}),
        ([IB, replace(OTHER, gigabits_per_second=25)], ONLY_FIRST, [], {}),
        ([roce("::ffff:10.0.0.1"), replace(roce("fe80::1"), device="mlx5_2")], {}, ["RdmaGidMissing"], ONLY_OTHER),
        ([roce("fd00::1")], {}, [], {"NCCL_IB_ADDR_FAMILY": "AF_INET6"}),
        ([roce("fd00::1")], {"NCCL_IB_ADDR_FAMILY": "AF_INET6"}, [], {}),
        ([IB, DOWN], {}, [], ONLY_FIRST),
        ([IB, DOWN], ONLY_FIRST, [], {}),
        ([IB, DOWN], {"NCCL_IB_HCA": "mlx5_1"}, [], {}),
        ([IB], {"NCCL_IB_HCA": "mlx4"}, ["RdmaUnavailable", "RdmaDeviceMissing"], {}),
        ([DOWN], {"NCCL_IB_DISABLE": "0"}, ["RdmaUnavailable", "RdmaPortDown"], {}),
        ([IB, replace(OTHER, gigabits_per_second=100)], {}, [], ONLY_FIRST),
        ([IB, replace(OTHER, gigabits_per_second=200)], {}, [], ONLY_FIRST),
        ([roce("::ffff:10.0.0.1"), IB], {}, [], ONLY_FIRST),
        ([roce("::ffff:10.0.0.2")], {}, ["RdmaUnavailable", "RdmaGidMissing"], DISABLED),
        ([roce("::ffff:10.0.0.1", is_v2=False)], {}, ["RdmaUnavailable", "RdmaGidMissing"], DISABLED),
        ([IB, roce("fe80::1")], {}, [], ONLY_FIRST),
        ([IB, roce("fe80::1")], {"NCCL_IB_HCA": "mlx5"}, ["RdmaGidMissing"], {}),
        ([replace(IB, gigabits_per_second=25), roce("fe80::1")], {}, ["RdmaGidMissing"], ONLY_FIRST),
        ([TWO_GIDS], {"NCCL_IB_GID_INDEX": "1"}, ["RdmaGidIndexInvalid"], {}),
        ([TWO_GIDS], {"NCCL_IB_GID_INDEX": "3"}, [], {}),
        ([roce("fe80::1")], {}, ["RdmaUnavailable", "RdmaGidMissing"], DISABLED),
        ([roce("fe80::1")], {"NCCL_IB_GID_INDEX": "5"}, [], {}),
        ([roce("fd00::1")], {"NCCL_IB_GID_INDEX": "3"}, ["RdmaUnavailable", "RdmaGidIndexInvalid"], DISABLED),
    ],
)
def test_unusable_ports_are_excluded_unless_the_user_decides(
    ports: list[Port], settings: dict[str, str], codes: list[str], variables: dict[str, str]
) -> None:
    result = select_ports(replace(POD, ports=ports, settings=settings | {"NCCL_DEBUG": "WARN"}), require=False)
    assert [finding.code for finding in result.findings] == codes and not result.errors
    assert {entry.name: entry.value for entry in result.variables} == variables


@pytest.mark.parametrize(
    ("layer", "rate", "is_used"), [("InfiniBand", 100, False), ("InfiniBand", 400, True), ("Unknown", 400, False)]
)
def test_storage_port_never_displaces_the_compute_ports(layer: str, rate: int, is_used: bool) -> None:
    compute = [replace(IB, device=f"mlx5_{index}", gigabits_per_second=200) for index in range(8)]
    result = select_ports(
        replace(POD, ports=[*compute, replace(OTHER, link_layer=layer, gigabits_per_second=rate)]), True
    )
    assert result.port_megabits_per_second == (200_000,) * 8 + (rate * 1000,) * is_used


@pytest.mark.parametrize("storage", [OTHER, roce("::ffff:10.0.0.1"), roce("fe80::1")])
@pytest.mark.parametrize(("selected", "codes"), [(0, []), (8, []), (4, ["RdmaPortNotSelected"])])
def test_storage_ports_cause_no_warning_but_half_of_the_training_ports_do(
    storage: Port, selected: int, codes: list[str]
) -> None:
    ports = [replace(IB if index < 8 else storage, device=f"mlx5_{index}") for index in range(10)]
    settings = {"NCCL_IB_HCA": "=" + ",".join(port.device for port in ports[:selected])} if selected else {}
    findings = select_ports(replace(POD, ports=ports, settings=settings), require=True).findings
    assert [finding.code for finding in findings] == codes
    assert not any("remove" in finding.remedy for finding in findings)


@pytest.mark.parametrize(("with_address", "codes"), [(8, []), (4, ["RdmaGidMissing"])])
def test_roce_storage_ports_need_no_address(with_address: int, codes: list[str]) -> None:
    addresses = ["::ffff:10.0.0.1"] * with_address + ["fe80::1"] * (10 - with_address)
    ports = [replace(roce(address), device=f"mlx5_{index}") for index, address in enumerate(addresses)]
    assert [finding.code for finding in select_ports(replace(POD, ports=ports), require=True).findings] == codes


@pytest.mark.parametrize(
    ("version", "tables", "codes", "index"),
    [
        ((2, 25), [[7], [7]], [], "7"),
        ((2, 25), [[7], [11]], ["RdmaGidTableSparse"], None),
        (None, [[7]], ["RdmaGidTableSparse"], None),
        ((2, 26), [[7]], [], None),
        ((2, 25), [[0, 1]], [], None),
    ],
)
def test_old_nccl_is_given_the_index_in_a_sparse_gid_table(
    version: tuple[int, int] | None, tables: list[list[int]], codes: list[str], index: str | None
) -> None:
    gid = Gid(IPv6Address("::ffff:10.0.0.1"), True)
    ports = [
        replace(IB, device=f"mlx5_{number}", link_layer="Ethernet", gids=dict.fromkeys(table, gid))
        for number, table in enumerate(tables)
    ]
    result = select_ports(replace(POD, ports=ports, nccl_version=version), require=True)
    assert [finding.code for finding in result.findings] == codes and not result.errors
    assert {entry.name: entry.value for entry in result.variables}.get("NCCL_IB_GID_INDEX") == index


def test_unused_port_is_explained_to_the_operator() -> None:
    assert select_ports(replace(POD, ports=[IB, DOWN]), True).unused_ports == "the port state is DOWN (mlx5_10:1)"


@pytest.mark.parametrize("has_net_plugin", [True, None])
def test_efa_is_usable_unless_the_plugin_is_known_to_be_missing(has_net_plugin: bool | None) -> None:
    pod = replace(POD, ports=[replace(IB, link_layer="Unknown")], has_net_plugin=has_net_plugin)
    assert select_ports(pod, require=True).findings == ()


def test_probe_finds_a_plugin_even_if_it_cannot_be_loaded_without_pytorch(tmp_path: Path) -> None:
    def has_plugin() -> bool:
        environ = {"LD_LIBRARY_PATH": str(tmp_path)}
        return bool(selection._run_probe(sys.executable, ["mlx5_0"], environ).has_net_plugin)

    assert not has_plugin()
    (tmp_path / "libnccl-net.so").write_text("not loadable")
    assert has_plugin()


def test_probe_accepts_an_adapter_without_remote_access() -> None:
    remote_access = 0b110
    efa = Mock(ibv_reg_mr=lambda _domain, _address, _size, flags: not flags & remote_access)
    assert verbs_probe._register_memory(efa, 1, mmap.mmap(-1, 4096)) == 0


def test_default_memlock_limit_is_named() -> None:
    pod = replace(POD, registrations={IB.device: errno.ENOMEM}, memlock_bytes=8 << 20)
    assert [finding.code for finding in select_ports(pod, require=True).findings] == [
        "RdmaUnavailable",
        "RdmaMemlockLow",
    ]


def test_required_rdma_blocks_only_without_any_usable_port() -> None:
    pod = replace(POD, ports=[DOWN, IB])
    assert not select_ports(pod, require=True).errors
    (error,) = select_ports(
        replace(pod, registrations={IB.device: errno.ENOMEM}, memlock_bytes=65536), require=True
    ).errors
    assert error.enforced and "memlock limit is 64 KiB" in error.message


@pytest.mark.parametrize(
    ("pattern", "matches"),
    [
        ("mlx5_1", True),
        ("=mlx5_1", False),
        ("^mlx5_1", False),
        ("^=mlx5_1", True),
        ("a,mlx5_10:1:0", True),
        ("mlx5:2", False),
    ],
)
def test_hca_patterns_follow_nccl(pattern: str, matches: bool) -> None:
    assert matches_hca(OTHER, pattern) is matches


def test_configuration_file_counts_as_user_settings(tmp_path: Path) -> None:
    (tmp_path / ".nccl.conf").write_text("NCCL_IB_HCA==mlx5_1\nNCCL_DEBUG=WARN\n")
    settings = read_nccl_settings({"HOME": str(tmp_path), "NCCL_DEBUG": "INFO"})
    assert (settings["NCCL_IB_HCA"], settings["NCCL_DEBUG"]) == ("=mlx5_1", "INFO")


@pytest.mark.parametrize(
    ("network", "expected"), [("IB", "RDMA"), ("IBext_v8", "RDMA"), ("Socket", "Socket"), ("Libfabric", None)]
)
def test_transport_is_read_from_the_log(network: str, expected: str | None) -> None:
    detector = TransportDetector(lambda: True)
    detector.match_line(f"node:7:9 [0] NCCL INFO Using network {network}")
    assert detector.detect(0) == expected


RECEIVE = "Channel 00/0 : 8[0] -> 0[0] [receive] via NET/IB/0"


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([f"{RECEIVE}/GDRDMA", "Channel 00/0 : 0[0] -> 8[0] [send] via NET/IB/0"], True),
        ([f"{RECEIVE}(3)/GDRDMA/Shared", "Connected all rings, use ring PXN 0 GDR 1"], True),
        ([RECEIVE, f"{RECEIVE}/GDRDMA"], False),
        (["Connected all rings, use ring PXN 0 GDR 0"], False),
        (["Channel 00/0 : 1[1] -> 0[0] via P2P/CUMEM", "Connected all rings, use ring PXN 0 GDR 1"], None),
    ],
)
def test_gpu_direct_is_read_from_the_log(lines: list[str], expected: bool | None) -> None:
    detector = TransportDetector(lambda: True)
    for line in lines:
        detector.match_line(f"node:7:9 [0] NCCL INFO {line}")
    assert detector.is_gpu_direct is expected


@pytest.mark.parametrize(("last_sample", "expected"), [(False, Transport.SOCKET), (True, Transport.RDMA), (None, None)])
def test_sockets_are_inferred_only_while_training_advances(
    last_sample: bool | None, expected: Transport | None
) -> None:
    detector = TransportDetector(iter([False, False, last_sample]).__next__, InlineExecutor())
    assert [detector.detect(step) for step in (0, 50, 50, 50, 51, 52, 53)] == [*[None] * 5, expected, expected]
