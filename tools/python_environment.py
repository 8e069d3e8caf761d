"""Create Python environments from the lock files in requirements/. `make setup` runs this module.

The development environment is `.venv` in the checkout, with the project installed in editable mode. `make check` starts
it without PyTorch, and `make setup` or a named suite adds the training libraries. Other environments are kept in the
cache directory. uv links the files of all environments to one copy, so a second checkout needs almost no disk space.

A marker file with the hash of the inputs is written last. An interrupted installation therefore runs again, and a
complete one costs nothing. Concurrent callers wait for the first.
"""

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from tools.localcluster import background, binaries, conda_forge, locking, python_packages
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure, print_message, report

ROOT = Path(__file__).resolve().parent.parent
REQUIREMENTS = ROOT / "requirements"
DEVELOPMENT_ENVIRONMENT = ROOT / ".venv"
UV = "uv==0.13.9"
MICROMAMBA = conda_forge.Package(
    "micromamba-2.9.0-0.tar.bz2", "8761c382127e6363bd9e0a2451aa3ef90d071a79133f736e2f759a3bf13040dd", ("micromamba",)
)
INSTALL_TIMEOUT_SECONDS = 1800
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


def ensure_conda_environment(name: str, requirements: str, *, with_project: bool = False) -> Path:
    """Return a cached x86-64 environment with its own Python and a small CPU build of PyTorch.

    These come from requirements/conda/<name>.lock. That file is frozen. It is the output of `micromamba env export
    --explicit`, without the channel's URL and with SHA-256 checksums. requirements/<requirements>.txt adds the rest.
    """
    layout = Layout.from_environment()
    conda_lock = REQUIREMENTS / f"conda/{name}.lock"
    pip_lock = REQUIREMENTS / f"{requirements}.txt"
    digest = hashlib.sha256(conda_lock.read_bytes() + pip_lock.read_bytes())
    if with_project:
        digest.update(_hash_inputs(requirements, with_project).encode())
    prefix = layout.cache / f"stack-{digest.hexdigest()[:12]}"
    with locking.exclusive(layout, f"{prefix.name}.lock"):
        if not (prefix / _MARKER).exists():
            print_message(f"Installing PyTorch for CPUs and requirements/{requirements}.txt into {prefix}")
            shutil.rmtree(prefix, ignore_errors=True)
            _install_conda_packages(layout, conda_lock, prefix)
            install = ("pip", "install", f"--python={prefix}/bin/python", "--no-deps")
            run_uv(f"install {pip_lock.name}", *install, "--require-hashes", f"--requirements={pip_lock}")
            if with_project:
                run_uv("install the project", *install, "--editable=.")
            (prefix / _MARKER).touch()
    return prefix


def redirect_home_files(layout: Layout) -> None:
    """Make the programs that this process starts write to the cache directory instead of the user's home.

    HOME stays as it is, because the settings for mirrors, proxies and certificates are there.
    """
    kubectl_cache = layout.cache / "kubectl"
    shutil.rmtree(kubectl_cache, ignore_errors=True)  # It gains a directory for the port of each API server.
    os.environ |= {
        "KUBECACHEDIR": str(kubectl_cache),
        "MPLCONFIGDIR": str(layout.cache / "matplotlib"),
        "RUSTUP_HOME": str(layout.cache / "rustup"),  # pip runs `rustc --version`.
    }


def ensure_cpu_environment(requirements: str) -> Path:
    """Install all that `make demo` or `make test` needs, without a compiler, and return the Python environment.

    Both commands link their PyTorch to one copy. `requirements` names the lock file with the other packages.
    """
    layout = Layout.from_environment()
    redirect_home_files(layout)

    def download_servers() -> None:
        binaries.install_api_server(layout)
        binaries.install(layout, binaries.MINIO)

    python_packages.install_tool(layout, conda_forge.RATTLER)  # Both downloads need it.
    with background.prefetch(download_servers):
        prefix = ensure_conda_environment("demo", requirements, with_project=True)
    download_servers()
    return prefix


def run_module_in(prefix: Path, module: str, *arguments: str) -> NoReturn:
    """Replace this process with `python -m MODULE` of an environment, whose programs come first on PATH."""
    # After `su`, PATH may name directories of another user. A missing program then raises PermissionError.
    readable = [directory for directory in os.get_exec_path() if os.access(directory, os.X_OK)]
    environ = os.environ | {"PATH": os.pathsep.join([str(prefix / "bin"), *readable]), "PYTHONNOUSERSITE": "1"}
    sys.stdout.flush()
    os.execve(prefix / "bin/python", [str(prefix / "bin/python"), "-m", module, *arguments], environ)


def link_home_settings(home: Path, copy: Path) -> None:
    """Link the entries of a home directory into `copy`, except those that micromamba writes.

    It has no option against registering an environment in the home, where it also reads its settings and credentials.
    """
    for directory in (".", ".conda", ".mamba"):
        (copy / directory).mkdir(exist_ok=True)
        with suppress(OSError):  # After `su`, the home may be that of another user.
            for entry in (home / directory).iterdir():
                if entry.name not in (".cache", ".conda", ".mamba", "environments.txt", "pkgs"):
                    (copy / directory / entry.name).symlink_to(entry)


def _install_conda_packages(layout: Layout, lock: Path, prefix: Path) -> None:
    micromamba = binaries.install(layout, MICROMAMBA) / "micromamba"
    channel = conda_forge.find_channel_url(layout)
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as file, tempfile.TemporaryDirectory() as home:
        link_home_settings(Path.home(), Path(home))
        print("@EXPLICIT", *(f"{channel}/{line}" for line in lock.read_text().split()), sep="\n", file=file, flush=True)
        command = [str(micromamba), "create", "--yes", "--quiet", "--no-pyc", f"--prefix={prefix}", "--file", file.name]
        environ = os.environ | {"MAMBA_ROOT_PREFIX": str(layout.cache / "mamba"), "HOME": home}
        if subprocess.run(command, env=environ, timeout=INSTALL_TIMEOUT_SECONDS).returncode != 0:
            raise Failure(
                f"Cannot install {lock}. Check the network, or set {conda_forge.CHANNEL_VARIABLE} to a mirror's URL."
            )


def _hash_inputs(name: str, with_project: bool) -> str:
    digest = hashlib.sha256((REQUIREMENTS / f"{name}.txt").read_bytes())
    if with_project:
        settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
        digest.update(repr((str(ROOT), settings["project"], settings["tool"]["hatch"])).encode())
    return digest.hexdigest()


def _synchronize(venv: Path, name: str, python: str, *, with_project: bool, compile_bytecode: bool) -> None:
    """Make `venv` contain exactly the packages of a lock file, unless its marker says that it already does."""
    marker = venv / _MARKER
    inputs = _hash_inputs(name, with_project)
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
