"""Vendor-specific accelerator settings for building pods and starting ranks."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass


@dataclass(frozen=True)
class Vendor:
    """The Kubernetes and PyTorch settings for one type of accelerator."""

    resource: str | None
    """The Kubernetes extended resource that is requested once per rank, or None for CPUs."""
    backend: str
    """The name of the torch.distributed backend."""
    device: str
    """The torch device type, which is also the value of DeepSpeed's DS_ACCELERATOR."""
    interface_env: tuple[tuple[str, str], ...]
    """The environment variables that bind collectives to one network interface, as (name, value prefix) pairs."""
    forkable: bool = False
    """Whether ranks can be forked from a process that has imported torch but not initialized the device. This is False
    for untested vendors."""
    plugin: str | None = None
    """The Python module that must be imported to register the device with torch."""


VENDORS: dict[str, Vendor] = {
    "nvidia": Vendor(
        resource="nvidia.com/gpu",
        backend="nccl",
        device="cuda",
        forkable=True,
        interface_env=(("NCCL_SOCKET_IFNAME", "="), ("GLOO_SOCKET_IFNAME", "")),
    ),
    "ascend": Vendor(
        resource="huawei.com/Ascend910",
        backend="hccl",
        device="npu",
        interface_env=(("HCCL_SOCKET_IFNAME", "="), ("GLOO_SOCKET_IFNAME", "")),
        plugin="torch_npu",
    ),
    "cambricon": Vendor(
        resource="cambricon.com/mlu",
        backend="cncl",
        device="mlu",
        interface_env=(("CNCL_SOCKET_IFNAME", ""), ("GLOO_SOCKET_IFNAME", "")),
        plugin="torch_mlu",
    ),
    "cpu": Vendor(
        resource=None,
        backend="gloo",
        device="cpu",
        forkable=True,
        interface_env=(("NCCL_SOCKET_IFNAME", "="), ("GLOO_SOCKET_IFNAME", "")),
    ),
}
"""The built-in accelerator vendors. The `=` prefix makes NCCL and HCCL match an interface name exactly; without it,
`ib1` also matches `ib10`. Gloo always matches exactly."""
TRANSPORT_BACKENDS = ("nccl", "gloo")
"""These backends use RDMA only through libibverbs, so the agent can check it. Others may use a NIC on the
accelerator."""
CUSTOM = "Custom"
"""The value of `spec.accelerator` for jobs that define their own vendor settings."""


def parse_vendor(text: str) -> Vendor:
    """Return the accelerator settings for a built-in vendor name or a JSON definition. Raises KeyError for an unknown
    name."""
    if not text.startswith("{"):
        return VENDORS[text]
    fields = json.loads(text)
    fields["interface_env"] = tuple(tuple(pair) for pair in fields["interface_env"])
    return Vendor(**fields)


def serialize_vendor(vendor: Vendor) -> str:
    """Serialize custom accelerator settings to JSON, to pass them to agents and ranks."""
    return json.dumps(asdict(vendor), separators=(",", ":"))
