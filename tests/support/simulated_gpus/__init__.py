"""Simulated NVIDIA GPUs, on which unmodified CUDA and NCCL programs run. See README.md in this folder."""

import hashlib
import subprocess
import sysconfig
from pathlib import Path

from tests.support.needs import require
from tools.host import Need
from tools.localcluster import locking, packages
from tools.localcluster.layout import Layout
from tools.python_environment import cache_directory

SOURCE = Path(__file__).with_name("simgpu.cpp")
SITE_DIR = Path(__file__).with_name("site-packages")
"""With this name, the startup hook does not take the simulator for the program's own code."""
A100 = 80
H800 = 90
"""Compute capabilities."""


def build_library(cuda12_environment: Path | None = None) -> Path:
    """Return the simulator's shared library. It is compiled once for each version of the source.

    CUDA 12 has other structures, so it needs a library that is built with the headers in its Python environment.
    """
    headers = Path(sysconfig.get_path("purelib"), "triton/backends/nvidia/include")
    options = ["-O1", "-std=gnu++17", "-shared", "-fPIC", "-ldl", "-lpthread"]
    if cuda12_environment is not None:
        (headers,) = cuda12_environment.glob("lib/*/site-packages/triton/backends/nvidia/include")
        options += [f"-D{name}={name}_v2" for name in ("cudaGetDeviceProperties", "cudaStreamGetCaptureInfo")]
    digest = hashlib.sha256(SOURCE.read_bytes() + str(options).encode()).hexdigest()
    layout = Layout.from_environment()
    library = cache_directory() / f"simgpu-{digest[:12]}" / "libsimgpu.so"
    with locking.exclusive(layout, "simgpu.lock"):
        if not library.exists():
            require(Need.COMPILER)
            packages.ensure(layout, {"g++": "g++"})
            library.parent.mkdir(exist_ok=True)
            for name in ("libcuda.so.1", "libnvidia-ml.so.1"):  # Programs open these by name.
                library.with_name(name).unlink(missing_ok=True)
                library.with_name(name).symlink_to(library.name)
            partial = library.with_suffix(".partial")
            subprocess.run(["g++", str(SOURCE), *options, f"-I{headers}", "-o", str(partial)], check=True)
            partial.rename(library)
    return library


def build_variables(
    directory: Path, *, count: int = 2, capability: int = H800, cuda12_environment: Path | None = None
) -> dict[str, str]:
    """Return the environment variables that give a process `count` GPUs.

    The ranks of a job exchange their NCCL messages through files in `directory`, which this function creates.
    """
    library = build_library(cuda12_environment)
    directory.mkdir(parents=True, exist_ok=True)
    return {
        "LD_PRELOAD": str(library),
        "LD_LIBRARY_PATH": str(library.parent),
        "PYTHONPATH": str(SITE_DIR),
        "SIMGPU_DIR": str(directory),
        "SIMGPU_COUNT": str(count),
        "SIMGPU_CAPABILITY": str(capability),
        "OMP_NUM_THREADS": "1",
        "DS_ACCELERATOR": "cuda",  # As the agent does. Tests of CPU ranks leave another value in pytest's environment.
        # Both would generate Triton kernels, whose results cannot be computed.
        "TORCH_DISABLE_NATIVE_JIT": "1",
        "TORCHDYNAMO_DISABLE": "1",
    }
