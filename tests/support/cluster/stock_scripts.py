"""Runs a script from the ConfigMap `train` in an image without our packages, and follows what it prints."""

import re

from tests.support.cluster.jobs import TrainingJob, wait_until
from tools.localcluster.builds import IMAGES

IMAGE = IMAGES["stock"].name
SCRIPT = "/scripts/train.py"
VOLUME = {"name": "scripts", "configMap": {"name": "train"}}
CONTAINER = {
    "name": "trainer",
    "env": [{"name": "OMP_NUM_THREADS", "value": "1"}],
    "volumeMounts": [{"name": "scripts", "mountPath": "/scripts"}],
}


def wait_for_line(job: TrainingJob, slot: int, pattern: str) -> str:
    """Wait until a pod's log matches a pattern and return the pattern's group."""
    pod = job.pod_name(slot)

    def search() -> re.Match[str] | None:
        job.save_logs(pod)
        return re.search(pattern, job.saved_logs[pod])

    return wait_until(f"{pod} logs {pattern}", search, job.describe)[1]


def wait_until_blocked(job: TrainingJob, point: str, committed_step: int) -> str:
    """Wait until a checkpoint is committed and rank 1 blocks after it. Return the rank's PID in its container."""
    job.wait_committed(committed_step)
    return wait_for_line(job, 1, rf"blocked at {point} with pid (\d+)")
