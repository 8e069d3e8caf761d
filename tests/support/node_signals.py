"""The chart's presets of health signals, and an example of how each monitor flags a node."""

import functools
import json
from dataclasses import dataclass, field
from typing import Any

import yaml

from ciuic_operator.model.node_signals import Response, SignalTable, parse_signal_table
from tests.support import CHART

Json = dict[str, Any]
PRESETS: dict[str, list[Json]] = yaml.load((CHART / "files/node-signals.yaml").read_text(), yaml.CSafeLoader)
DEVICE_RESOURCE = "example.com/gpu"
OWN_NPU = "Ascend910-3"
ASCEND_ANNOTATIONS = {"huawei.com/AscendReal": f"Ascend910-2,{OWN_NPU}"}


def encode_presets(*names: str) -> str:
    """Return the operator's setting for these presets, or for all of them."""
    return json.dumps([row for name in names or sorted(PRESETS) for row in PRESETS[name]])


@functools.cache
def load_presets(*names: str) -> SignalTable:
    return parse_signal_table(encode_presets(*names))


@dataclass(frozen=True, kw_only=True)
class Flag:
    """The changes that a monitor makes to the objects of one node."""

    preset: str = ""
    action: Response | None = None
    text: str = ""
    """The job's status must contain this description of the signal."""
    conditions: dict[str, str] = field(default_factory=dict)
    labels: dict[str, str] = field(default_factory=dict)
    taints: tuple[str, ...] = ()
    cordoned: bool = False
    gpu_health: str = "Healthy"
    ascend_lists: dict[str, str] = field(default_factory=dict)

    def build_node(self, name: str) -> Json:
        conditions = [
            {"type": kind, "status": status} for kind, status in ({"Ready": "True"} | self.conditions).items()
        ]
        return {
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": name, "labels": self.labels},
            "spec": {
                "unschedulable": self.cordoned,
                "taints": [{"key": key, "effect": "NoSchedule"} for key in self.taints],
            },
            "status": {"conditions": conditions},
        }

    def build_container_status(self) -> Json:
        devices = [{"resourceID": "GPU-0", "health": "Healthy"}, {"resourceID": "GPU-1", "health": self.gpu_health}]
        return {"name": "trainer", "allocatedResourcesStatus": [{"name": DEVICE_RESOURCE, "resources": devices}]}

    def build_config_map(self, node: str) -> Json:
        lists = {"huawei.com/Ascend910": "Ascend910-0,Ascend910-3", "huawei.com/Ascend910-Fault": "[]"}
        lists |= {"huawei.com/Ascend910-Unhealthy": "", "huawei.com/Ascend910-NetworkUnhealthy": ""}
        report = {"DeviceInfo": {"DeviceList": lists | self.ascend_lists, "UpdateTime": 1}, "CheckCode": "0"}
        metadata = {"name": f"mindx-dl-deviceinfo-{node}", "namespace": "kube-system"}
        return {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": metadata | {"labels": {"mx-consumer-cim": "true"}},
            "data": {"DeviceInfoCfg": json.dumps(report)},
        }


def build_ascend_fault(device: str) -> dict[str, str]:
    fault = {"fault_type": "CardUnhealthy", "npu_name": device, "fault_level": "SeparateNPU", "fault_code": "80E18402"}
    return {"huawei.com/Ascend910-Fault": json.dumps([fault]), "huawei.com/Ascend910-Unhealthy": device}


HEALTHY = Flag()
FLAGS = (
    Flag(
        preset="nvsentinel",
        action=Response.MOVE,
        text="condition GpuMemWatch=True",
        conditions={"GpuMemWatch": "True", "GpuNvlinkWatch": "False"},
        labels={"dgxc.nvidia.com/nvsentinel-state": "quarantined"},
        cordoned=True,
    ),
    Flag(
        preset="nodeProblemDetector",
        action=Response.LEAVE,
        text="condition KernelDeadlock=True",
        conditions={"KernelDeadlock": "True"},
    ),
    Flag(
        preset="ack",
        action=Response.MOVE,
        text="taint alibabacloud.com/node-needrepair",
        taints=("alibabacloud.com/node-needrepair",),
    ),
    Flag(
        preset="tke", action=Response.LEAVE, text="condition GPUDeviceLost=True", conditions={"GPUDeviceLost": "True"}
    ),
    Flag(
        preset="volcengine",
        action=Response.MOVE,
        text="condition GpuLinkUnhealthy=True",
        conditions={"GpuLinkUnhealthy": "True"},
        cordoned=True,
    ),
    Flag(
        preset="eks",
        action=Response.MOVE,
        text="condition AcceleratedHardwareReady=False",
        conditions={"AcceleratedHardwareReady": "False", "KernelReady": "True"},
    ),
    Flag(
        preset="gke",
        action=Response.LEAVE,
        text="label cloud.google.com/active-node-maintenance=ONGOING",
        labels={"cloud.google.com/active-node-maintenance": "ONGOING"},
    ),
    Flag(
        preset="ascend",
        action=Response.LEAVE,
        text=f"device {OWN_NPU}: huawei.com/Ascend910-Fault=SeparateNPU",
        ascend_lists=build_ascend_fault(OWN_NPU),
    ),
    Flag(
        preset="deviceHealth",
        action=Response.MOVE,
        text=f"device GPU-1: {DEVICE_RESOURCE}=Unhealthy",
        gpu_health="Unhealthy",
    ),
)
TERMINATION = Flag(
    preset="termination",
    action=Response.LEAVE,
    text="taint karpenter.sh/disrupted",
    taints=("karpenter.sh/disrupted",),
)
