"""Only the job's own GPUs are watched."""

from types import SimpleNamespace

import pynvml
import pytest

from ciuic_agent.bootstrap import hide_unassigned_gpus
from ciuic_agent.health.gpu_selection import list_visible_gpus

UUIDS = ("GPU-aa", "GPU-bb", "GPU-cc")


@pytest.mark.parametrize(
    ("environ", "numbers"),
    [
        ({}, [0, 1, 2]),
        ({"CUDA_VISIBLE_DEVICES": ""}, []),
        ({"CUDA_VISIBLE_DEVICES": "2, 0,-1,1"}, [2, 0]),
        ({"CUDA_VISIBLE_DEVICES": "GPU-c,GPU-aa"}, [2, 0]),
        ({"CUDA_VISIBLE_DEVICES": "MIG-dd"}, [1]),
        ({"NVIDIA_VISIBLE_DEVICES": "GPU-cc"}, [2]),
        ({"NVIDIA_VISIBLE_DEVICES": "2,3,4"}, [0, 1, 2]),
        ({"NVIDIA_VISIBLE_DEVICES": "void"}, [0, 1, 2]),
    ],
)
def test_variables_select_gpus(monkeypatch: pytest.MonkeyPatch, environ: dict[str, str], numbers: list[int]) -> None:
    functions = {
        "Init": lambda: None,
        "DeviceGetCount": lambda: len(UUIDS),
        "DeviceGetHandleByIndex": UUIDS.__getitem__,
        "DeviceGetHandleByUUID": str,
        "DeviceGetDeviceHandleFromMigDeviceHandle": lambda device: UUIDS[1],
        "DeviceGetIndex": UUIDS.index,
        "DeviceGetUUID": str,
        "DeviceGetName": str,
        "DeviceGetMemoryInfo": lambda device: SimpleNamespace(total=1),
    }
    for name, function in functions.items():
        monkeypatch.setattr(pynvml, f"nvml{name}", function)
    assert [gpu.number for gpu in list_visible_gpus(environ)] == numbers


def test_ranks_of_a_privileged_pod_get_only_its_assigned_gpus() -> None:
    environ = {"NVIDIA_VISIBLE_DEVICES": "GPU-cc"}
    assert hide_unassigned_gpus(environ, 1) == environ
    assert hide_unassigned_gpus(environ, 3)["CUDA_VISIBLE_DEVICES"] == "GPU-cc"
    assert hide_unassigned_gpus(environ | {"CUDA_VISIBLE_DEVICES": "0"}, 3)["CUDA_VISIBLE_DEVICES"] == "0"
