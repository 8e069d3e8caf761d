"""Locates the Python that runs the ranks.

It belongs to the job's image and differs from the agent's own interpreter.
"""

import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from ciuic.ipc.checkpoint_directory import STATE_PREFIX
from ciuic_agent.host import PACKAGES_DIR
from ciuic_api.wire.agent_config import AgentConfig

_ELF_MAGIC = b"\x7fELF"


def is_python(program: str, path: str) -> bool:
    """Return whether a program is a Python binary.

    A wrapper script is not, because it may act differently for each rank.
    """
    executable = shutil.which(program, path=path)
    if executable is None or not re.fullmatch(r"python(3(\.\d+)?)?", Path(executable).name):
        return False
    try:
        with Path(executable).open("rb") as file:
            return file.read(len(_ELF_MAGIC)) == _ELF_MAGIC
    except OSError:
        return False


def get_project_state_dir(working_directory: Path) -> Path:
    """Return the directory for the agent's own files about a project. Checkpoints and outputs never include it."""
    return working_directory / f"{STATE_PREFIX}.project"


def get_ready_marker(working_directory: Path) -> Path:
    """Return the file that is created before the command first runs. Older files are not outputs."""
    return get_project_state_dir(working_directory) / "ready"


def get_virtual_environment(working_directory: Path) -> Path:
    return get_project_state_dir(working_directory) / "venv"


def activate_packages(config: AgentConfig, environ: Mapping[str, str]) -> dict[str, str]:
    """Return an environment in which programs find the packages of the job's requirements, if it has any."""
    if config.requirements is None or config.working_directory is None:
        return dict(environ)
    directory = get_virtual_environment(Path(config.working_directory))
    path = os.pathsep.join((str(directory / "bin"), environ.get("PATH", os.defpath)))
    activated = {**environ, "PATH": path, "VIRTUAL_ENV": str(directory)}
    if config.command[0].startswith("/"):  # It may be the image's interpreter, which ignores the virtual environment.
        entries = (environ.get("PYTHONPATH"), str(directory / "site-packages"))
        activated["PYTHONPATH"] = os.pathsep.join(filter(None, entries))
    return activated


def build_python_path(environ: Mapping[str, str], packages_dir: Path = PACKAGES_DIR) -> str:
    """Return the PYTHONPATH of a custom command: the container's, with the directory of the agent's packages in front.

    The agent's copies take precedence over any in the image, because scripts and the agent share binary file formats.
    """
    entries = [str(packages_dir)]
    if environ.get("PYTHONPATH"):
        entries += environ["PYTHONPATH"].split(os.pathsep)
    return os.pathsep.join(dict.fromkeys(entries))
