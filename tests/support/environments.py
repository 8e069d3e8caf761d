"""Virtual environments with third-party frameworks. Pods mount them from the host, which avoids an image for each."""

from pathlib import Path
from typing import Any

from tools.python_environment import ensure_environment


def install(name: str, python: str = "3.11") -> Path:
    """Return the environment for requirements/third-party/<name>.txt. uv finds or downloads the Python version."""
    return ensure_environment(f"third-party/{name}", python=python)


def mount(pod: dict[str, Any], name: str, path: Path) -> None:
    """Mount a host directory at the same path in a pod spec's first container."""
    pod.setdefault("volumes", []).append({"name": name, "hostPath": {"path": str(path)}})
    pod["containers"][0].setdefault("volumeMounts", []).append({"name": name, "mountPath": str(path)})


def set_variables(pod: dict[str, Any], **variables: str) -> None:
    """Add or replace environment variables in a pod spec's first container."""
    container = pod["containers"][0]
    kept = [variable for variable in container.get("env", ()) if variable["name"] not in variables]
    container["env"] = kept + [{"name": name, "value": value} for name, value in variables.items()]


def activate(pod: dict[str, Any], venv: Path) -> None:
    """Make a pod spec's first container use an environment and its interpreter."""
    mount(pod, "venv", venv)
    prefix = (venv / "bin/python").resolve().parents[1]
    if prefix != Path("/usr"):  # The image has its own system Python.
        mount(pod, "python", prefix)
    set_variables(pod, PATH=f"{venv}/bin:/usr/bin:/bin", PYTHONDONTWRITEBYTECODE="")
