"""Runs a Python module in a virtual machine with Debian's kernel, which has Soft-RoCE, NFS and cgroup v2.

The guest sees the host's files read-only, below a writable layer in memory, and has no network device by default.
The CPU is emulated, so results say nothing about speed.
"""

import json
import platform
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from tools.localcluster import images, locking, packages
from tools.localcluster.layout import BRIDGE_IP, POD_CIDR, Layout

ROOT = Path(__file__).resolve().parents[2]
SOURCE_DIRECTORIES = ("agent", "api", "operator", "rank", "store", "trainer_image", "tools")
PACKAGES = {
    "qemu-system-x86": "qemu-system-x86_64",
    "cpio": "cpio",
    "kmod": "depmod",
    "iproute2": "rdma",
    "ibverbs-providers": "/etc/libibverbs.d/rxe.driver",
}
BOOT_MODULES = ("virtio_pci", "9pnet_virtio", "9p", "overlay")
KERNEL_OPTIONS = (
    "deepseekjob.guest console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests"
    " no_timer_check nowatchdog lpj=4000000"
)
"""Timer checks and calibration are skipped, because they fail when a busy host pauses the guest."""
HOST_ADDRESS = "10.88.0.2"
"""A guest with a network device reaches the loopback ports of the host at this address."""
TIMEOUT_SECONDS = 2400
CONSOLE_LINES = 40
IS_SUPPORTED = platform.machine() == "x86_64" and shutil.which("apt-get") is not None
REQUIREMENTS = [
    pytest.mark.skipif(not IS_SUPPORTED, reason="the guest needs the programs of x86-64 Debian or Ubuntu"),
    pytest.mark.timeout(2 * TIMEOUT_SECONDS),
]
MARKS = [pytest.mark.suite("host"), *REQUIREMENTS]


def run_module(module: str, directory: Path, *arguments: str, memory_mib: int = 1024) -> dict[str, Any]:
    """Boot a guest, run a module in it as root, and return the JSON that it prints last.

    Logs are kept in `directory`.
    """
    command = build_command(module, directory, *arguments, memory_mib=memory_mib)
    try:
        subprocess.run(command, stdin=subprocess.DEVNULL, check=True, timeout=TIMEOUT_SECONDS)
        return dict(json.loads((directory / "output.json").read_text().strip().rpartition("\n")[2]))
    except (subprocess.SubprocessError, json.JSONDecodeError) as error:
        problem = repr(error)
    pytest.fail(
        f"{module} gave no result in the virtual machine: {problem}. {describe_console(directory)}", pytrace=False
    )


def build_command(module: str, directory: Path, *arguments: str, memory_mib: int) -> list[str]:
    """Prepare a guest that runs a module as root, and return the command that boots it."""
    system = install_system(Layout.from_environment())
    sources = _copy_sources(directory / "sources")
    python_path = ":".join(str(sources / name) for name in (*SOURCE_DIRECTORIES, "."))
    command = ["/usr/bin/env", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", f"PYTHONPATH={python_path}", sys.executable]
    initramfs = _build_initramfs(system, directory, [*command, "-m", module, *arguments])
    console = directory / "console.log"
    output = directory / "output.json"
    return [
        "qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem", "-m", str(memory_mib),
        "-nodefaults", "-display", "none", "-no-reboot", "-serial", f"file:{console}", "-serial", f"file:{output}",
        "-kernel", str(next(system.glob("boot/vmlinuz-*"))), "-initrd", str(initramfs), "-append", KERNEL_OPTIONS,
        "-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
    ]  # fmt: skip


def create_disk(contents: Path, disk: Path) -> list[str]:
    """Write a sparse ext4 image of a directory, and return the QEMU options that attach it as /dev/vda."""
    packages.ensure(Layout.from_environment(), {"e2fsprogs": "mkfs.ext4"})
    _run("mkfs.ext4", "-q", "-O", "^has_journal,^metadata_csum", "-d", contents, disk, "20G")
    return ["-drive", f"file={disk},if=virtio,format=raw,cache=unsafe"]


def build_network_options(port: int) -> list[str]:
    """Return the QEMU options for a device in the pod network, with one loopback port of the host forwarded to the
    node."""
    network = (
        f"user,id=pods,ipv6=off,net={POD_CIDR},host={HOST_ADDRESS},hostfwd=tcp:127.0.0.1:{port}-{BRIDGE_IP}:{port}"
    )
    return ["-netdev", network, "-device", "virtio-net-pci,netdev=pods,romfile="]


def describe_console(directory: Path) -> str:
    console = directory / "console.log"
    lines = console.read_text(errors="replace").splitlines() if console.exists() else []
    return "\n".join([f"The last lines of {console} are:", *lines[-CONSOLE_LINES:]])


def install_system(layout: Layout) -> Path:
    """Install QEMU, and return a cached directory with the kernel and BusyBox.

    The kernel is not installed on the host.
    """
    packages.ensure(layout, PACKAGES)
    system = layout.cache / "vm"
    with locking.exclusive(layout, "vm.lock"), tempfile.TemporaryDirectory(dir=layout.cache) as temporary:
        if system.exists():
            return system
        downloads = Path(temporary, "downloads")
        staging = Path(temporary, "system")
        archives = images.download_debian_packages(layout, "amd64", ("linux-image-amd64", "busybox-static"), downloads)
        for archive in (*archives.glob("linux-image-*.deb"), *archives.glob("busybox-static_*.deb")):
            _run("dpkg-deb", "--extract", archive, staging)
        _run("depmod", "--basedir", staging, next(staging.glob("lib/modules/*")).name)
        return staging.rename(system)


def _copy_sources(destination: Path) -> Path:
    """Copy the project's code with its bytecode, so that the guest does not read a checkout that other processes
    change.

    QEMU silently truncates a directory listing if the host deletes an entry at the same time. Imports then fail.
    """
    ignore = shutil.ignore_patterns("*.pyc.*")  # Other processes rename these temporary files.
    for name in (*SOURCE_DIRECTORIES, "tests/vm"):
        shutil.copytree(ROOT / name, destination / name, ignore=ignore)
    shutil.copy2(ROOT / "tests/__init__.py", destination / "tests")
    return destination


def _build_initramfs(system: Path, directory: Path, command: list[str]) -> Path:
    tree = directory / "initramfs"
    archive = directory / "initramfs.cpio"
    tree.mkdir()
    shutil.copy(system / "bin/busybox", tree)
    shutil.copy(Path(__file__).with_name("guest") / "init", tree)
    version = next(system.glob("lib/modules/*")).name
    steps = _run("modprobe", "-d", system, "-S", version, "--show-depends", "--all", *BOOT_MODULES).splitlines()
    modules = dict.fromkeys(Path(step.split()[1]) for step in steps if step.startswith("insmod"))
    for index, module in enumerate(modules):
        shutil.copy(module, tree / f"module-{index:02d}-{module.name}")
    (tree / "settings").write_text(f"SYSTEM={shlex.quote(str(system))}\nset -- {shlex.join(command)}\n")
    names = "\n".join(file.name for file in tree.iterdir())
    subprocess.run(["cpio", "-o", "--quiet", "-H", "newc", "-O", archive], input=names, text=True, cwd=tree, check=True)
    return archive


def _run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True)
