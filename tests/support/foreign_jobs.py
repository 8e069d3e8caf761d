"""Builds the jobs of other controllers that `convert` reads. Each has two pods with the given container."""


def train_job(container, **spec):
    """Return a TrainJob that takes its command from itself and the rest from its runtime, and that runtime."""
    node = {key: value for key, value in container.items() if key != "command"} | {"name": "node"}
    step = {"labels": {"trainer.kubeflow.org/trainjob-ancestor-step": "trainer"}}
    job = {"name": "node", "template": {"metadata": step, "spec": {"template": {"spec": {"containers": [node]}}}}}
    version = {"apiVersion": "trainer.kubeflow.org/v1alpha1"}
    runtime = {"mlPolicy": {"numNodes": 1, "torch": {}}, "template": {"spec": {"replicatedJobs": [job]}}}
    trainer = {"numNodes": 2, "command": container["command"]} | spec.pop("trainer", {})
    spec = {"runtimeRef": {"name": "torch"}, "trainer": trainer, **spec}
    return [
        version | {"kind": "TrainJob", "metadata": {"name": "sft"}, "spec": spec},
        version | {"kind": "ClusterTrainingRuntime", "metadata": {"name": "torch"}, "spec": runtime},
    ]


def replicated_job(container, name="workers", pod=None, **fields):
    template = {"spec": {"containers": [{"name": "main", **container}], **(pod or {})}}
    return {"name": name, "template": {"spec": {"parallelism": 2, "completions": 2, "template": template, **fields}}}


def job_set(*jobs, **spec):
    spec = {"replicatedJobs": list(jobs), **spec}
    return [{"apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet", "metadata": {"name": "sft"}, "spec": spec}]


def volcano_job(container, worker=None, **spec):
    tasks = [
        {"name": name, "replicas": 1, "template": {"spec": {"containers": [{"name": name, **container, **changes}]}}}
        for name, changes in (("worker", worker or {}), ("master", {}))
    ]
    spec = {"plugins": {"pytorch": ["--master=master", "--worker=worker"]}, "tasks": tasks, **spec}
    return [{"apiVersion": "batch.volcano.sh/v1alpha1", "kind": "Job", "metadata": {"name": "sft"}, "spec": spec}]
