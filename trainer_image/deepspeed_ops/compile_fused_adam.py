"""Compile DeepSpeed's FusedAdam for CUDA without a GPU: compile_fused_adam.py OUTPUT_DIRECTORY.

CUDA_HOME holds only the compiler. The other headers and the runtime library are those of PyTorch's wheels. The sources
and the nvcc flags are DeepSpeed's own, so the op computes the same values as one that DeepSpeed compiles at startup.
"""

import importlib
import os
import re
import sys
import sysconfig
import tempfile
from pathlib import Path

import torch
from torch.utils.cpp_extension import BuildExtension

PACKAGES = Path(sysconfig.get_path("purelib"))


def list_architectures() -> str:
    """Return the GPU architectures that PyTorch is compiled for, in the format of TORCH_CUDA_ARCH_LIST."""
    # torch.cuda.get_arch_list returns nothing without a GPU.
    found = re.findall(r"sm_(\d+)(\d)\b", torch._C._cuda_getArchFlags() or "")
    return ";".join(f"{major}.{minor}" for major, minor in found) + "+PTX"


def compile_op(output: Path, scratch: Path) -> None:
    os.environ["TORCH_CUDA_ARCH_LIST"] = os.environ.get("TORCH_CUDA_ARCH_LIST") or list_architectures()
    os.chdir(PACKAGES / "deepspeed/ops")  # The builder's paths are relative to this directory.
    extension = importlib.import_module("deepspeed.ops.op_builder.fused_adam").FusedAdamBuilder().builder()
    # The C++ file has only the Python binding, which compiles slowly.
    extension.extra_compile_args["cxx"] += ["-O0", "-g0"]
    extension.include_dirs += map(str, PACKAGES.glob("nvidia/*/include"))
    (runtime,) = PACKAGES.glob("nvidia/*/lib/libcudart.so.*")
    (scratch / "libcudart.so").symlink_to(runtime)  # The wheel lacks the name that the linker looks for.
    extension.library_dirs.append(str(scratch))
    importlib.import_module("setuptools").setup(
        name="fused_adam",
        packages=[],
        ext_modules=[extension],
        cmdclass={"build_ext": BuildExtension},
        script_args=["build_ext", f"--build-lib={scratch}", f"--build-temp={scratch}"],
    )
    (library,) = scratch.glob("deepspeed/ops/adam/*.so")
    (output / library.name).write_bytes(library.read_bytes())


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        compile_op(Path(sys.argv[1]), Path(directory))
