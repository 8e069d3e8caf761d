"""Manage the nodes' image stores, and create the sandbox and base images."""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import subprocess
import tarfile
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tools.localcluster import archives, binaries, mounts, packages, registries
from tools.localcluster.configs import PAUSE_IMAGE
from tools.localcluster.layout import FIRST_NODE, Layout, Node
from tools.localcluster.output import Failure, progress, run_logged

SUITE = "bookworm"
# The base image contains every package that the project's Dockerfiles would otherwise install with apt.
BASE_PACKAGES = (
    "bible-kjv", "ca-certificates", "g++", "ibverbs-providers", "ibverbs-utils", "infiniband-diags", "iproute2",
    "libibverbs1", "perftest", "python3", "python3-dev", "python3-venv",
)  # fmt: skip
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def build_ctr_command(layout: Layout, node: Node = FIRST_NODE) -> list[str]:
    """Return the start of a `ctr` command for a node's Kubernetes namespace."""
    return [str(layout.bin / "ctr"), "--address", str(layout.containerd_socket(node)), "--namespace", "k8s.io"]


def ctr(layout: Layout, *arguments: str, node: Node = FIRST_NODE) -> str:
    """Run `ctr` in a node's Kubernetes namespace and return its output."""
    command = [*build_ctr_command(layout, node), *arguments]
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode != 0:
        raise Failure(
            f"`ctr {' '.join(arguments)}` failed: {result.stderr.strip()}. Run `status` to check containerd.",
            layout.log / "containerd.log",
        )
    return result.stdout


def exists(layout: Layout, name: str, node: Node = FIRST_NODE) -> bool:
    """Return whether a node's image store contains the image."""
    return name in ctr(layout, "images", "ls", "--quiet", f"name=={name}", node=node).split()


def ensure_pause(layout: Layout, node: Node = FIRST_NODE) -> None:
    """Import the pod sandbox image if the node does not have it."""
    if exists(layout, PAUSE_IMAGE, node):
        return
    layer = layout.run / "tmp" / "pause.tar"
    with tarfile.open(layer, "w") as archive:
        archive.add((layout.bin / "pause").resolve(), "pause")
    _import(layout, PAUSE_IMAGE, layer, {"Entrypoint": ["/pause"]}, node)
    layer.unlink()


def copy(layout: Layout, name: str, node: Node) -> None:
    """Copy an image from the first node to another node."""
    with progress(f"Copying image {name} to {node.name}"):
        # With containerd 2's transfer service, the client can exit before it has written the whole archive.
        flags = [] if binaries.is_containerd_v1(layout) else ["--local"]
        command = [*build_ctr_command(layout, FIRST_NODE), "images", "export", *flags, "-", name]
        export = subprocess.Popen(command, stdout=subprocess.PIPE)
        imported = subprocess.run(
            [*build_ctr_command(layout, node), "images", "import", "-"],
            stdin=export.stdout,
            capture_output=True,
            text=True,
        )
        assert export.stdout is not None
        export.stdout.close()
        if export.wait() != 0 or imported.returncode != 0:
            cause = imported.stderr.strip() or "the export failed"
            raise Failure(f"Cannot copy image {name} to {node.name}: {cause}. Build it first with `build-image`.")


def base_name() -> str:
    """Return the name of the base image. Its tag changes with the Debian release and the package list."""
    key = hashlib.sha256(repr((SUITE, BASE_PACKAGES)).encode()).hexdigest()[:12]
    return f"localhost/deepseekjob-base:{key}"


def download_debian_packages(layout: Layout, architecture: str, names: Sequence[str], directory: Path) -> Path:
    """Download packages with their dependencies and a minimal system, and return the directory of the archives.

    They come from Debian's archive on any host. Ubuntu's has another kernel, and keeps arm64 on another server.
    """
    packages.ensure(layout, packages.BASE_IMAGE_TOOLS)
    log = layout.cache / "debian-download.log"
    command = [
        "debootstrap", "--download-only", "--variant=minbase", f"--arch={architecture}", f"--include={','.join(names)}",
        SUITE, str(directory), *registries.find_debian_mirror(),
    ]  # fmt: skip
    with progress(f"Downloading {', '.join(names)} for {architecture}") as step:
        if status := run_logged(command, log, step, cwd=Path("/")):
            raise Failure(f"debootstrap exited with code {status}. Check that the Debian mirror is reachable.", log)
    return directory / "var/cache/apt/archives"


def ensure_base(layout: Layout) -> str:
    """Build the base image with debootstrap if it is missing, and return its name. No image registry is needed."""
    name = base_name()
    if exists(layout, name):
        return name
    packages.ensure(layout, packages.BASE_IMAGE_TOOLS)
    staging = layout.cache / "base-staging"
    mounts.unmount_below(staging)
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(parents=True)
    _run(["mount", "-t", "tmpfs", "-o", "size=2g", "base-staging", str(staging)])  # dpkg syncs every file.
    root = staging / "root"
    layer = staging / "layer.tar"
    log = layout.log / "debootstrap.log"
    command = [
        "debootstrap", "--variant=minbase", f"--include={','.join(BASE_PACKAGES)}", SUITE, str(root),
        *registries.find_debian_mirror(),
    ]  # fmt: skip
    with progress("Building the base image from Debian packages") as step:
        status = run_logged(command, log, step, cwd=Path("/"))
        if status != 0:
            raise Failure(f"debootstrap exited with code {status}. Check that the Debian mirror is reachable.", log)
        for directory in ("var/cache/apt", "var/lib/apt/lists", "usr/share/doc", "usr/share/man", "usr/share/locale"):
            shutil.rmtree(root / directory, ignore_errors=True)
            (root / directory).mkdir(parents=True)
        (root / "var/cache/apt/archives/partial").mkdir(parents=True)
        (root / "var/lib/apt/lists/partial").mkdir(parents=True)
        (root / "etc/hostname").write_text("localhost\n")
        _run(["tar", "--create", "--numeric-owner", "--file", str(layer), "--directory", str(root), "."])
        _import(layout, name, layer, {"Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]})
    mounts.unmount_below(staging)
    staging.rmdir()
    return name


def remove_containers(layout: Layout) -> bool:
    """Remove containers left by a previous cluster, and return whether there were any."""
    names = ctr(layout, "containers", "ls", "--quiet").split()
    if names:
        ctr(layout, "containers", "rm", *names)
    return bool(names)


def _import(layout: Layout, name: str, layer: Path, settings: dict[str, Any], node: Node = FIRST_NODE) -> None:
    command = [*build_ctr_command(layout, node), "images", "import", "-"]
    architecture = ARCHITECTURES.get(platform.machine())
    if architecture is None:
        raise Failure(f"The architecture {platform.machine()} is not supported. Use {' or '.join(ARCHITECTURES)}.")
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert process.stdin is not None and process.stdout is not None
    output: list[bytes] = []
    reader = threading.Thread(target=lambda stream: output.append(stream.read()), args=(process.stdout,))
    reader.start()
    try:
        archives.write(process.stdin, name, layer, settings, architecture)
        process.stdin.close()
    except BrokenPipeError:  # The exit code and output are reported below.
        process.kill()
    reader.join()
    if process.wait() != 0:
        cause = b"".join(output).decode(errors="replace").strip()
        raise Failure(f"containerd cannot import {name}: {cause}", layout.log / "containerd.log")


def _run(command: list[str]) -> None:
    result = subprocess.run(command, capture_output=True, text=True, env=os.environ | {"LC_ALL": "C"})
    if result.returncode != 0:
        raise Failure(f"`{' '.join(command)}` failed: {result.stderr.strip()[-300:]}")
