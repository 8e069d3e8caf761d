"""Observes how far a running job has saved."""

from pathlib import Path

from tests.support import WORKLOADS
from tests.support.processes.live_job import LiveJob
from tools.processes.s3_server import S3Server


def get_committed_step(job: LiveJob) -> int:
    return int(job.status().get("checkpoints", {}).get("lastCommitted", {}).get("step", 0))


RANK = WORKLOADS / "poisoned_rank.py"


def newest(s3: S3Server) -> tuple[int, Path]:
    """Return the step and manifest path of the newest checkpoint in S3."""
    return max((int(path.name.partition(".")[0]), path) for path in s3.find_files("manifests/*.json"))
