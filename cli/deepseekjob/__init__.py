"""The Python client for DeepSeekJobs. The commands of `kubectl deepseek` call it. See docs/guides/python.md.

    from deepseekjob import Client, Task

    job = Client().run(Task(command=["torchrun", "train.py"], nodes=2, gpus=8))
    job.wait()
    job.download("results")

Only the names below are public. All methods block. Hints and warnings go to the logger `deepseekjob`.
"""

from ciuic_api.pod_log import LogLine
from ciuic_api.records import Sample
from ciuic_api.status.job import State
from deepseekjob.client import Client
from deepseekjob.cluster.job_summary import JobSummary
from deepseekjob.cluster.results import Download
from deepseekjob.errors import (
    ApiRejectedError,
    ApiUnreachableError,
    ClientError,
    NotFoundError,
    WaitTimeoutError,
)
from deepseekjob.job import Job, JobFailedError
from deepseekjob.project.task import Task

__all__ = [
    "ApiRejectedError",
    "ApiUnreachableError",
    "Client",
    "ClientError",
    "Download",
    "Job",
    "JobFailedError",
    "JobSummary",
    "LogLine",
    "NotFoundError",
    "Sample",
    "State",
    "Task",
    "WaitTimeoutError",
]
