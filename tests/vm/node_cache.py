"""Prepares the binaries and images of a node in a virtual machine."""

from tools.localcluster import binaries, packages, pki
from tools.localcluster.layout import Layout

VERSION = "1.34"


def prepare_cache(prepared: Layout) -> None:
    """Install the binaries and create the certificates on the host, because the guest is slow and has no network."""
    host = Layout.from_environment()
    packages.ensure(host, packages.CLUSTER_PACKAGES)
    prepared.bin.mkdir(parents=True)
    for source in (*binaries.KUBERNETES[VERSION], binaries.select_containerd(VERSION), binaries.PAUSE):
        directory = binaries.install(host, source)
        for name in source.executables:
            (prepared.bin / name).symlink_to(directory / name)
    prepared.run.mkdir()
    pki.ensure(prepared)
