"""Download NVIDIA's CUDA compiler while the trainer image is built: download_nvcc.py CUDA_MAJOR CHANNEL DIRECTORY.

The packages come from conda-forge, because PyPI has no nvcc for CUDA 12. Their minor version must be that of PyTorch's
CUDA.
"""

import asyncio
import hashlib
import os
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

from rattler import Channel, Client
from rattler.package_streaming import download_to_path, extract

PACKAGES = {
    "12": {
        "linux-64/cuda-crt-tools-12.8.93-ha770c72_3": (
            "8d17500d74992372e3d4929c056ca16a89026ec6b9c9147fcc3c67c54d3a8cac"
        ),
        "linux-64/cuda-nvcc-tools-12.8.93-he02047a_3": (
            "0de99bd6972c805b5aeebcc7d1a9ffa1855accbe823daf3f6e12b27b14e6efca"
        ),
        "linux-64/cuda-nvvm-tools-12.8.93-he02047a_3": (
            "11ea6ad293b37d6cf0847ee337cc27c2939befb9b0275b54353083a2a3d44a56"
        ),
        "noarch/cuda-cccl_linux-64-12.8.90-ha770c72_1": (
            "43b572b5d0c912b5be6c581846443ce24dfb7b6f6013365808cd88d11b8d4391"
        ),
        "noarch/cuda-crt-dev_linux-64-12.8.93-ha770c72_3": (
            "cc09a43373a0e0677051fc6821d797b89ed9d96119d95e342e94f704fc9a5338"
        ),
        "noarch/cuda-nvcc-dev_linux-64-12.8.93-he91c749_3": (
            "47bf6a1b54a06f1888ad81a0f0527ca778fa5c945e50ec687d7a452d5f56e2a3"
        ),
    },
    "13": {
        "linux-64/cuda-crt-tools-13.2.51-ha770c72_0": (
            "b3a0fbf6c0ef9cf88bd2020d46af67334b10317cc6f8781649a61bbcb5677982"
        ),
        "linux-64/cuda-nvcc-tools-13.2.51-he02047a_0": (
            "59ff905733d54b786a80126943bc5d0b8637a370175a294ddc114e1178c26a34"
        ),
        "linux-64/cuda-nvvm-tools-13.2.51-h4bc722e_0": (
            "da5fd2dc57df2047215ff76f295685b1e1e586a46c2e46214120458cee18ee80"
        ),
        "noarch/cuda-cccl_linux-64-13.2.75-ha770c72_0": (
            "afff92110ab09005b43047128d8c56b49ca96ef6425b2de8121ddf8e5d9c52fd"
        ),
        "noarch/cuda-crt-dev_linux-64-13.2.51-ha770c72_0": (
            "dd9a74a40b196b1ea150b17ca8fb539dd8f75edd349af354a7bae6dbb43e43b4"
        ),
        "noarch/cuda-nvcc-dev_linux-64-13.2.51-he91c749_0": (
            "1b2b2cc5b5dc24e7781bad5b24e4c6ae448fc07e688464a147b7c48386256f1d"
        ),
    },
}
"""Maps a CUDA major version to the packages and their SHA-256 checksums."""


def download_compiler(cuda: str, channel: str, directory: Path) -> None:
    """Unpack the packages into `directory`. Raises ValueError if a checksum is wrong."""
    for package, expected in PACKAGES[cuda].items():
        with tempfile.TemporaryDirectory() as staging:
            archive = Path(staging, "package.conda")
            files = Path(staging, "files")
            url = f"{Channel(channel).base_url.rstrip('/')}/{package}.conda"
            asyncio.run(download_to_path(Client.default_client(), url, archive))
            actual = hashlib.sha256(archive.read_bytes()).hexdigest()
            if actual != expected:
                raise ValueError(f"{package} has the SHA-256 checksum {actual}, expected {expected}")
            extract(archive, files)
            shutil.copytree(files, directory, symlinks=True, dirs_exist_ok=True)
    target = directory / "targets/x86_64-linux"
    (target / "nvvm").symlink_to(directory / "nvvm")
    (directory / "include").symlink_to(target / "include")


if __name__ == "__main__":
    # Finalizing the interpreter crashes while py-rattler's worker threads are running, so both paths end with os._exit.
    try:
        download_compiler(sys.argv[1], sys.argv[2], Path(sys.argv[3]))
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        print("Cannot download nvcc. Set the build argument CONDA_CHANNEL to a conda-forge mirror.", file=sys.stderr)
        os._exit(1)
    os._exit(0)
