"""The Python client for DeepSeekJobs. The commands of `kubectl deepseek` call it. See docs/guides/python.md.

    from deepseekjob import Client, Task

    job = Client().run(Task(command=["torchrun", "train.py"], nodes=2, gpus=8))
    job.wait()
    job.download("results")

Only the names below are public. All methods block. Hints and warnings go to the logger `deepseekjob`.
"""

import importlib
from typing import TYPE_CHECKING

from deepseekjob.errors import ApiRejectedError, ApiUnreachableError, ClientError, NotFoundError, WaitTimeoutError

if TYPE_CHECKING:
    from ciuic_api.pod_log import LogLine
    from ciuic_api.records import Sample
    from ciuic_api.status.job import State
    from deepseekjob.client import Client
    from deepseekjob.cluster.job_summary import JobSummary
    from deepseekjob.cluster.results import Download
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
_MODULES = {
    "Client": "deepseekjob.client",
    "Download": "deepseekjob.cluster.results",
    "Job": "deepseekjob.job",
    "JobFailedError": "deepseekjob.job",
    "JobSummary": "deepseekjob.cluster.job_summary",
    "LogLine": "ciuic_api.pod_log",
    "Sample": "ciuic_api.records",
    "State": "ciuic_api.status.job",
    "Task": "deepseekjob.project.task",
}
"""These names are imported on their first use. Otherwise every module of this package would import all others."""


def __dir__() -> list[str]:
    return __all__


if not TYPE_CHECKING:  # A type checker would accept every misspelled name.

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(_MODULES[name]), name)
