"""Tests how accelerator vendor settings are applied to pods and ranks."""

from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.accelerators import parse_vendor
from ciuic_agent.preflight.network import resolve_interfaces
from ciuic_agent.ranks.launch import Launcher
from ciuic_api.wire import agent_config
from ciuic_api.wire.messages import Directive
from ciuic_api.wire.preflight import Interface
from ciuic_operator.pods.agent import Platform
from ciuic_operator.pods.builder import build_rank_pod
from tests.support.builders import job

PLATFORM = Platform(server_url="wss://agent-server.system.svc:8443/v1/agent", server_ca_pem="CA", cluster="cluster-1")
CUSTOM = {
    "resource": "example.com/npu",
    "backend": "xccl",
    "device": "xpu",
    "environmentPrefix": "XCCL",
    "plugin": "torch_xpu",
}


@pytest.mark.parametrize(
    ("accelerator", "resource", "backend", "device", "plugin", "interface"),
    [
        ("nvidia", "nvidia.com/gpu", "nccl", "cuda", None, {"NCCL_SOCKET_IFNAME": "=ib0"}),
        ("ascend", "huawei.com/Ascend910", "hccl", "npu", "torch_npu", {"HCCL_SOCKET_IFNAME": "=ib0"}),
        ("cambricon", "cambricon.com/mlu", "cncl", "mlu", "torch_mlu", {"CNCL_SOCKET_IFNAME": "ib0"}),
        ("cpu", None, "gloo", "cpu", None, {"NCCL_SOCKET_IFNAME": "=ib0"}),
        ("Custom", "example.com/npu", "xccl", "xpu", "torch_xpu", {"XCCL_SOCKET_IFNAME": "ib0"}),
    ],
)
def test_vendor_settings_reach_pods_and_ranks(
    tmp_path: Path,
    accelerator: str,
    resource: str | None,
    backend: str,
    device: str,
    plugin: str | None,
    interface: dict[str, str],
) -> None:
    custom_fields: dict[str, Any] = {"customAccelerator": CUSTOM} if accelerator == "Custom" else {}
    vendor_job = job(accelerator=accelerator, ranksPerNode=8, network={"interface": "ib0"}, **custom_fields)
    pod = build_rank_pod(vendor_job, 0, 0, PLATFORM)
    (container,) = pod["spec"]["containers"]
    assert container["resources"].get("limits") == ({resource: "8"} if resource else None)

    (config,) = [entry["value"] for entry in container["env"] if entry["name"] == agent_config.ENV]
    launch = Launcher(agent_config.decode(config), {}, tmp_path, tmp_path / "scratch")
    available = [Interface(name="ib0", address="10.0.0.1/24")]
    launch.preflight_variables = resolve_interfaces(agent_config.decode(config), {}, available).variables
    environ = launch.prepare_ranks(Directive(attempt=1, run=True, slot=0, rendezvous="127.0.0.1:1"))[0].environ
    names = {name: value for name, value in environ.items() if name.endswith("_SOCKET_IFNAME")}
    assert names == interface | {"GLOO_SOCKET_IFNAME": "ib0"}
    assert environ["DS_ACCELERATOR"] == device
    vendor = parse_vendor(RankEnv.from_environ(environ).accelerator)
    assert (vendor.backend, vendor.device, vendor.plugin) == (backend, device, plugin)


@pytest.mark.parametrize(
    ("fields", "forks"),
    [
        pytest.param({}, True, id="trainer"),
        pytest.param({"hook": {"prefork": "Disabled"}}, False, id="disabled"),
        pytest.param({"accelerator": "ascend"}, False, id="unsupported-vendor"),
        pytest.param({"command": ["train"]}, False, id="script"),
        pytest.param({"command": ["train"], "hook": {"prefork": "Enabled"}}, True, id="script-on-request"),
    ],
)
def test_prefork_depends_on_spec_and_vendor(fields: dict[str, Any], forks: bool) -> None:
    (container,) = build_rank_pod(job(**({"accelerator": "cpu"} | fields)), 0, 0, PLATFORM)["spec"]["containers"]
    (config,) = [entry["value"] for entry in container["env"] if entry["name"] == agent_config.ENV]
    assert agent_config.decode(config).prefork == forks
