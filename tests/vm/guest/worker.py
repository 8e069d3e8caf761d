"""Runs a node for an API server on the host, inside the virtual machine, until the host ends the machine.

The guest's network device joins the pod bridge, so the kubelet and the pods reach the host's loopback ports without
NAT.
"""

import sys
from dataclasses import replace

from tests.vm.guest import node
from tests.vm.guest.shell import TIMEOUT_SECONDS, require_guest, run
from tools.localcluster import components, images
from tools.localcluster.layout import BRIDGE

NODE_NAME = "localhost"
"""The API server finds the kubelet by this name, at the port that QEMU forwards."""


def main() -> None:
    require_guest()
    version, kubelet_port = sys.argv[1:]
    layout = node.LAYOUT
    # On a tmpfs, images and volumes would count as memory of the pod.
    run(f"modprobe -a virtio_net virtio_blk ext4; mkdir {layout.cache}; mount -t ext4 /dev/vda {layout.cache}")
    node.prepare_host(version)
    run(f"ip link set eth0 master {BRIDGE} up")
    node.start_containerd()
    for archive in layout.cache.glob("*.image"):
        images.ctr(layout, "images", "import", str(archive))
    # Unlike the local cluster, a real one lets the kernel kill a whole container.
    settings = layout.config / "kubelet.yaml"
    settings.write_text(settings.read_text().replace("singleProcessOOMKill: true\n", ""))
    kubelet = components.get_by_name(layout, "kubelet")
    command = [*kubelet.command(layout), f"--kubeconfig={layout.cache / 'kubeconfig'}", f"--port={kubelet_port}"]
    command += [f"--hostname-override={NODE_NAME}", f"--runtime-request-timeout={TIMEOUT_SECONDS}s"]
    components.start(layout, replace(kubelet, command=lambda _: command))
    run(f"tail -F {layout.log}/containerd.log {layout.log}/kubelet.log")


if __name__ == "__main__":
    main()
