"""Nodes with one simulated GPU each, and the faults that can be injected into them."""

import json
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support import WORKLOADS, simulated_gpus
from tests.support.cluster import jobs
from tests.support.cluster.commands import bind_command
from tests.support.cluster.training_nodes import FIRST_NODE, OTHER_NODES
from tools.localcluster.layout import Layout
from tools.processes.api_server import binary

NODES = (FIRST_NODE, *OTHER_NODES)
MOUNT = "/simulator"
OUTPUT_DIRECTORY = "/tmp/output"
"""The pods of a governed namespace do not run as root, so they cannot create a directory in `/`."""
DEVICE_FAULT_FILE = "dev/gpu-fault"
NETWORK_FAULT_FILE = "dev/network-fault"
"""Each container has its own /dev, so these end with it, like its access to the real devices."""
RESOURCE_PATHS = ("/status/capacity/nvidia.com~1gpu", "/status/allocatable/nvidia.com~1gpu")


def get_directory() -> Path:
    """Return the host directory that all pods mount."""
    return Layout.from_environment().run / "simulated-gpus"


@contextmanager
def advertised_gpus(nodes: Sequence[str], count: int = 1) -> Iterator[None]:
    """Give nodes GPUs as an extended resource, which needs no device plugin."""
    kubectl = bind_command(binary("kubectl"), jobs.kubeconfig())

    def patch(changes: list[dict[str, str]]) -> None:
        for node in nodes:
            kubectl("patch", "node", node, "--subresource=status", "--type=json", "-p", json.dumps(changes))

    patch([{"op": "add", "path": path, "value": str(count)} for path in RESOURCE_PATHS])
    try:
        yield
    finally:
        patch([{"op": "remove", "path": path} for path in RESOURCE_PATHS])


def build_pod_template(fault_file: str = f"/{DEVICE_FAULT_FILE}") -> dict[str, Any]:
    """Install the simulator on the host, and return a pod template that gives each pod one GPU."""
    directory = get_directory()
    shutil.rmtree(directory, ignore_errors=True)
    variables = simulated_gpus.build_variables(directory / "messages", count=1)
    (directory / "messages").chmod(0o777)
    shutil.copytree(variables["LD_LIBRARY_PATH"], directory / "lib", symlinks=True)
    shutil.copytree(simulated_gpus.SITE_DIR, directory / "site")
    shutil.copy(WORKLOADS / "cuda_ddp.py", directory)
    variables |= {
        "LD_PRELOAD": f"{MOUNT}/lib/libsimgpu.so",
        "LD_LIBRARY_PATH": f"{MOUNT}/lib",
        "PYTHONPATH": f"{MOUNT}/site",
        "SIMGPU_DIR": f"{MOUNT}/messages",
        "SIMGPU_FAULT_FILE": fault_file,
        "SIMGPU_NCCL_FAULT_FILE": f"/{NETWORK_FAULT_FILE}",
    }
    node = {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    container = {
        "name": "trainer",
        "env": [node, *({"name": name, "value": value} for name, value in variables.items())],
        "volumeMounts": [{"name": "simulator", "mountPath": MOUNT}],
        "resources": {"requests": {"cpu": "100m"}},
    }
    volume = {"name": "simulator", "hostPath": {"path": str(directory)}}
    return {"spec": {"containers": [container], "volumes": [volume]}}


@contextmanager
def gpu_job(node_fields: dict[str, Any], *, has_free_node: bool, has_node_faults: bool) -> Iterator[dict[str, Any]]:
    """Yield the spec fields of a plain DDP job on two nodes. `node_fields` come from `training_nodes`.

    With `has_node_faults`, GPU faults belong to the node, and otherwise to the container.
    """
    pod = build_pod_template(f"{MOUNT}/fault-$(NODE)" if has_node_faults else f"/{DEVICE_FAULT_FILE}")["spec"]
    with_torch = node_fields["podTemplate"]["spec"]
    pod |= {"affinity": with_torch["affinity"], "volumes": [*pod["volumes"], *with_torch["volumes"]]}
    for field in ("env", "volumeMounts"):
        pod["containers"][0][field] += with_torch["containers"][0][field]
    with advertised_gpus(NODES if has_free_node else NODES[:2]):
        yield {
            "nodes": 2,
            "accelerator": "nvidia",
            "image": node_fields["image"],
            "command": ["python", f"{MOUNT}/cuda_ddp.py", str(jobs.ENDLESS_STEPS), OUTPUT_DIRECTORY],
            "checkpoint": {"directory": OUTPUT_DIRECTORY},
            "training": None,
            "memory": {"shm": "64Mi"},
            "podTemplate": {"spec": pod},
        }


def _get_container_path(job: jobs.TrainingJob, slot: int, name: str) -> Path:
    return Path(f"/proc/{job.ranks(slot).agent()}/root", name)


def remove_gpu_access(job: jobs.TrainingJob, slot: int) -> None:
    """Take the GPU away from new processes in a container, and kill its rank, which would not notice that."""
    _get_container_path(job, slot, DEVICE_FAULT_FILE).write_text("100")
    job.signal_ranks(slot)


def stop_fabric_manager(job: jobs.TrainingJob, slot: int) -> None:
    """Make CUDA fail with error 802 in new processes on a pod's node, and kill its rank."""
    (get_directory() / f"fault-{job.pods()[slot]['spec']['nodeName']}").write_text("802")
    job.signal_ranks(slot)


def repair_nodes() -> None:
    for path in get_directory().glob("fault-*"):
        path.unlink()


def interrupt_network(job: jobs.TrainingJob, slot: int) -> None:
    """Make NCCL report a network error in one pod until its rank has exited."""
    ranks = job.ranks(slot)
    path = _get_container_path(job, slot, NETWORK_FAULT_FILE)
    pids = set(ranks.pids())
    path.touch()
    jobs.wait_until("the rank exits", lambda: not pids & set(ranks.pids()), job.describe)
    path.unlink()
