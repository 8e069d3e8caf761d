"""Download pinned conda-forge packages with py-rattler, so that the host does not need conda."""

from __future__ import annotations

import os
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tools.localcluster import python_packages
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure, progress

RATTLER = "py-rattler==0.30.0"
CHANNEL_VARIABLE = "DEEPSEEKJOB_CONDA_CHANNEL"

# py-rattler is installed in the tools environment, so this script runs in a subprocess.
_DOWNLOAD_SCRIPT = """
import asyncio, hashlib, os, pathlib, sys
from rattler import Channel, Client
from rattler.package_streaming import download_to_path, extract

channel, filename, expected = sys.argv[1:]
# Every path ends with os._exit, because finalizing the interpreter crashes while py-rattler's threads run.
try:
    url = f"{Channel(channel).base_url.rstrip('/')}/linux-64/{filename}"
    archive = pathlib.Path(filename).absolute()
    asyncio.run(download_to_path(Client.default_client(), url, archive))
    actual = hashlib.sha256(archive.read_bytes()).hexdigest()
    if actual != expected:
        raise ValueError(f"its SHA-256 checksum is {actual}, expected {expected}")
    extract(archive, archive.parent)
except Exception as error:
    message = str(error) or repr(error)
    print(" ".join(message.splitlines()), file=sys.stderr, flush=True)  # Only the last line is reported.
    os._exit(1)
os._exit(0)
"""


@dataclass(frozen=True)
class Package:
    """A linux-64 conda-forge package and the self-contained executables to take from it."""

    filename: str
    sha256: str
    executables: tuple[str, ...]
    directories: tuple[str, ...] = ()
    """The top-level directories to keep, for a program that is not self-contained."""

    @property
    def key(self) -> str:
        """The name of the cache directory: the package name, version and checksum prefix."""
        return f"{self.filename.rsplit('-', 1)[0]}-{self.sha256[:8]}"


def find_channel_url(layout: Layout) -> str:
    """Return the URL of conda-forge or of the configured mirror."""
    python = python_packages.install_tool(layout, RATTLER) / "python"
    script = "import rattler, sys; print(rattler.Channel(sys.argv[1]).base_url)"
    command = [str(python), "-I", "-c", script, os.environ.get(CHANNEL_VARIABLE) or "conda-forge"]
    return subprocess.check_output(command, text=True).strip().rstrip("/")


def download(layout: Layout, package: Package, destination: Path) -> None:
    """Download and verify a package, then move its executables and directories into `destination`."""
    python = python_packages.install_tool(layout, RATTLER) / "python"
    channel = os.environ.get(CHANNEL_VARIABLE) or "conda-forge"
    command = [str(python), "-I", "-c", _DOWNLOAD_SCRIPT, channel, package.filename, package.sha256]
    with progress(f"Downloading {package.filename}"), tempfile.TemporaryDirectory(dir=destination) as extracted:
        result = subprocess.run(command, cwd=extracted, capture_output=True, text=True)
        if result.returncode != 0:
            cause = result.stderr.strip().rpartition("\n")[2]
            raise Failure(
                f"Cannot download {package.filename}: {cause}. "
                f"Check the network, or set {CHANNEL_VARIABLE} to the URL of a conda-forge mirror."
            )
        for name in package.executables:
            Path(extracted, "bin", name).rename(destination / name)
        for name in package.directories:
            Path(extracted, name).rename(destination / name)
