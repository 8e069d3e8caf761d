"""Make DeepSpeed load the precompiled ops on CPUs and on GPUs: install_ops.py DIRECTORY_WITH_CUDA_OPS.

DeepSpeed uses precompiled ops only on the one accelerator that it was installed for, and otherwise compiles them again
in every pod. CPUAdam has the same sources and flags on both accelerators. FusedAdam has one name but two
implementations, and only the CUDA one is precompiled.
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
    installed_ops["fused_adam"] = True
"""
MISSING_OP = """raise RuntimeError(
    "DeepSpeed's FusedAdam is not in this trainer image, which was built with CUDA_OPS=0."
    " Use an image that was built without this argument,"
    ' or add "torch_adam": true to optimizer.params in the DeepSpeed configuration.'
)
"""


def install_ops(compiled: Path, deepspeed: Path) -> None:
    """Copy the CUDA ops into the DeepSpeed package.

    If there are none, loading FusedAdam on a GPU explains what to do.
    """
    libraries = list(compiled.glob("*.so"))
    for library in libraries:
        shutil.copy(library, deepspeed / "ops/adam")
    if not libraries:
        (deepspeed / "ops/adam/fused_adam_op.py").write_text(MISSING_OP)
    with (deepspeed / "git_version_info_installed.py").open("a") as file:
        file.write(SELECTION)


if __name__ == "__main__":
    install_ops(Path(sys.argv[1]), Path(sysconfig.get_path("purelib"), "deepspeed"))
