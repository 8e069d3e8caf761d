"""Create Python environments from the lock files in requirements/. `make setup` runs this module.

The development environment is `.venv` in the checkout, with the project installed in editable mode. `make check` starts
it without PyTorch, and `make setup` or `make test` adds the training libraries. Other environments are kept in the cache
directory. uv links the files of all environments to one copy, so a second checkout needs almost no disk space.

A marker file with the hash of the inputs is written last. An interrupted installation therefore runs again, and a
complete one costs nothing. Concurrent callers wait for the first.
"""

import argparse
import hashlib
import os
import subprocess
import sys
import tomllib
from pathlib import Path

from tools.localcluster import locking, python_packages
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure, print_message, report

ROOT = Path(__file__).resolve().parent.parent
REQUIREMENTS = ROOT / "requirements"
DEVELOPMENT_ENVIRONMENT = ROOT / ".venv"
UV = "uv==0.13.9"
_MARKER = ".installed"
_STDERR_FD = 2
"""pytest replaces `sys.stderr` with an object that has no file descriptor."""


def cache_directory() -> Path:
    """Return the project's cache directory."""
    return Layout.from_environment().cache


def run_uv(purpose: str, *arguments: str) -> None:
    """Run uv in the checkout. If it fails, raise a Failure that begins with "Cannot <purpose>"."""
    layout = Layout.from_environment()
    uv = python_packages.install_tool(layout, UV) / "uv"
    environment = {"UV_HTTP_TIMEOUT": "300", "UV_CACHE_DIR": str(layout.cache / "uv")} | dict(os.environ)
    if subprocess.run([uv, "--quiet", *arguments], cwd=ROOT, env=environment, stdout=_STDERR_FD).returncode != 0:
        raise Failure(f"Cannot {purpose}. Fix the error above and try again.")


def ensure_development_environment(*, needs_torch: bool) -> None:
    """Create or update `.venv`. An environment that has the training libraries keeps them."""
    has_torch = any(DEVELOPMENT_ENVIRONMENT.glob("lib/python*/site-packages/torch"))
    name = "dev" if needs_torch or has_torch else "check"
    _synchronize(DEVELOPMENT_ENVIRONMENT, name, sys.executable, with_project=True, compile_bytecode=True)


def ensure_environment(name: str, *, python: str = sys.executable, with_project: bool = False) -> Path:
    """Return a cached environment with the packages of requirements/<name>.txt, creating it if necessary.

    `python` is a path or a version. With `with_project`, the environment also runs the code in this checkout.
    """
    venv = cache_directory() / f"venv-{_hash_inputs(name, with_project)[:12]}"
    _synchronize(venv, name, python, with_project=with_project, compile_bytecode=False)
    return venv


def _hash_inputs(name: str, with_project: bool) -> str:
    digest = hashlib.sha256((REQUIREMENTS / f"{name}.txt").read_bytes())
    if with_project:
        settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
        digest.update(repr((str(ROOT), settings["project"], settings["tool"]["hatch"])).encode())
    return digest.hexdigest()


def _synchronize(venv: Path, name: str, python: str, *, with_project: bool, compile_bytecode: bool) -> None:
    """Make `venv` contain exactly the packages of a lock file, unless its marker says that it already does."""
    marker, inputs = venv / _MARKER, _hash_inputs(name, with_project)
    with locking.exclusive(Layout.from_environment(), f"venv-{inputs[:12]}.lock"):
        if marker.exists() and marker.read_text() == inputs:
            return
        print_message(f"Installing the Python packages in requirements/{name}.txt into {venv}")
        purpose = f"install requirements/{name}.txt"
        marker.unlink(missing_ok=True)
        if not (venv / "bin/python").exists():
            run_uv(purpose, "venv", "--clear", "--force", f"--python={python}", str(venv))
        options = ["--compile-bytecode"] if compile_bytecode else []
        run_uv(purpose, "pip", "sync", f"--python={venv}", "--require-hashes", *options, f"requirements/{name}.txt")
        if with_project:
            run_uv("install the project", "pip", "install", f"--python={venv}", "--no-deps", "--editable=.")
        marker.write_text(inputs)


def main() -> None:
    parser = argparse.ArgumentParser(description="Create or update the development environment in .venv.")
    parser.add_argument("--torch", action="store_true", help="include PyTorch and the other training libraries (6 GB)")
    try:
        ensure_development_environment(needs_torch=parser.parse_args().torch)
    except Failure as failure:
        report(failure)
        sys.exit(1)


if __name__ == "__main__":
    main()
