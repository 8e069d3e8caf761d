"""Answers what installed packages ask about the GPUs during their import, without initializing CUDA in this process.

A process that has initialized CUDA cannot be forked, so such a question would otherwise be the fork point. No answer is a guess:

- The current device is 0, because selecting another one is a fork point.
- The compute capability comes from NVML if all GPUs have the same, because NVML may number them differently.
- Every other number or text comes from CUDA itself, in a child process that exits at once.
- For anything else, CUDA is initialized here, and that is the fork point.

Only private functions of PyTorch are replaced. `torch.compile` recognizes the public ones by their identity.
"""

from __future__ import annotations

import ctypes
import functools
import json
import os
import select
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from . import forking

CHILD_TIMEOUT_SECONDS = 60.0


class DeviceQueries:
    """`replace` replaces a function until the fork point, and `is_watching` tells whether that is still ahead."""

    def __init__(
        self, replace: Callable[[Any, str, Callable[..., Any]], None], is_watching: Callable[[], bool]
    ) -> None:
        self._replace = replace
        self._is_watching = is_watching
        self._pid = os.getpid()
        self._answers: dict[str | None, list[dict[str, Any]]] = {}
        """The properties of all devices, for each value of CUDA_VISIBLE_DEVICES."""

    def patch_cuda(self, cuda: Any) -> None:
        extension: Any = sys.modules["torch._C"]
        if not self._is_watching() or not hasattr(extension, "_cuda_getDevice"):
            return
        initialize, get_device = cuda._lazy_init, extension._cuda_getDevice
        queries = [cuda.current_device.__code__]
        if "_get_device_properties" in cuda.get_device_properties.__code__.co_names:
            queries.append(cuda.get_device_properties.__code__)

        def initialize_unless_queried() -> None:
            if sys._getframe(1).f_code not in queries or not self._can_answer():
                initialize()
            else:  # PyTorch defines this function when it initializes CUDA.
                cuda._get_device_properties = functools.partial(_Properties, self.read_property)

        self._replace(cuda, "_lazy_init", initialize_unless_queried)
        self._replace(extension, "_cuda_getDevice", lambda: 0 if self._can_answer() else get_device())

    def patch_triton_query(self, module: Any) -> None:
        """Answer `has_triton` directly, which would keep stand-ins for the compiler. transformers calls it through torchao."""
        if "is_triton_capable" not in vars(module.CudaInterface):
            return
        original = module.CudaInterface.is_triton_capable

        def is_triton_capable(device: Any = None) -> Any:
            capability = _read_common_capability() if self._can_answer() else {}
            return capability.get("major", 0) >= 8 or original(device)

        self._replace(module.CudaInterface, "is_triton_capable", is_triton_capable)

    def read_property(self, index: int, name: str) -> Any:
        """Return a property of a device, from this process's own CUDA if nothing else can answer."""
        if self._can_answer():
            if name in (capability := _read_common_capability()):
                return capability[name]
            visible = os.environ.get("CUDA_VISIBLE_DEVICES")
            if visible not in self._answers:
                self._answers[visible] = _ask_child()
            with suppress(LookupError):
                return self._answers[visible][index][name]
        cuda = sys.modules["torch.cuda"]
        cuda.init()
        return getattr(cuda.get_device_properties(index), name)

    def _can_answer(self) -> bool:
        cuda = sys.modules["torch.cuda"]
        if not self._is_watching() or os.getpid() != self._pid or cuda._initialized or sys.modules["torch.version"].hip:
            return False
        return bool(cuda.is_available()) and self._is_watching()  # Without NVML, that call is the fork point.


class _Properties:
    """Stands in for the properties of a device. A module may keep it, so it still works after the fork point."""

    def __init__(self, read: Callable[[int, str], Any], index: int) -> None:
        self._read = functools.partial(read, index)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        value = self.__dict__[name] = self._read(name)
        return value

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return sys.modules["torch._C"]._CudaDeviceProperties

    def __dir__(self) -> list[str]:
        return dir(self.__class__)

    def __repr__(self) -> str:
        return str(self._read("__repr__")())


def _ask_child() -> list[dict[str, Any]]:
    """Return the numbers and texts among the properties of each device, or an empty list if CUDA does not give them."""
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as answer:
        try:
            child = forking.clone_process()
            if child == 0:
                try:
                    with os.fdopen(writer, "w") as output:
                        output.write(json.dumps(_describe_devices()) + "\n")
                finally:
                    ctypes.CDLL(None)._exit(0)  # The hook records calls of `os._exit`.
        except OSError:
            return []
        finally:
            os.close(writer)
        poller = select.poll()
        poller.register(answer, select.POLLIN)
        line = answer.readline() if poller.poll(CHILD_TIMEOUT_SECONDS * 1000) else b""
    with suppress(OSError):
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    return json.loads(line) if line.endswith(b"\n") else []


def _describe_devices() -> list[dict[str, Any]]:
    cuda, devices = sys.modules["torch.cuda"], []
    cuda.init()
    for index in range(cuda.device_count()):
        properties = cuda.get_device_properties(index)
        values = {name: getattr(properties, name, None) for name in dir(properties) if not name.startswith("_")}
        devices.append({name: value for name, value in values.items() if type(value) in (bool, int, str)})
    return devices


@functools.cache
def _read_common_capability() -> dict[str, int]:
    """Return `major` and `minor` as NVML reports them for every GPU, or nothing if they differ or it does not answer."""
    capabilities = set()
    with suppress(OSError, AttributeError):
        nvml = ctypes.CDLL("libnvidia-ml.so.1")
        count, handle, major, minor = ctypes.c_uint(), ctypes.c_void_p(), ctypes.c_int(), ctypes.c_int()
        if nvml.nvmlInit_v2() or nvml.nvmlDeviceGetCount_v2(ctypes.byref(count)):
            return {}
        for index in range(count.value):
            if nvml.nvmlDeviceGetHandleByIndex_v2(index, ctypes.byref(handle)):
                return {}
            if nvml.nvmlDeviceGetCudaComputeCapability(handle, ctypes.byref(major), ctypes.byref(minor)):
                return {}
            capabilities.add((major.value, minor.value))
    return {"major": major.value, "minor": minor.value} if len(capabilities) == 1 else {}
