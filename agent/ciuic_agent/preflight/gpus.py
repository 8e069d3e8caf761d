"""Runs the GPU probe in a child process and judges what it has observed.

There are three kinds of result. A definite error is a GPU fault with a signature, whose scope tells the operator what
to replace. A GPU that works but needs attention gives a warning. Everything else, including a probe that crashes or
hangs, is shown as unknown and never holds back the ranks. The probe is a child process because a CUDA context would
stay in the agent forever, and because only a new process notices that the container has lost its devices.
"""

import os
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ciuic import probes
from ciuic_agent.preflight.software import find_rank_python, has_known_environment
from ciuic_api import signatures
from ciuic_api.signatures import Scope, Signature
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import GpuFault
from ciuic_api.wire.preflight import GpuFact, PreflightProblem, make_warning

PROBE_SCRIPT = Path(probes.__file__).with_name("gpu_probe.py")
TIMEOUT_SECONDS = 60.0
"""Without persistence mode, the driver needs several seconds to initialize each GPU."""
MAX_OUTPUT_BYTES = 2**20
UNKNOWN = "unknown"

NO_DEVICE = 100
INITIALIZATION_ERRORS = {
    **dict.fromkeys((3, NO_DEVICE, 999), signatures.GPU_ACCESS_LOST),
    **dict.fromkeys((34, 803), signatures.DRIVER_IMAGE_MISMATCH),
    **dict.fromkeys((35, 804), signatures.DRIVER_TOO_OLD),
    802: signatures.FABRIC_MANAGER_DOWN,
}
"""The meaning of the results of cuInit. Other results prove nothing about the device."""
DEVICE_ERRORS = frozenset({214, 220, 700, 702, 714, 715, 716, 717, 718, 719, 999})
"""These CUDA errors are definite for a kernel that is known to be correct: ECC and NVLink errors, exceptions and launch
failures. A GPU that is full (2) or in exclusive use (46) is not broken, and neither is a driver that cannot compile the
kernel."""
NVML_VERSION_MISMATCH = 18


class CallError(msgspec.Struct, frozen=True):
    function: str
    code: int
    """The result of the call, or 0 if the library or the function does not exist."""

    def __str__(self) -> str:
        if self.code:
            return f"{self.function} returned error {self.code}"
        return f"{self.function} is not available"


class Gpu(msgspec.Struct, frozen=True, kw_only=True):
    """The observations for one GPU. None means that the driver has not provided the value."""

    error: CallError | None = None
    is_correct: bool | None = None
    free_bytes: int | None = None
    is_partitioned: bool = False
    """Whether the GPU is in MIG mode, in which CUDA shows a process only one instance."""
    is_fabric_ready: bool | None = None
    is_remap_pending: bool | None = None
    has_remap_failed: bool = False
    active_nvlinks: int | None = None


class Observations(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `ciuic.probes.gpu_probe`."""

    gpus: tuple[Gpu, ...]
    cuda_count: int | None = None
    cuda_error: CallError | None = None
    nvml_count: int = 0
    nvml_error: CallError | None = None


@dataclass(frozen=True, kw_only=True)
class GpuCheck:
    """The result of one run of the probe."""

    facts: Mapping[str, str]
    fault: GpuFault | None = None
    warnings: tuple[PreflightProblem, ...] = ()


def is_device_error(signature_name: str, faults: Iterable[GpuFault]) -> bool:
    """Return whether the signature of a failure or the driver's errors cast doubt on the pod's GPUs."""
    xids = {fault.xid for fault in faults}
    return any(
        signature.name == signature_name or not xids.isdisjoint(signature.xids)
        for signature in signatures.SIGNATURES
        if signature.scope in (Scope.CONTAINER, Scope.NODE)
    )


def check_gpus(config: AgentConfig, environ: Mapping[str, str]) -> GpuCheck:
    """Probe the pod's GPUs. This blocks for up to TIMEOUT_SECONDS. `environ` is the container's environment."""
    try:
        seen = _run_probe(find_rank_python(config, environ) or sys.executable, config.ranks_per_node, environ)
    except subprocess.TimeoutExpired:
        message = f"the GPU probe did not finish within {TIMEOUT_SECONDS:.0f} s"
        warning = make_warning("GpuNotVerified", message, "if training does not start, check the node with nvidia-smi")
        return GpuCheck(facts=describe_unknown("the probe timed out").facts, warnings=(warning,))
    except OSError:
        return describe_unknown("the probe could not run")
    return judge_gpus(
        seen,
        needed=config.ranks_per_node,
        device_files=len(list(Path("/dev").glob("nvidia[0-9]*"))),
        is_restricted="CUDA_VISIBLE_DEVICES" in environ,
        is_environment_known=has_known_environment(config, environ),
    )


def describe_unknown(reason: str) -> GpuCheck:
    """Return the result for a probe that has observed nothing."""
    return GpuCheck(facts={fact.value: UNKNOWN for fact in GpuFact} | {GpuFact.TEST.value: f"{UNKNOWN}: {reason}"})


def describe_as_warning(fault: GpuFault) -> PreflightProblem:
    """Return the finding that stands for a fault if `preflight.mode` is Warn."""
    signature = signatures.find_signature(fault.signature)
    assert signature is not None
    return make_warning(signature.name, f"the GPU probe failed: {fault.detail}", signature.remedy.en.rstrip("."))


def _run_probe(python: str, count: int, environ: Mapping[str, str]) -> Observations:
    # A process can be stuck in the driver even after SIGKILL, so nothing waits for a pipe or for its exit after the
    # deadline.
    with os.fdopen(os.memfd_create("gpu-probe"), "w+b") as output:
        process = subprocess.Popen(
            [python, "-S", str(PROBE_SCRIPT), str(count)],
            env={**environ, "CUDA_CACHE_DISABLE": "1"},
            stdin=subprocess.DEVNULL,
            stdout=output,
        )
        try:
            process.wait(TIMEOUT_SECONDS)  # The exit code is unreliable, because the agent reaps all of its children.
        finally:
            process.kill()
        output.seek(0)
        for line in output.read(MAX_OUTPUT_BYTES).splitlines():  # Preloaded libraries can print too.
            with suppress(msgspec.DecodeError):
                return msgspec.json.decode(line, type=Observations)
    raise ChildProcessError("the probe printed no result")


def judge_gpus(
    seen: Observations, *, needed: int, device_files: int, is_restricted: bool, is_environment_known: bool
) -> GpuCheck:
    """Interpret the observations for a pod with `needed` ranks.

    `device_files` counts the GPUs in /dev. `is_restricted` says that CUDA_VISIBLE_DEVICES may hide some of them.
    `is_environment_known` is false if a shell script may select other libraries before it starts Python.
    """
    if seen.cuda_error is not None:
        fault = _judge_initialization(seen, is_restricted, is_environment_known)
    else:
        can_count = not is_restricted and not any(gpu.is_partitioned for gpu in seen.gpus)
        # Ranks can share a GPU, so their number alone does not prove that one is missing.
        expected = min(needed, max(seen.nvml_count, device_files)) if can_count else 0
        fault = _judge_devices(seen.gpus, expected)
    facts = _list_facts(seen, fault)
    if fault is not None:
        return GpuCheck(facts=facts, fault=fault)
    return GpuCheck(facts=facts, warnings=_list_warnings(seen.gpus, needed))


def _judge_initialization(seen: Observations, is_restricted: bool, is_environment_known: bool) -> GpuFault | None:
    error = seen.cuda_error
    assert error is not None
    signature = INITIALIZATION_ERRORS.get(error.code)
    if signature is None:
        return None
    if seen.nvml_error is not None and seen.nvml_error.code == NVML_VERSION_MISMATCH:
        # NVML comes from the node, so the image is not the cause.
        return _make_fault(signatures.DRIVER_LIBRARY_MISMATCH, f"{error}, and {seen.nvml_error}")
    if signature.scope is Scope.SPEC and not is_environment_known:
        return None
    if error.code == NO_DEVICE and is_restricted and seen.nvml_count:
        return None
    return _make_fault(signature, str(error))


def _judge_devices(gpus: Sequence[Gpu], expected: int) -> GpuFault | None:
    if len(gpus) < expected:
        return _make_fault(signatures.GPU_MISSING, f"CUDA finds {len(gpus)} of {expected} GPUs")
    for index, gpu in enumerate(gpus):
        if gpu.error is not None and gpu.error.code in DEVICE_ERRORS:
            return _make_fault(signatures.GPU_TEST_FAILED, f"{gpu.error} on GPU {index}", index)
        if gpu.is_correct is False:
            return _make_fault(signatures.GPU_TEST_FAILED, f"GPU {index} computed a wrong result", index)
        if gpu.has_remap_failed:
            return _make_fault(signatures.GPU_REMAP_FAILED, f"NVML reports a failed row remap on GPU {index}", index)
    return None


def _list_warnings(gpus: Sequence[Gpu], needed: int) -> tuple[PreflightProblem, ...]:
    warnings = []
    if 0 < len(gpus) < needed:
        message = f"CUDA finds {len(gpus)} of the {needed} GPUs that ranksPerNode requests"
        warnings.append(
            make_warning("GpuCountLow", message, "check CUDA_VISIBLE_DEVICES and whether the node shares GPUs")
        )
    most_links = max((gpu.active_nvlinks or 0 for gpu in gpus), default=0)
    for index, gpu in enumerate(gpus):
        if gpu.is_remap_pending:
            message = f"GPU {index} has a pending row remap after a memory error"
            warnings.append(make_warning("GpuRemapPending", message, "reset the GPU (nvidia-smi -r) when it is idle"))
        if gpu.is_fabric_ready is False:
            message = f"GPU {index} has not registered with Fabric Manager"
            warnings.append(
                make_warning("GpuFabricNotReady", message, "check the log of nvidia-fabricmanager on the node")
            )
        if gpu.active_nvlinks is not None and gpu.active_nvlinks < most_links:
            message = f"GPU {index} has {gpu.active_nvlinks} active NVLinks, but another has {most_links}"
            warnings.append(make_warning("NvLinkInactive", message, "check the links with nvidia-smi nvlink --status"))
    return tuple({warning.code: warning for warning in reversed(warnings)}.values())


def _list_facts(seen: Observations, fault: GpuFault | None) -> dict[str, str]:
    """Summarize the GPUs. A property is unknown unless every GPU has reported it, or one has reported a problem."""
    gpus = seen.gpus
    error = seen.cuda_error or next((gpu.error for gpu in gpus if gpu.error is not None), None)
    facts = dict.fromkeys(GpuFact, UNKNOWN)
    if fault is not None:
        facts[GpuFact.TEST] = f"failed: {fault.detail}"
    elif error is not None:
        facts[GpuFact.TEST] = f"{UNKNOWN}: {error}"
    elif gpus:
        facts[GpuFact.TEST] = "passed"
    if seen.cuda_count is not None:
        facts[GpuFact.COUNT] = str(seen.cuda_count)
    free = [gpu.free_bytes for gpu in gpus if gpu.free_bytes is not None]
    if free and len(free) == len(gpus):
        facts[GpuFact.FREE_MEMORY] = f"at least {min(free) // 2**30} GiB"
    links = [gpu.active_nvlinks for gpu in gpus if gpu.active_nvlinks is not None]
    if links and len(links) == len(gpus):
        facts[GpuFact.NVLINK] = f"at least {min(links)} active"
    fabric = {gpu.is_fabric_ready for gpu in gpus}
    if False in fabric or (fault is not None and fault.signature == signatures.FABRIC_MANAGER_DOWN.name):
        facts[GpuFact.FABRIC] = "not ready"
    elif fabric == {True}:
        facts[GpuFact.FABRIC] = "ready"
    pending = {gpu.is_remap_pending for gpu in gpus}
    if any(gpu.has_remap_failed for gpu in gpus):
        facts[GpuFact.ROW_REMAPS] = "failed"
    elif True in pending:
        facts[GpuFact.ROW_REMAPS] = "pending"
    elif pending == {False}:
        facts[GpuFact.ROW_REMAPS] = "none pending"
    return {fact.value: value for fact, value in facts.items()}


def _make_fault(signature: Signature, detail: str, gpu: int = 0) -> GpuFault:
    return GpuFault(gpu=gpu, signature=signature.name, detail=detail)
