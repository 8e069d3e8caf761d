"""Make DeepSpeed load the precompiled ops on CPUs and on GPUs: install_ops.py DIRECTORY_WITH_CUDA_OPS.

DeepSpeed uses precompiled ops only on the one accelerator that it was installed for, and otherwise compiles them again
in every pod. CPUAdam has the same sources and flags on both accelerators. FusedAdam has one name but two
implementations, so the CUDA one gets a directory that is searched first on a GPU.
"""

import shutil
import sys
import sysconfig
from pathlib import Path

SELECTION = """
# Added by the DeepSeekJob trainer image, whose precompiled ops serve both of these accelerators.
from deepspeed.accelerator import get_accelerator as _get_accelerator

if _get_accelerator()._name == "cuda":
    accelerator_name = "cuda"
"""
SEARCH_PATH = """
# Added by the DeepSeekJob trainer image, which has a FusedAdam for each accelerator.
from deepspeed.accelerator import get_accelerator as _get_accelerator

if _get_accelerator()._name == "cuda":
    __path__.insert(0, f"{__path__[0]}/cuda")
"""
MISSING_OP = """raise RuntimeError(
    "DeepSpeed's FusedAdam for GPUs is not in this trainer image, which was built with CUDA_OPS=0."
    " Use an image that was built without this argument,"
    ' or add "torch_adam": true to optimizer.params in the DeepSpeed configuration.'
)
"""


def install_ops(compiled: Path, deepspeed: Path) -> None:
    """Copy the CUDA ops into the DeepSpeed package.

    If there are none, loading FusedAdam on a GPU explains what to do.
    """
    directory = deepspeed / "ops/adam/cuda"
    directory.mkdir()
    libraries = list(compiled.glob("*.so"))
    for library in libraries:
        shutil.copy(library, directory)
    if not libraries:
        (directory / "fused_adam_op.py").write_text(MISSING_OP)
    for name, addition in (("git_version_info_installed.py", SELECTION), ("ops/adam/__init__.py", SEARCH_PATH)):
        with (deepspeed / name).open("a") as file:
            file.write(addition)


if __name__ == "__main__":
    install_ops(Path(sys.argv[1]), Path(sysconfig.get_path("purelib"), "deepspeed"))
