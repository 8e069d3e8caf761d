"""Install Python and a CPU build of PyTorch while the trainer image is built: install_cpu_torch.py LOCK CHANNEL PREFIX.

They come from conda-forge, because PyPI has only the builds with CUDA, which are ten times as large.
"""

import hashlib
import io
import subprocess
import sys
import tarfile
import tempfile
import urllib.request
from pathlib import Path

from rattler import Channel

MICROMAMBA = "linux-64/micromamba-2.9.0-0.tar.bz2"
MICROMAMBA_SHA256 = "8761c382127e6363bd9e0a2451aa3ef90d071a79133f736e2f759a3bf13040dd"
TIMEOUT_SECONDS = 300


def install_packages(lock: Path, channel: str, prefix: str) -> None:
    """Create an environment with exactly the packages of a lock file. Raises ValueError if a checksum is wrong."""
    channel_url = Channel(channel).base_url.rstrip("/")
    request = urllib.request.Request(f"{channel_url}/{MICROMAMBA}", headers={"User-Agent": "deepseekjob"})
    with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
        content = response.read()
    if hashlib.sha256(content).hexdigest() != MICROMAMBA_SHA256:
        raise ValueError(f"{MICROMAMBA} has a wrong checksum; set the build argument CONDA_CHANNEL to another mirror")
    with tempfile.TemporaryDirectory() as staging, tarfile.open(fileobj=io.BytesIO(content)) as archive:
        archive.extract("bin/micromamba", staging)
        urls = Path(staging, "urls.txt")
        urls.write_text("\n".join(["@EXPLICIT", *(f"{channel_url}/{line}" for line in lock.read_text().split())]))
        options = ["--yes", "--quiet", "--no-pyc", f"--root-prefix={staging}/root", f"--prefix={prefix}"]
        subprocess.run([f"{staging}/bin/micromamba", "create", *options, "--file", str(urls)], check=True)


if __name__ == "__main__":
    install_packages(Path(sys.argv[1]), sys.argv[2], sys.argv[3])
