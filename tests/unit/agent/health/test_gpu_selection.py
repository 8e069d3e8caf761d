"""Only the job's own GPUs are watched."""

from types import SimpleNamespace

import pynvml
import pytest

from ciuic_agent.bootstrap import hide_unassigned_gpus
from ciuic_agent.health.gpu import is_neighbors_error
from ciuic_agent.health.gpu_selection import Gpu, GuestGpus, list_visible_gpus
from ciuic_agent.health.nvml import Xid
from tests.support.builders import agent_config

UUIDS = ("GPU-aa", "GPU-bb", "GPU-cc")


def install_gpus(monkeypatch: pytest.MonkeyPatch, models: str) -> None:
    """Imitate a driver with three GPUs, whose models have one letter each."""
    functions = {
        "Init": lambda: None,
        "DeviceGetCount": lambda: len(UUIDS),
        "DeviceGetHandleByIndex": UUIDS.__getitem__,
        "DeviceGetHandleByUUID": str,
        "DeviceGetDeviceHandleFromMigDeviceHandle": lambda device: UUIDS[1],
        "DeviceGetIndex": UUIDS.index,
        "DeviceGetUUID": str,
        "DeviceGetName": lambda device: models[UUIDS.index(device)] if device in UUIDS else "",
        "DeviceGetMemoryInfo": lambda device: SimpleNamespace(total=1),
    }
    for name, function in functions.items():
        monkeypatch.setattr(pynvml, f"nvml{name}", function)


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
    install_gpus(monkeypatch, "AAA")
    assert [gpu.number for gpu in list_visible_gpus(environ)] == numbers


@pytest.mark.parametrize(
    ("uuid", "visible", "ignored"),
    [("GPU-aa", {2: "MIG-5"}, [3]), ("MIG-5", {0: "MIG-3", 2: "MIG-5"}, [3]), ("GPU-aa", {}, [])],
)
def test_xid_of_a_mig_neighbor_is_ignored(
    monkeypatch: pytest.MonkeyPatch, uuid: str, visible: dict[int, str], ignored: list[int]
) -> None:
    def open_instance(parent: str, index: int) -> str:
        if index not in visible:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_FOUND)
        return visible[index]

    functions = {
        "DeviceGetHandleByIndex": UUIDS.__getitem__,
        "DeviceGetHandleByUUID": str,
        "DeviceGetMaxMigDeviceCount": lambda parent: 7,
        "DeviceGetMigDeviceHandleByIndex": open_instance,
        "DeviceGetGpuInstanceId": lambda device: int(device.removeprefix("MIG-")),
    }
    for name, function in functions.items():
        monkeypatch.setattr(pynvml, f"nvml{name}", function)
    gpus = [Gpu(0, "", uuid, 0)]
    assert [instance for instance in (None, 3, 5) if is_neighbors_error(Xid(0, 48, instance), gpus)] == ignored


def test_ranks_of_a_privileged_pod_get_only_its_assigned_gpus() -> None:
    environ = {"NVIDIA_VISIBLE_DEVICES": "GPU-cc"}
    assert hide_unassigned_gpus(environ, 1) == environ
    assert hide_unassigned_gpus(environ, 3)["CUDA_VISIBLE_DEVICES"] == "GPU-cc"
    assert hide_unassigned_gpus(environ | {"CUDA_VISIBLE_DEVICES": "0"}, 3)["CUDA_VISIBLE_DEVICES"] == "0"


@pytest.mark.parametrize(
    ("models", "ranks", "environ", "numbers"),
    [
        ("AAA", 1, {}, [0]),
        ("AAB", 1, {}, []),
        ("AAB", 1, {"CUDA_VISIBLE_DEVICES": "0"}, []),
        ("AAB", 1, {"CUDA_VISIBLE_DEVICES": "GPU-bb"}, [1]),
        ("AAB", 1, {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}, [0]),
        ("AAB", 3, {}, [0, 1, 2]),
    ],
)
def test_only_certain_gpus_are_watched_until_the_trainer_reports(
    monkeypatch: pytest.MonkeyPatch, models: str, ranks: int, environ: dict[str, str], numbers: list[int]
) -> None:
    install_gpus(monkeypatch, models)
    used: list[str] = []
    gpus = GuestGpus(agent_config(command=(), ranks_per_node=ranks), environ, used.copy)
    assert [gpu.number for gpu in gpus.find()] == numbers
    used.append("GPU-cc")
    assert [gpu.number for gpu in gpus.find()] == ([2] if ranks == 1 else numbers), "other ranks have yet to report"
    used += UUIDS[: ranks - 1]
    assert [gpu.number for gpu in gpus.find()] == [2, 0, 1][:ranks]
