"""Reads the versions of Python, the training libraries and the GPU driver, without importing any of those libraries."""

import logging
import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path

import msgspec

from ciuic_agent.host import Host, get_host
from ciuic_agent.interpreter import is_python
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.preflight import Preflight, PreflightProblem, Severity

logger = logging.getLogger(__name__)

TIMEOUT_SECONDS = 20.0
PACKAGES = {
    "torch": ("torch",),
    "DeepSpeed": ("deepspeed",),
    "NCCL": ("nvidia-nccl-cu13", "nvidia-nccl-cu12", "nvidia-nccl-cu11"),
}
MINIMUM_DRIVERS = {11: 450, 12: 525, 13: 580}
"""The oldest driver branch for each major CUDA version, from NVIDIA's CUDA compatibility guide."""

# Unlike the kernel module's version, libcuda accounts for forward compatibility packages. The call does not use a GPU.
_PROGRAM = """
import sys
sys.path = [entry for entry in sys.path if entry]
import json
result = {"version": sys.version.split()[0], "path": sys.path}
if sys.argv[1] == "nvidia":
    try:
        import ctypes
        version = ctypes.c_int()
        ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(version))
        result["driver_cuda"] = version.value
    except (ImportError, OSError, AttributeError):
        pass
print("\\n" + json.dumps(result))
"""


class _Interpreter(msgspec.Struct):
    version: str
    path: list[str]
    driver_cuda: int = 0
    """The newest CUDA version that the driver supports, such as 12040 for 12.4, or 0 if it is unknown."""


def find_rank_python(config: AgentConfig, environ: Mapping[str, str]) -> str | None:
    """Return the Python that most likely runs the ranks, or None if the image has none."""
    if not config.command:
        return get_host(config).find_trainer_python(environ)
    path = environ.get("PATH", os.defpath)
    program = shutil.which(config.command[0], path=path)
    if program is not None:
        if is_python(program, path):
            return program
        if interpreter := _search_file(Path(program), r"\A#!(/\S*/python[\d.]*)\s"):
            return interpreter
    return shutil.which("python", path=path) or shutil.which("python3", path=path)


def has_known_environment(config: AgentConfig, environ: Mapping[str, str]) -> bool:
    """Return whether the ranks start in Python.

    A shell script may first activate another environment or CUDA library.
    """
    return not config.command or is_python(config.command[0], environ.get("PATH", os.defpath))


def check_software(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Collect the versions that are compared across pods, and check that the driver supports the image's CUDA."""
    facts = {
        "driver": _search_file(Path("/proc/driver/nvidia/version"), r"\s(\d{3,}\.[\d.]+)\s"),
        "THP": _search_file(Path("/sys/kernel/mm/transparent_hugepage/enabled"), r"\[(\w+)\]"),
    }
    findings: tuple[PreflightProblem, ...] = ()
    if (interpreter := _inspect_python(config, environ)) is not None:
        facts |= {"Python": interpreter.version, **_read_package_versions(interpreter.path)}
        severity = Severity.ERROR if has_known_environment(config, environ) else Severity.WARNING
        findings = _check_driver(facts.get("CUDA", ""), interpreter.driver_cuda, severity, get_host(config))
    return Preflight(findings=findings, facts={name: value for name, value in facts.items() if value})


def read_nccl_version(config: AgentConfig, environ: Mapping[str, str]) -> tuple[int, int] | None:
    """Return the major and minor version of the image's NCCL, or None.

    NVIDIA's images have a variable, but no package.
    """
    interpreter = _inspect_python(config, environ)
    package = ""
    if interpreter is not None:
        package = _read_package_versions(interpreter.path)["NCCL"]
    for text in (package, environ.get("NCCL_VERSION", "")):
        if match := re.match(r"v?(\d{1,3})\.(\d{1,3})", text):
            return int(match[1]), int(match[2])
    return None


def _inspect_python(config: AgentConfig, environ: Mapping[str, str]) -> _Interpreter | None:
    python = find_rank_python(config, environ)
    if python is None:
        return None
    command = [python, "-c", _PROGRAM, config.accelerator]
    try:
        # The exit code is unreliable, because the agent may reap the child before `run` does.
        result = subprocess.run(
            command, env=environ, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_SECONDS, check=False
        )
        return msgspec.json.decode(result.stdout.strip().rpartition(b"\n")[2], type=_Interpreter)
    except (OSError, subprocess.TimeoutExpired, msgspec.DecodeError) as error:
        logger.warning(
            "package versions are not compared because %s did not respond (%s)", python, type(error).__name__
        )
        return None


def _read_package_versions(path: list[str]) -> dict[str, str]:
    versions = {}
    for label, names in PACKAGES.items():
        package = next((found for name in names for found in metadata.distributions(name=name, path=path)), None)
        if package is None:
            versions[label] = "no package"
            continue
        versions[label] = package.version
        if label == "torch":
            file = Path(str(package.locate_file("torch/version.py")))
            versions["CUDA"] = _search_file(file, r"(?m)^cuda\b.*= *['\"](\d+\.\d+)")
    return versions


def _check_driver(cuda: str, driver_cuda: int, severity: Severity, host: Host) -> tuple[PreflightProblem, ...]:
    """Compare major versions only, because a driver also runs newer minor versions of CUDA."""
    needed = int(cuda.partition(".")[0] or 0)
    supported = driver_cuda // 1000
    if not supported or supported >= needed:
        return ()
    upgrade = "upgrade the driver"
    if needed in MINIMUM_DRIVERS:
        upgrade += f" to {MINIMUM_DRIVERS[needed]} or later"
    message = (
        f"PyTorch needs CUDA {cuda}, but the NVIDIA driver only supports CUDA {supported}.{driver_cuda % 1000 // 10}"
    )
    remedy = f"{host.describe_older_torch(supported)}, or {upgrade}"
    return (PreflightProblem(code="DriverTooOld", message=message, remedy=remedy, severity=severity),)


def _search_file(path: Path, pattern: str) -> str:
    """Return the pattern's first group in the start of a file, or an empty string if it cannot be found."""
    try:
        with path.open(errors="replace") as file:
            match = re.search(pattern, file.read(4096))
    except OSError:
        return ""
    return match[1] if match else ""
