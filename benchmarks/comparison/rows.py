"""The four compared ways to run the script in two pods, each as a list of Kubernetes resources."""

from collections.abc import Callable
from typing import Any, NamedTuple

from benchmarks.comparison.workload import SHARED_OUTPUT, build_arguments, build_pod_template
from tests.support.cluster import jobs

Resource = dict[str, Any]
Settings = dict[str, object]
"""The arguments of the script that differ between the runs of a row."""

NAME = "train"
FIRST_POD = f"{NAME}-node-0-0.{NAME}"
TORCHRUN = ("torchrun", "--nnodes=2", "--nproc-per-node=1")
RESTARTS = 100
NCCL_TIMEOUT_SECONDS = 600
"""This is NCCL's default, which is below the 30 minutes of the Trainer and of Gloo."""
TUNED_TIMEOUT_SECONDS = 30
DEFAULT_SAVE_STEPS = 500
"""This is the Trainer's default."""


def build_resource(api_version: str, kind: str, spec: Resource, name: str = NAME, **metadata: Any) -> Resource:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, **metadata}, "spec": spec}


def build_deepseekjob(settings: Settings, namespace: str, **fields: Any) -> list[Resource]:
    """Return a job with the two labels, and the class that gives it a bucket. It saves to its container's disk."""
    arguments = build_arguments(output_dir="/output", **settings)
    template = build_pod_template(["torchrun", *arguments])
    (container,) = template["spec"]["containers"]
    spec = {
        "nodes": 2,
        "accelerator": "cpu",
        "image": container.pop("image"),
        "command": container.pop("command"),
        "podTemplate": template,
        **fields,
    }
    labels = {"ciuic.io/watchdog": "true", "ciuic.io/checkpoint-path": f"{jobs.STORE['path']}/{namespace}"}
    job_class = {"defaultFor": [namespace], "checkpoint": jobs.STORE}
    return [
        jobs.SECRET,
        build_resource("ciuic.io/v1alpha1", "DeepSeekJobClass", job_class, namespace),
        build_resource("ciuic.io/v1alpha1", "DeepSeekJob", spec, labels=labels),
    ]


def build_tuned_deepseekjob(settings: Settings, namespace: str) -> list[Resource]:
    watchdog = {"timeouts": {"stepSeconds": TUNED_TIMEOUT_SECONDS}}
    return build_deepseekjob(settings, namespace, watchdog=watchdog, hook={"prefork": "Enabled"})


def build_job_set(template: Resource, **job_fields: Any) -> list[Resource]:
    template["spec"]["restartPolicy"] = "Never"
    job = {"spec": {"completions": 2, "parallelism": 2, "template": template, **job_fields}}
    spec = {"failurePolicy": {"maxRestarts": RESTARTS}, "replicatedJobs": [{"name": "node", "template": job}]}
    return [build_resource("jobset.x-k8s.io/v1alpha2", "JobSet", spec)]


def build_torchrun(settings: Settings, namespace: str) -> list[Resource]:
    """Return a JobSet that recreates both pods as soon as one fails."""
    rendezvous = (f"--master-addr={FIRST_POD}", "--node-rank=$(JOB_COMPLETION_INDEX)")
    arguments = build_arguments(output_dir=SHARED_OUTPUT, ddp_timeout=NCCL_TIMEOUT_SECONDS, **settings)
    return build_job_set(build_pod_template([*TORCHRUN, *rendezvous, *arguments]), backoffLimit=0)


def build_tuned_torchrun(settings: Settings, namespace: str) -> list[Resource]:
    """Return a JobSet in which torchrun restarts the ranks in place, and the Job replaces only a pod that is gone.

    Recreating both pods would wait until the lost node's pod has been removed.
    """
    elastic = (f"--max-restarts={RESTARTS}", "--local-addr=$(POD_IP)")
    rendezvous = (f"--rdzv-id={NAME}", "--rdzv-backend=c10d", f"--rdzv-endpoint={FIRST_POD}:29400")
    arguments = build_arguments(output_dir=SHARED_OUTPUT, ddp_timeout=TUNED_TIMEOUT_SECONDS, **settings)
    # With a shared store, restarted workers can read the addresses of their predecessors, and the restart fails.
    template = build_pod_template(
        [*TORCHRUN, *elastic, *rendezvous, *arguments], TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1"
    )
    unreachable = {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute", "operator": "Exists"}
    template["spec"]["tolerations"] = [unreachable | {"tolerationSeconds": 0}]
    return build_job_set(template, backoffLimit=RESTARTS)


class Row(NamedTuple):
    name: str
    title: str
    build: Callable[[Settings, str], list[Resource]]
    """Receives the script's settings and the namespace."""
    is_bare: bool
    tunes_its_interval: bool = False
    """Whether a long run would choose `save_steps` for its rate of faults, instead of keeping the default."""


class Pair(NamedTuple):
    name: str
    ours: Row
    peer: Row


DEFAULT = Pair(
    "Default settings",
    Row("deepseekjob", "DeepSeekJob, two labels", build_deepseekjob, is_bare=False),
    Row("torchrun", "torchrun in a JobSet", build_torchrun, is_bare=True),
)
TUNED = Pair(
    "Tuned",
    Row("deepseekjob-tuned", "DeepSeekJob, tuned", build_tuned_deepseekjob, is_bare=False, tunes_its_interval=True),
    Row("torchrun-tuned", "torchrun in a JobSet, tuned", build_tuned_torchrun, is_bare=True, tunes_its_interval=True),
)
PAIRS = (DEFAULT, TUNED)
PAIRED = DEFAULT
"""The paired run serves both pairs. Tuning changes only timeouts and restarts, and its timeout is shorter than the wait
for a turn."""
