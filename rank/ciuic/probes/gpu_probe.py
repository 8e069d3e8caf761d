"""A script that tests the first COUNT NVIDIA GPUs: `python gpu_probe.py COUNT`.

It runs in the Python and the environment of the job's image, so that it loads the same driver libraries as the ranks.
It needs only the standard library. It prints one JSON object with what it has observed, and leaves out what it could
not read. `ciuic_agent.preflight.gpus` describes the fields and judges them.
"""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from ctypes import CDLL, addressof, byref, c_int, c_size_t, c_uint, c_uint64, c_void_p, create_string_buffer
from typing import Any

BLOCKS = 256
THREADS = 256
MAX_NVLINKS = 36
KERNEL = b"""
.version 6.0
.target sm_52
.address_size 64
.visible .entry fill_squares(.param .u64 target) {
    .reg .u32 block, width, lane, index, square;
    .reg .u64 address, offset;
    ld.param.u64 address, [target];
    cvta.to.global.u64 address, address;
    mov.u32 block, %ctaid.x;
    mov.u32 width, %ntid.x;
    mov.u32 lane, %tid.x;
    mad.lo.u32 index, block, width, lane;
    mul.lo.u32 square, index, index;
    mul.wide.u32 offset, index, 4;
    add.u64 address, address, offset;
    st.global.u32 [address], square;
    ret;
}
"""
"""The driver compiles this PTX code for the GPU that is present. Each thread stores the square of its index."""


class CallError(Exception):
    """A call has failed. `code` is its result, or 0 if the library or the function does not exist."""

    def __init__(self, function: str, code: int) -> None:
        super().__init__(function, code)
        self.fields = {"function": function, "code": code}


class Library:
    """A C library whose functions return 0 or an error code."""

    def __init__(self, name: str) -> None:
        self._name = name

    def call(self, function: str, *arguments: object) -> None:
        try:
            code = getattr(CDLL(self._name), function)(*arguments)
        except (OSError, AttributeError):
            raise CallError(function, 0) from None
        if code:
            raise CallError(function, code)

    def read(self, function: str, *arguments: object) -> int:
        """Return the integer that a function stores through its last argument."""
        value = c_uint()
        self.call(function, *arguments, byref(value))
        return value.value


CUDA = Library("libcuda.so.1")
NVML = Library("libnvidia-ml.so.1")


def probe_gpus(count: int) -> dict[str, Any]:
    """Return the observations for the first `count` GPUs. A privileged container also sees those of other pods."""
    result: dict[str, Any] = {}
    try:
        CUDA.call("cuInit", 0)
        result["cuda_count"] = CUDA.read("cuDeviceGetCount")
    except CallError as error:
        result["cuda_error"] = error.fields
    try:
        NVML.call("nvmlInitWithFlags", 0)
        result["nvml_count"] = NVML.read("nvmlDeviceGetCount_v2")
    except CallError as error:
        result["nvml_error"] = error.fields
    with ThreadPoolExecutor(max(count, 1)) as threads:  # Creating a context takes up to a second for each GPU.
        result["gpus"] = list(threads.map(_probe_gpu, range(min(count, result.get("cuda_count", 0)))))
    return result


def _probe_gpu(ordinal: int) -> dict[str, Any]:
    result: dict[str, Any] = {}
    try:
        device = c_int()
        CUDA.call("cuDeviceGet", byref(device), ordinal)
        with suppress(CallError):
            result.update(_read_health(device))  # This comes first, because a context takes memory.
        result["is_correct"] = _compute(device)
    except CallError as error:
        result["error"] = error.fields
    return result


def _compute(device: c_int) -> bool:
    """Run the kernel and return whether its results are correct. The exit of the process frees everything."""
    context = c_void_p()
    module = c_void_p()
    function = c_void_p()
    memory = c_uint64()
    values = (c_uint * (BLOCKS * THREADS))()
    size_bytes = c_size_t(4 * len(values))
    CUDA.call("cuDevicePrimaryCtxRetain", byref(context), device)
    CUDA.call("cuCtxSetCurrent", context)
    CUDA.call("cuMemAlloc_v2", byref(memory), size_bytes)
    CUDA.call("cuModuleLoadData", byref(module), KERNEL)
    CUDA.call("cuModuleGetFunction", byref(function), module, b"fill_squares")
    parameters = (c_void_p * 1)(addressof(memory))
    CUDA.call("cuLaunchKernel", function, BLOCKS, 1, 1, THREADS, 1, 1, 0, None, parameters, None)
    CUDA.call("cuCtxSynchronize")
    CUDA.call("cuMemcpyDtoH_v2", values, memory, size_bytes)
    return values[:] == [index * index for index in range(len(values))]


def _read_health(device: c_int) -> dict[str, Any]:
    bus_id = create_string_buffer(32)
    handle = c_void_p()
    CUDA.call("cuDeviceGetPCIBusId", bus_id, len(bus_id), device)  # CUDA and NVML number the GPUs differently.
    NVML.call("nvmlDeviceGetHandleByPciBusId_v2", bus_id, byref(handle))
    health: dict[str, Any] = {}
    with suppress(CallError):
        total_free_used = (c_uint64 * 3)()
        NVML.call("nvmlDeviceGetMemoryInfo", handle, total_free_used)
        health["free_bytes"] = total_free_used[1]
    with suppress(CallError):
        current = c_uint()
        NVML.call("nvmlDeviceGetMigMode", handle, byref(current), byref(c_uint()))
        health["is_partitioned"] = bool(current.value)
    with suppress(CallError):
        fabric = (c_uint * 7)()  # nvmlGpuFabricInfo_t holds a UUID, the status, a clique and one byte for the state.
        NVML.call("nvmlDeviceGetGpuFabricInfo", handle, fabric)
        status = fabric[4]
        state = fabric[6] & 0xFF
        if state:  # GPUs before Hopper and those without an NVSwitch do not register with Fabric Manager.
            health["is_fabric_ready"] = state == 3 and status == 0
    with suppress(CallError):
        pending = c_uint()
        failed = c_uint()
        NVML.call("nvmlDeviceGetRemappedRows", handle, byref(c_uint()), byref(c_uint()), byref(pending), byref(failed))
        health.update(is_remap_pending=bool(pending.value), has_remap_failed=bool(failed.value))
    links = []
    for link in range(MAX_NVLINKS):
        with suppress(CallError):
            links.append(NVML.read("nvmlDeviceGetNvLinkState", handle, link))
    if links:
        health["active_nvlinks"] = links.count(1)
    return health


if __name__ == "__main__":
    print("\n" + json.dumps(probe_gpus(int(sys.argv[1]))), flush=True)
