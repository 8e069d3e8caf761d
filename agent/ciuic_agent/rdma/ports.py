"""Reads the state, addresses and error counters of RDMA ports from sysfs."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv6Address
from pathlib import Path
from typing import Any

SYSFS = Path("/sys/class")
DEVICE_DIR = Path("/dev/infiniband")
ERROR_COUNTERS = {
    "counters": (
        "link_downed", "link_error_recovery", "symbol_error", "port_rcv_errors", "port_rcv_remote_physical_errors",
        "port_xmit_discards", "local_link_integrity_errors", "excessive_buffer_overrun_errors",
    ),
    "hw_counters": (
        "local_ack_timeout_err", "packet_seq_err", "out_of_sequence", "out_of_buffer", "rnr_nak_retry_err",
        "req_cqe_error", "resp_cqe_error", "retry_exceeded_err", "send_err", "link_downed",
    ),
}  # fmt: skip
"""The names in hw_counters depend on the driver. These are from mlx5 and Soft-RoCE."""


@dataclass(frozen=True)
class Gid:
    """One address of a port. For RoCE, it is derived from an IP address."""

    address: IPv6Address
    is_roce_v2: bool


@dataclass(frozen=True, kw_only=True)
class Port:
    """One port of a host channel adapter (HCA)."""

    device: str
    number: int
    state: str
    """The logical state, such as ACTIVE, INIT or DOWN."""
    link_layer: str
    """InfiniBand, Ethernet (RoCE), or Unknown for other networks such as EFA."""
    gigabits_per_second: float
    gids: Mapping[int, Gid] = field(default_factory=dict)
    """The entries of the GID table that are in use, by index."""

    @property
    def name(self) -> str:
        """The name in the syntax of NCCL_IB_HCA, such as `mlx5_0:1`."""
        return f"{self.device}:{self.number}"


def list_ports() -> list[Port]:
    """Return the ports that this container can open."""
    return [
        Port(
            device=device,
            number=int(directory.name),
            state=_read_state(directory / "state"),
            link_layer=_read(directory / "link_layer"),
            gigabits_per_second=float(_read(directory / "rate").partition(" ")[0] or 0),
            gids=_read_gids(directory),
        )
        for device, directory in _list_port_directories()
    ]


def describe_ports() -> list[dict[str, Any]]:
    """Return the state and the nonzero error counters of each port.

    This can block while a driver queries its firmware.
    """
    return [
        {
            "name": f"{device}:{directory.name}",
            "state": _read_state(directory / "state"),
            "physical_state": _read_state(directory / "phys_state"),
            "rate": _read(directory / "rate"),
            "errors": _read_errors(directory),
        }
        for device, directory in _list_port_directories()
    ]


def _list_port_directories() -> list[tuple[str, Path]]:
    # sysfs often shows all adapters of the node, including those of other pods. NCCL skips those too.
    entries = SYSFS.glob("infiniband_verbs/uverbs*")
    devices = [_read(entry / "ibdev") for entry in entries if os.access(DEVICE_DIR / entry.name, os.R_OK | os.W_OK)]
    return sorted((device, port) for device in devices for port in (SYSFS / "infiniband" / device).glob("ports/*"))


def _read_gids(directory: Path) -> dict[int, Gid]:
    gids = {}
    for file in directory.glob("gids/*"):
        text = _read(file)
        if text.strip("0:") not in ("", "fe8"):  # An unused entry is zero, or only has the prefix fe80.
            gids[int(file.name)] = Gid(IPv6Address(text), _read(directory / "gid_attrs/types" / file.name) == "RoCE v2")
    return gids


def _read_errors(directory: Path) -> dict[str, int]:
    values = [(name, _read(directory / group / name)) for group, names in ERROR_COUNTERS.items() for name in names]
    return {name: int(value) for name, value in values if value.isdecimal() and int(value)}


def _read_state(file: Path) -> str:
    return _read(file).rpartition(": ")[2]


def _read(file: Path) -> str:
    try:
        return file.read_text().strip()
    except OSError:  # For example, the GID entries of other network namespaces cannot be read.
        return ""
