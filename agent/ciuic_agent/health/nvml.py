"""GPU health queries through the NVIDIA Management Library (NVML).

These queries do not create a CUDA context. Any of them can block while the driver hangs, so use a dedicated thread.
"""

import ctypes
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pynvml
from pynvml import NVMLError

from ciuic_api.wire.messages import GpuUsage, Throttle

LOST_XID = 79
"""The driver reports this XID when a GPU has fallen off the bus."""
NO_INSTANCE = 0xFFFFFFFF
"""An event has this instance ID if it concerns the whole GPU."""
RECOVERY_ACTION_FIELD = 230
"""This is NVML_FI_DEV_GET_GPU_RECOVERY_ACTION. Axolotl pins a version of nvidia-ml-py that lacks the name."""
UNAVAILABLE_GPU_ERRORS = (pynvml.NVML_ERROR_GPU_IS_LOST, pynvml.NVML_ERROR_RESET_REQUIRED, pynvml.NVML_ERROR_UNKNOWN)
THROTTLE_MASKS = {
    Throttle.THERMAL: pynvml.nvmlClocksThrottleReasonSwThermalSlowdown
    | pynvml.nvmlClocksThrottleReasonHwThermalSlowdown,
    Throttle.POWER_BRAKE: pynvml.nvmlClocksThrottleReasonHwPowerBrakeSlowdown,
    Throttle.HARDWARE: pynvml.nvmlClocksThrottleReasonHwSlowdown,
    Throttle.CLOCK_SETTING: pynvml.nvmlClocksThrottleReasonApplicationsClocksSetting,
    Throttle.POWER_CAP: pynvml.nvmlClocksThrottleReasonSwPowerCap,
}
"""The NVML bits of each throttle reason, most serious first."""


@dataclass(frozen=True)
class Xid:
    """A critical error that the driver reported for one GPU."""

    gpu: int
    number: int
    instance: int | None = None
    """The ID of the MIG instance to which the error is confined."""


@dataclass(frozen=True, kw_only=True)
class GpuState:
    """The health and usage of one GPU."""

    usage: GpuUsage = field(default_factory=GpuUsage)
    lost: bool = False
    recovery: int = 0
    """The action required before the GPU is usable again (`nvmlDeviceGpuRecoveryAction_t`), or 0 if none is known."""


class Nvml:
    """An NVML session that is subscribed to the XID errors of the GPUs that it has read."""

    def __init__(self) -> None:
        """Open the session. Raises NVMLError if the driver is missing or cannot be initialized."""
        pynvml.nvmlInit()
        self._events = pynvml.nvmlEventSetCreate()
        self._devices: dict[int, Any] = {}

    def read_states(self, indexes: Sequence[int]) -> dict[int, GpuState]:
        """Return the states of some GPUs by index, in the given order."""
        new = {index: self._open_device(index) for index in indexes if index not in self._devices}
        devices = self._devices = self._devices | new
        return {index: _read_state(devices[index]) for index in indexes}

    def wait_for_xid(self, timeout_milliseconds: int) -> Xid | None:
        """Return the next XID error of any GPU, or None on a timeout or a driver error."""
        try:
            event = pynvml.nvmlEventSetWait(self._events, timeout_milliseconds)
        except NVMLError:
            return None
        if event.eventType != pynvml.nvmlEventTypeXidCriticalError:
            return None
        indexes = {_get_address(device): index for index, device in self._devices.items()}
        instance = None if event.gpuInstanceId == NO_INSTANCE else event.gpuInstanceId
        return Xid(indexes.get(_get_address(event.device), 0), event.eventData, instance)

    def _open_device(self, index: int) -> Any:
        """Subscribe to a GPU's errors and return its handle, or None if the GPU is unavailable."""
        try:
            device = pynvml.nvmlDeviceGetHandleByIndex(index)
        except NVMLError as error:
            if error.value in UNAVAILABLE_GPU_ERRORS:
                return None
            raise
        with suppress(NVMLError):  # not every GPU supports events
            pynvml.nvmlDeviceRegisterEvents(device, pynvml.nvmlEventTypeXidCriticalError, self._events)
        return device


def _get_address(device: Any) -> int | None:
    """Return a comparable value for a handle. Two ctypes pointers to the same address are not equal."""
    return ctypes.cast(device, ctypes.c_void_p).value


def _read_state(device: Any) -> GpuState:
    if device is None:
        return GpuState(lost=True)
    recovery = 0
    try:
        (field,) = pynvml.nvmlDeviceGetFieldValues(device, [RECOVERY_ACTION_FIELD])
        code = field.nvmlReturn
        if code == pynvml.NVML_SUCCESS and field.valueType == pynvml.NVML_VALUE_TYPE_UNSIGNED_INT:
            recovery = field.value.uiVal
    except NVMLError as error:
        code = error.value
    if code == pynvml.NVML_ERROR_GPU_IS_LOST:
        return GpuState(lost=True)
    return GpuState(usage=_read_usage(device), recovery=recovery)


def _read_usage(device: Any) -> GpuUsage:
    """Return the readings of one GPU. A reading that the GPU does not support stays None.

    CONTRIBUTING.md explains how to add one.
    """
    counters: dict[str, Any] = {}
    with suppress(NVMLError):
        memory = pynvml.nvmlDeviceGetMemoryInfo(device)
        counters.update(used_bytes=memory.used, total_bytes=memory.total)
    with suppress(NVMLError):
        counters["busy_percent"] = pynvml.nvmlDeviceGetUtilizationRates(device).gpu
    with suppress(NVMLError):
        counters["uncorrected_errors"] = pynvml.nvmlDeviceGetTotalEccErrors(
            device, pynvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, pynvml.NVML_VOLATILE_ECC
        )
    with suppress(NVMLError):
        counters["temperature_celsius"] = pynvml.nvmlDeviceGetTemperature(device, pynvml.NVML_TEMPERATURE_GPU)
    with suppress(NVMLError):
        counters["power_watts"] = round(pynvml.nvmlDeviceGetPowerUsage(device) / 1000)
    with suppress(NVMLError):
        counters["clock_mhz"] = pynvml.nvmlDeviceGetClockInfo(device, pynvml.NVML_CLOCK_SM)
    with suppress(NVMLError):  # The newer name of this query is missing in drivers before 535.
        bits = pynvml.nvmlDeviceGetCurrentClocksThrottleReasons(device)
        counters["throttle"] = next((reason for reason, mask in THROTTLE_MASKS.items() if bits & mask), None)
    return GpuUsage(**counters)
