"""The commands that remedies give to people who have installed the package with pip."""

import shlex
import sys
from pathlib import Path


def find_install_command(prefix: Path) -> str:
    """Return the command that adds a package to an environment.

    pipx and `uv tool` give each program an environment of its own, which the user's `pip` does not change.
    """
    if (prefix / "pipx_metadata.json").exists():
        return f"pipx runpip {prefix.name} install"
    if (prefix / "uv-receipt.toml").exists():
        return f"uv pip install --python {shlex.quote(str(prefix))}"
    return "pip install"


_INSTALL = find_install_command(Path(sys.prefix))
INSTALL_TRAINER = f"{_INSTALL} 'deepseekjob[trainer]'"
INSTALL_CEL = f"{_INSTALL} cel-expr-python"
"""It is part of the extra `trainer`, whose other packages the job file of a script does not need."""
INSTALL_FOR_DRIVER = "pip install uv && uv pip install --reinstall --torch-backend=auto torch"
"""pip would choose the build for the newest CUDA, whatever the driver supports."""
INSTALL_FOR_CUDA_12 = "pip install 'torch==2.10.*' 'torchao==0.16.*'"
"""This is the last release whose default build uses CUDA 12, so any mirror has it. It also runs on a V100."""
