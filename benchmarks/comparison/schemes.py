"""The compared ways to run a job of two pods, each as a list of Kubernetes resources.

Launchers without a controller of their own run in a StatefulSet. It replaces a pod at once, whereas a Job would first
back off for 10 seconds.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from benchmarks.comparison.results import Fault
from benchmarks.comparison.workloads import OUTPUT, Workload
from ciuic.ipc.save_requests import MIN_INTERVAL_ENV
from tests.support import environments
from tests.support.cluster.training_nodes import FIRST_NODE
from tests.support.simulated_gpus.frameworks import install_megatron

Resource = dict[str, Any]

PATIENCE = float(os.environ.get("PATIENCE", "1"))
"""The factor for all timeouts. A busy host needs more than 1, and its results are not published."""
TIMEOUT_SECONDS = round(15 * PATIENCE)
"""The time without progress after which every scheme is configured to give up on a step."""
AUTOMATIC_INTERVAL_SECONDS = round(10 * PATIENCE)
"""The default interval would be minutes long. This one only leaves time to copy each save to the other pod."""
NAME = "train"
FIRST_POD = f"{NAME}-0.{NAME}"
RESTARTS = 100
SIZE = ("--nnodes=2", "--nproc-per-node=1")
ELASTIC = (*SIZE, f"--max-restarts={RESTARTS}", "--local-addr=$(POD_IP)")
C10D = (f"--rdzv-id={NAME}", "--rdzv-backend=c10d", f"--rdzv-endpoint={FIRST_POD}:29400")
OWN_STORE = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
"""Without this, restarted workers can read the addresses of their predecessors, and the restart fails."""
DLROVER_RUN = """
from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler
from dlrover.trainer.torch.elastic_run import main
SubprocessHandler.__init__.__defaults__ = (None,)
main()
"""
"""This is dlrover-run with a default for `numa_options`, which torch requires and DLRover 0.6.1 does not pass."""


@dataclass(frozen=True)
class Scheme:
    build: Callable[[Workload], list[Resource]]
    faults: tuple[Fault, ...] = (Fault.LOST_NODE, Fault.CRASH, Fault.HANG, Fault.DRAIN)
    """Only the first fault finds a pod on the second node."""
    spares: int = 0
    controllers: tuple[str, ...] = ()


def build_resource(api_version: str, kind: str, spec: Resource, name: str = NAME, **metadata: Any) -> Resource:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, **metadata}, "spec": spec}


def build_stateful_set(pod: Resource, name: str = NAME, replicas: int = 2) -> list[Resource]:
    labels = {"app": name}
    service = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": labels}
    pods = {
        "replicas": replicas,
        "serviceName": name,
        "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod},
    }
    return [build_resource("v1", "Service", service, name), build_resource("apps/v1", "StatefulSet", pods, name)]


def build_peer_pod(workload: Workload, *launcher: str, **variables: str) -> Resource:
    """Return a pod in which the timeout of the collectives detects hangs, which needs no change to the script."""
    command = [*launcher, *workload.build_arguments(ddp_timeout=TIMEOUT_SECONDS)]
    return workload.build_pod("node", command, **variables)


def build_deepseekjob(workload: Workload, spares: int = 0) -> list[Resource]:
    command = ["torchrun", *workload.build_arguments()]
    pod = workload.build_pod("trainer", command)
    (container,) = pod["containers"]
    # The peers' timeout of the collectives also covers a hang during a save.
    timeouts = {"stepSeconds": TIMEOUT_SECONDS, "checkpointSeconds": TIMEOUT_SECONDS, "initSeconds": 600}
    spec = {
        "nodes": 2,
        "accelerator": "cpu",
        "image": container.pop("image"),
        "command": container.pop("command"),
        "env": [{"name": MIN_INTERVAL_ENV, "value": str(AUTOMATIC_INTERVAL_SECONDS)}],
        "checkpoint": {"directory": str(OUTPUT)},
        "watchdog": {"spares": spares, "timeouts": timeouts},
        "podTemplate": {"spec": pod},
    }
    return [build_resource("ciuic.io/v1alpha1", "DeepSeekJob", spec, labels={"ciuic.io/watchdog": "true"})]


def build_torchrun(workload: Workload) -> list[Resource]:
    return build_stateful_set(build_peer_pod(workload, "torchrun", *ELASTIC, *C10D, **OWN_STORE))


def build_nvrx(workload: Workload) -> list[Resource]:
    venv = environments.install("ft-launcher")
    packages = install_megatron()
    # The launcher's progress check needs a script that reports its iterations.
    options = (*ELASTIC, *C10D, "--ft-max-no-progress-cycles=0")
    launcher = (f"{venv}/bin/python", "-m", "nvidia_resiliency_ext.fault_tolerance.launcher", *options)
    pod = build_peer_pod(workload, *launcher, PYTHON_EXEC=f"{workload.venv}/bin/python", PYTHONPATH=str(packages))
    environments.mount(pod, "launcher", venv)
    environments.mount(pod, "nvrx", packages)
    return build_stateful_set(pod)


def build_dlrover(workload: Workload) -> list[Resource]:
    venv = environments.install("dlrover-run")
    python = f"{venv}/bin/python"
    options = ("--platform=local", f"--job_name={NAME}", "--node_num=2", "--port=50001")
    master = workload.build_pod("master", [python, "-m", "dlrover.python.master.main", *options])
    variables = {
        "PYTHON_EXEC": f"{workload.venv}/bin/python",
        "DLROVER_MASTER_ADDR": "master-0.master:50001",
        "ELASTIC_JOB_NAME": NAME,
        "NODE_RANK": "$(POD_INDEX)",
        "NODE_ID": "$(POD_INDEX)",
        "NODE_NUM": "2",
    }
    worker = build_peer_pod(workload, python, "-c", DLROVER_RUN, *ELASTIC, **variables)
    for pod in (master, worker):
        environments.mount(pod, "launcher", venv)
    return [*build_stateful_set(master | {"nodeName": FIRST_NODE}, "master", 1), *build_stateful_set(worker)]


def build_job_set_spec(pod: Resource, labels: dict[str, str], **job: int) -> Resource:
    """Return the spec of a JobSet that recreates all pods as soon as one fails."""
    template = {"spec": pod | {"restartPolicy": "Never"}}
    jobs = {"metadata": {"labels": labels}, "spec": {"backoffLimit": 0, "template": template, **job}}
    return {"failurePolicy": {"maxRestarts": RESTARTS}, "replicatedJobs": [{"name": "node", "template": jobs}]}


def build_job_set(workload: Workload) -> list[Resource]:
    rendezvous = (f"--master-addr={NAME}-node-0-0.{NAME}", "--node-rank=$(JOB_COMPLETION_INDEX)")
    pod = build_peer_pod(workload, "torchrun", *SIZE, *rendezvous)
    spec = build_job_set_spec(pod, {}, completions=2, parallelism=2)
    return [build_resource("jobset.x-k8s.io/v1alpha2", "JobSet", spec)]


def build_train_job(workload: Workload) -> list[Resource]:
    group = "trainer.kubeflow.org"
    pod = build_peer_pod(workload, "torchrun")
    job_set = build_job_set_spec(pod, {f"{group}/trainjob-ancestor-step": "trainer"})
    runtime = {"mlPolicy": {"numNodes": 2, "torch": {}}, "template": {"spec": job_set}}
    job = {
        "runtimeRef": {"apiGroup": group, "kind": "TrainingRuntime", "name": NAME},
        "trainer": {"numNodes": 2, "numProcPerNode": 1, "command": pod["containers"][0].pop("command")},
    }
    return [
        build_resource(f"{group}/v1alpha1", "TrainingRuntime", runtime, labels={f"{group}/framework": "torch"}),
        build_resource(f"{group}/v1alpha1", "TrainJob", job),
    ]


SCHEMES = {
    "deepseekjob": Scheme(build_deepseekjob),
    "deepseekjob-spare": Scheme(partial(build_deepseekjob, spares=1), (Fault.LOST_NODE, Fault.DRAIN), spares=1),
    "torchrun": Scheme(build_torchrun),
    "nvrx": Scheme(build_nvrx),
    "dlrover": Scheme(build_dlrover),
    "kubeflow-trainer": Scheme(build_train_job, controllers=("jobset", "trainer")),
    "jobset": Scheme(build_job_set, controllers=("jobset",)),
}
