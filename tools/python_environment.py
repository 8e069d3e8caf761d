"""Create the project's development environment and print its path.

Each virtual environment is cached under the hash of its lock file, so checkouts with the same dependencies share it.
A marker file is written last: an interrupted installation starts over, and concurrent callers wait for the first.
"""

import hashlib
import os
import shutil
import subprocess
import sys
from contextlib import redirect_stdout
from pathlib import Path

sys.path.append(str(Path(__file__).parent.parent / "deploy"))

from localcluster import locking, python_packages
from localcluster.layout import Layout
from localcluster.output import Failure, print_message, report

REQUIREMENTS = Path(__file__).parent.parent / "requirements"
UV = "uv==0.13.9"


def cache_directory() -> Path:
    """Return the project's cache directory."""
    return Layout.from_environment().cache


def ensure_environment(
    *names: str, compile_bytecode: bool = True, directory: Path = REQUIREMENTS, python: str = sys.executable
) -> Path:
    """Return the virtual environment for the lock files <directory>/<name>.txt, creating it if necessary."""
    layout = Layout.from_environment()
    lock_files = [directory / f"{name}.txt" for name in names]
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in lock_files)).hexdigest()
    venv = layout.cache / f"venv-{digest[:12]}"
    marker = venv / ".complete"
    with locking.exclusive(layout, f"{venv.name}.lock"):
        if not marker.exists():
            install(layout, lock_files, venv, compile_bytecode, python)
            marker.touch()
    return venv


def install(layout: Layout, lock_files: list[Path], venv: Path, compile_bytecode: bool, python: str) -> None:
    """Replace `venv` with a new virtual environment that contains the packages in the lock files."""
    names = " and ".join(f"requirements/{file.name}" for file in lock_files)
    options = [f"--requirements={file}" for file in lock_files]
    if compile_bytecode:
        options.append("--compile-bytecode")
    uv = python_packages.install_tool(layout, UV) / "uv"
    print_message(f"Installing the Python packages in {names} into {venv}")
    shutil.rmtree(venv, ignore_errors=True)
    locations = {"UV_CACHE_DIR": str(layout.cache / "uv"), "VIRTUAL_ENV": str(venv)}
    environment = {"UV_HTTP_TIMEOUT": "300"} | os.environ | locations
    for arguments in (
        ["venv", "-q", "--python", python, str(venv)],
        ["pip", "install", "--quiet", "--require-hashes", *options],
    ):
        if subprocess.run([uv, *arguments], env=environment, stdout=sys.stderr).returncode != 0:
            raise Failure(f"Cannot install {names}. Fix the error above and try again.")


def main() -> None:
    """Print the path of the development environment. All other output goes to stderr."""
    try:
        with redirect_stdout(sys.stderr):
            venv = ensure_environment("dev")
    except Failure as failure:
        report(failure)
        sys.exit(1)
    print(venv)


if __name__ == "__main__":
    main()
