"""Install or extract Debian packages with apt."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tools.localcluster import locking, privileges
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure, print_message, progress

CNI_DIRS = (Path("/usr/lib/cni"), Path("/opt/cni/bin"))

# Each package maps to something it provides: a command, a path or a CNI plugin ("cni:").
CLUSTER_PACKAGES = {
    "runc": "runc",
    "containernetworking-plugins": "cni:bridge",
    "iproute2": "ip",
    "iptables": "iptables-save",
    "conntrack": "conntrack",
    "kmod": "modprobe",
    "openssl": "openssl",
    "mount": "umount",
    "util-linux": "nsenter",
}
BASE_IMAGE_TOOLS = {"debootstrap": "debootstrap", "wget": "wget", "gpgv": "gpgv"}


@dataclass(frozen=True)
class AptPackage:
    """A distribution package whose executables are extracted into the cache, so that no system service starts."""

    name: str
    executables: tuple[str, ...]

    @property
    def key(self) -> str:
        """The name of the cache directory."""
        return f"{self.name}-apt"


def ensure(layout: Layout, required: dict[str, str]) -> None:
    """Install the missing packages. `required` has the same format as `CLUSTER_PACKAGES`."""
    with locking.exclusive(layout, "apt.lock"):
        missing = [package for package, provided in required.items() if not _is_available(provided)]
        if not missing:
            return
        names = " ".join(missing)
        if shutil.which("apt-get") is None:
            raise Failure(f"apt-get is not available. Install the equivalents of these Debian packages: {names}.")
        if not privileges.can_install_packages():
            raise Failure(f"Packages are missing. Install them with `sudo apt-get install {names}`.")
        print_message(f"Installing Debian packages: {names}")
        _run_apt(layout, "update")
        _run_apt(layout, "install", "-y", "--no-install-recommends", *missing)
    for package in missing:
        if not _is_available(required[package]):
            raise Failure(f"{package} is installed, but {required[package]} was not found. Check PATH.")


def extract(layout: Layout, package: AptPackage, destination: Path) -> None:
    """Download a package and move its executables into `destination`. apt verifies the download."""
    update_index(layout)
    with tempfile.TemporaryDirectory(dir=destination) as extracted:
        archive = download(layout, package.name, Path(extracted))
        subprocess.run(["dpkg-deb", "--extract", archive, extracted], check=True)
        for name in package.executables:
            Path(extracted, "usr/bin", name).rename(destination / name)


def download(layout: Layout, name: str, directory: Path) -> Path:
    """Download a package into `directory` and return its archive. Call `update_index` first."""
    with locking.exclusive(layout, "apt.lock"), progress(f"Downloading {name}"):
        _run_apt(layout, "download", name, cwd=str(directory))
    (archive,) = directory.glob(f"{name}_*.deb")
    return archive


def update_index(layout: Layout) -> None:
    """Refresh apt's list of available packages."""
    with locking.exclusive(layout, "apt.lock"):
        _run_apt(layout, "update")


def _run_apt(layout: Layout, *arguments: str, cwd: str | None = None) -> None:
    log = layout.cache / "apt.log"
    command = ["apt-get", "-q", "-o", "DPkg::Lock::Timeout=600", *arguments]
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    with log.open("w") as file:
        status = subprocess.run(command, cwd=cwd, env=environment, stdout=file, stderr=subprocess.STDOUT).returncode
    if status != 0:
        raise Failure(f"`{' '.join(command)}` exited with code {status}. Fix the error in the log and try again.", log)


def find_cni_directory() -> Path:
    """Return the directory that contains the CNI plugins."""
    for directory in CNI_DIRS:
        if (directory / "bridge").exists():
            return directory
    raise Failure(f"The CNI plugin `bridge` is not in {' or '.join(map(str, CNI_DIRS))}. Install it there.")


def _is_available(provided: str) -> bool:
    if provided.startswith("/"):
        return Path(provided).exists()
    if provided.startswith("cni:"):
        return any((directory / provided[4:]).exists() for directory in CNI_DIRS)
    return shutil.which(provided) is not None
