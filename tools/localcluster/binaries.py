"""Pin the cluster's binaries and install them into the cache, preferring prebuilt packages to source builds."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path

from tools.localcluster import conda_forge, go_build, locking, packages
from tools.localcluster.conda_forge import Package
from tools.localcluster.go_build import Target
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure
from tools.localcluster.packages import AptPackage

Source = Package | AptPackage | Target

KUBE_VERSION = "1.37.2"
KUBE_NAMES = (
    "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "kubelet", "kubectl",
)  # fmt: skip


_CONTAINERD = "github.com/containerd/containerd/v2/cmd"
_BUILDKIT = "github.com/moby/buildkit/cmd"
_KUBE_VERSION_FLAGS = " ".join(
    f"-X k8s.io/component-base/version.{name}={value}"
    for name, value in (
        ("gitVersion", f"v{KUBE_VERSION}"),
        ("gitMajor", KUBE_VERSION.split(".")[0]),
        ("gitMinor", KUBE_VERSION.split(".")[1]),
    )
)

PAUSE = Target("pause", "1", (".",), local="pause")
CONTAINERD = Target(
    "containerd", "2.4.2", (f"{_CONTAINERD}/containerd", f"{_CONTAINERD}/containerd-shim-runc-v2", f"{_CONTAINERD}/ctr")
)
VERSITYGW = Target("versitygw", "1.8.0", ("github.com/versity/versitygw/cmd/versitygw",))
BUILDKIT = Target(
    "buildkit", "0.34.2", (f"{_BUILDKIT}/buildkitd", f"{_BUILDKIT}/buildctl"), local="buildkit", optimized=False
)
# CoreDNS and Helm share most of their dependencies with Kubernetes, so they are built in the same module.
NEWEST_KUBERNETES = Target(
    "kube",
    KUBE_VERSION,
    (".", "./coredns", "helm.sh/helm/v4/cmd/helm"),
    local="kube",
    ldflags=_KUBE_VERSION_FLAGS,
    links=KUBE_NAMES,
)
TARGETS = (PAUSE, CONTAINERD, BUILDKIT, VERSITYGW, NEWEST_KUBERNETES)

APT_CONTAINERD = AptPackage("containerd", CONTAINERD.executables)
HELM = Package(
    "kubernetes-helm-4.2.0-h519d9b9_0.conda",
    "3ffe57d53a8e727ac8c896efad0c2cd334bda2aa9d79332a0b63beccbbff693b",
    ("helm",),
)
MINIO = Package(
    "minio-server-2025.01.20.14.49.07-hbcca054_1.conda",
    "64ec235861580506d91aea596e7459afe2587322567246a35b247318606db43b",
    ("minio",),
)

_SERVER = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
_NODE = ("kubelet", "kube-proxy")
_COMMON = (
    Package(
        "etcd-3.4.16-ha8f183a_0.tar.bz2", "0ecaf7feef2caa0eb0d9f7fb5054c40a54d269167020ec870f8697617361e8a4", ("etcd",)
    ),
    Package(
        "coredns-1.8.4-ha8f183a_0.tar.bz2",
        "c08a38880c25d4e5ac2be81f308530d3be55a25b7ee6cbeea67552a449273c7e",
        ("coredns",),
    ),
    HELM,
)
KUBERNETES: dict[str, tuple[Source, ...]] = {
    "1.31": (
        Package(
            "kubernetes-server-1.31.4-h6d84b8b_0.conda",
            "ff4ff75dcfa1b8642d89129c31eca5b10898364553d1e4a8815766a5e8a636f8",
            _SERVER,
        ),
        Package(
            "kubernetes-node-1.31.4-h6d84b8b_0.conda",
            "9e274292d2ea18eafc4901e1343a4efd36bb8ed441d2cdd24498a3ec4d421006",
            _NODE,
        ),
        Package(
            "kubernetes-client-1.31.4-h6d84b8b_0.conda",
            "88cc0f8eec6115f9139d5d30ebad3f3e1c67480bb327ace3e45e1853258b5a56",
            ("kubectl",),
        ),
        *_COMMON,
    ),
    "1.34": (
        Package(
            "kubernetes-server-1.34.3-h6950dcc_0.conda",
            "631a0431adb3dde7c9599b4dc0f8b8b2c53d2c7bb3b1dc558f66adef0024c907",
            _SERVER,
        ),
        Package(
            "kubernetes-node-1.34.3-h6950dcc_0.conda",
            "d1f62e267993e810823d9feecd9937b0295115d285a703e345630a9df4131c16",
            _NODE,
        ),
        Package(
            "kubernetes-client-1.34.3-h6950dcc_0.conda",
            "1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e",
            ("kubectl",),
        ),
        *_COMMON,
    ),
    "newest": (NEWEST_KUBERNETES,),
}
VERSION_VARIABLE = "DEEPSEEKJOB_KUBERNETES"


def select_kubernetes_version(requested: str | None = None) -> str:
    """Return the requested Kubernetes version, or else the one set in the environment, or else the default."""
    has_prebuilt = platform.machine() == "x86_64"
    available = list(KUBERNETES) if has_prebuilt else ["newest"]
    default = "1.34" if has_prebuilt else "newest"
    version = requested or os.environ.get(VERSION_VARIABLE) or default
    if version not in available:
        raise Failure(
            f"Kubernetes version {version!r} is not available on {platform.machine()}. "
            f"Set {VERSION_VARIABLE} to one of: {', '.join(available)}."
        )
    return version


def select_cluster_version(layout: Layout) -> str:
    """Return the Kubernetes version of the existing cluster, or the version to use for a new cluster."""
    current = layout.version_file.read_text() if layout.version_file.exists() else ""
    version = select_kubernetes_version(os.environ.get(VERSION_VARIABLE) or current)
    if current and version != current:
        raise Failure(
            f"{VERSION_VARIABLE} is {version!r}, but the existing cluster uses {current!r}. "
            "Run `python3 tools/localcluster down --purge` before changing the version."
        )
    return version


def select_containerd(kubernetes_version: str) -> Source:
    """Choose the distribution's containerd if possible. The newest Kubernetes requires containerd 2."""
    if kubernetes_version == "newest" or shutil.which("apt-get") is None:
        return CONTAINERD
    return APT_CONTAINERD


def is_containerd_v1(layout: Layout) -> bool:
    """Return whether the cluster uses containerd 1.x, whose configuration and client flags differ from 2.x."""
    output = subprocess.check_output([layout.bin / "containerd", "--version"], text=True)
    return output.split()[2].removeprefix("v").startswith("1.")


def install_api_server(layout: Layout, version: str | None = None) -> dict[str, Path]:
    """Return the paths of etcd, kube-apiserver, kubectl and helm by name, installing them if necessary.

    `version` is a key of `KUBERNETES`. The binaries that the local cluster uses are not changed.
    """
    paths = {}
    for source in KUBERNETES[select_kubernetes_version(version)]:
        for name in {"etcd", "kube-apiserver", "kubectl", "helm"}.intersection(source.executables):
            paths[name] = install(layout, source) / name
    return paths


def ensure(layout: Layout, sources: Iterable[Source]) -> None:
    """Download or build the missing binaries and link them into `layout.bin`."""
    for source in sources:
        install(layout, source)
        _link(layout, source)


def install(layout: Layout, source: Source) -> Path:
    """Install a package or build target into the cache atomically and return its directory."""
    installed = layout.store / source.key
    with locking.exclusive(layout, f"bin/store/.{source.key}.lock", waiting_for=f"{source.key} to be installed"):
        if not installed.is_dir():
            staging = layout.store / f".staging-{source.key}"
            shutil.rmtree(staging, ignore_errors=True)
            staging.mkdir()
            if isinstance(source, Package):
                conda_forge.download(layout, source, staging)
            elif isinstance(source, AptPackage):
                packages.extract(layout, source, staging)
            else:
                go_build.build(layout, source, staging)
            staging.rename(installed)
    return installed


def _link(layout: Layout, target: Source) -> None:
    layout.bin.mkdir(parents=True, exist_ok=True)
    for name in target.executables:
        link = layout.bin / name
        points_to = layout.store / target.key / name
        if not link.is_symlink() or link.readlink() != points_to:
            temporary = layout.bin / f".{name}.{os.getpid()}"
            temporary.unlink(missing_ok=True)
            temporary.symlink_to(points_to)
            temporary.rename(link)
