"""Runs a node of the local cluster with a static pod inside the virtual machine, and prints what the pod observed."""

import json
import sys
import tarfile
from dataclasses import replace
from pathlib import Path

from tests.vm.guest.shell import TIMEOUT_SECONDS, require_guest, run, wait_until
from tools.localcluster import cgroups, cluster, components, images
from tools.localcluster.layout import Layout

IMAGE = "localhost/busybox:1"
THP = "/sys/kernel/mm/transparent_hugepage"
SCRIPT = """
cd /sys/fs/cgroup
/busybox cp memory.max cpu.max /results
echo never >/host/settings/enabled
/busybox dd if=/dev/zero of=/dev/null bs=128M count=1
/busybox cp memory.events /results
echo >/results/done
/busybox sleep 9999
"""
CONTAINER = {
    "name": "main",
    "image": IMAGE,
    "command": ["/busybox", "sh", "-c", SCRIPT],
    "resources": {"limits": {"cpu": "900m", "memory": "64Mi"}},
    "securityContext": {"capabilities": {"drop": ["ALL"]}},
    "volumeMounts": [{"name": "results", "mountPath": "/results"}, {"name": "thp", "mountPath": "/host/settings"}],
}
LAYOUT = Layout(Path("/run/cluster"))
RESULTS = Path("/run/results")
VOLUMES = [{"name": "results", "hostPath": {"path": str(RESULTS)}}, {"name": "thp", "hostPath": {"path": THP}}]
POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "test"},
    "spec": {"containers": [CONTAINER], "volumes": VOLUMES},
}


def prepare_host(version: str) -> None:
    run("ip link set lo up; mount --make-rshared /")
    run("mount -t tmpfs none /var/lib; mount -t tmpfs none /var/log")  # This hides the state of a cluster on the host.
    cluster._prepare_host(LAYOUT, None, version, has_egress=False)


def start_containerd() -> None:
    containerd = components.get_by_name(LAYOUT, "containerd")
    components.start(LAYOUT, containerd)
    wait_until(lambda: LAYOUT.containerd_socket(containerd.node).exists())
    images.ensure_pause(LAYOUT)


def import_busybox(layout: Layout) -> None:
    with tarfile.open("/run/layer.tar", "w") as archive:
        archive.add("/run/busybox", "busybox")
    images._import(layout, IMAGE, Path("/run/layer.tar"), {})


def start_standalone_kubelet(layout: Layout) -> None:
    """Start the cluster's kubelet without the options that need an API server."""
    manifest = layout.run / "pod.json"
    manifest.write_text(json.dumps(POD))
    kubelet = components.get_by_name(layout, "kubelet")
    command = [word for word in kubelet.command(layout) if not word.startswith("--kubeconfig")]
    command += [f"--pod-manifest-path={manifest}", f"--runtime-request-timeout={TIMEOUT_SECONDS}s"]
    command += ["--authorization-mode=AlwaysAllow", "--authentication-token-webhook=false", "--enable-server=false"]
    components.start(layout, replace(kubelet, command=lambda _: command))


def main() -> None:
    require_guest()
    prepared, version = sys.argv[1:]
    layout = LAYOUT
    run(f"cp -a {prepared} {layout.cache}; mkdir {RESULTS}")
    prepare_host(version)
    run(f"tail -F {layout.log}/containerd.log {layout.log}/kubelet.log &")
    start_containerd()
    import_busybox(layout)
    start_standalone_kubelet(layout)
    kubelet = components.get_by_name(layout, "kubelet")
    wait_until(lambda: (RESULTS / "done").exists() or not components.find_process(layout, kubelet))

    group = Path("/sys/fs/cgroup", cgroups.GROUP)
    results: dict[str, object] = {file.name: file.read_text().strip() for file in RESULTS.iterdir()}
    results["pod processes"] = len(list(cgroups.list_processes(group / "kubepods")))
    results["huge pages"] = Path(THP, "enabled").read_text()
    cgroups.create(layout.nodes())  # `up` must be repeatable while the cgroups have processes.
    cluster.down(layout, purge=True)
    print(json.dumps(results | {"cgroup remains": group.exists()}))


if __name__ == "__main__":
    main()
