"""Opens a local run: takes its lock, decides whether it begins or continues, and parses its job once."""

import importlib.util
import json
import shutil
import sys
import time
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime

from ciuic_agent.guest import remove_leftovers
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.status.job import JobStatus
from ciuic_operator.controller.parse_job import parse
from ciuic_operator.model.world import Job
from ciuic_operator.planner.lifecycle.validation import find_spec_problem
from deepseekjob.cluster.job_summary import JobSummary, summarize_job
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.machine import POLL_SECONDS, Machine, RunDirectory
from deepseekjob.errors import ClientError

from .continuation import continue_or_begin, describe_inputs
from .manifest import LocalJob

LOCK_SECONDS = 3.0
"""Views take the lock for a moment, and the agent of a killed runner keeps it until the ranks are gone."""


@dataclass(frozen=True)
class Run:
    """A run whose lock this process holds as `lock_fd`."""

    machine: Machine
    directory: RunDirectory
    job: Job
    """The job, with the status that it had when the run was opened."""
    environ: Mapping[str, str] = field(repr=False)
    lock_fd: int
    is_continued: bool
    is_named: bool
    """Whether the same command line continues the run. Otherwise that takes --name."""
    path_secret: bytes = field(repr=False)
    program_checksum: int
    """The hook takes other settings for another stage of the script, unless this says that the user has edited them."""
    body: Json = field(repr=False)
    """The stored form of `job`, which the views read."""

    @property
    def name(self) -> str:
        return self.job.name

    @property
    def location(self) -> RunLocation | None:
        """Return where the run is in its store, if it has one."""
        return RunLocation.from_job(self.body)

    def summarize(self, status: JobStatus) -> JobSummary:
        return summarize_job(self.body | {"status": status.to_json()})

    def apply_requests(self, requests: Json) -> Job:
        """Return the job with a patch, such as that of `stop`."""
        return _parse_job(merge_template(self.body, requests))

    def write_status(self, status: JobStatus) -> None:
        """Store the job with this status. Raises OSError."""
        self.directory.write("job", self.body | {"status": status.to_json()})


def open_run(machine: Machine, local_job: LocalJob) -> Run:
    """Lock the run of a job, and begin or continue it. The caller closes `lock_fd`. Raises ClientError."""
    spec = local_job.body["spec"]
    if "training" in spec and importlib.util.find_spec("deepspeed") is None:
        raise ClientError(
            f"the built-in trainer is not installed in {sys.prefix}; run `pip install '.[trainer]'` in the repository"
        )
    directory = machine.create_run(local_job.body["metadata"]["name"])
    lock_fd = _lock_run(directory)
    body = local_job.body | {"inputs": describe_inputs(spec)}
    body = continue_or_begin(body, directory.read("job"), datetime.now(UTC), is_forced=local_job.is_resume_forced)
    job = _parse_job(body)
    if problem := find_spec_problem(job):
        raise ClientError(problem[1])
    if "status" not in body:
        remove_hidden_files(directory)
        for path in (*directory.path.glob("*.json"), directory.log, directory.rotated_log):
            path.unlink(missing_ok=True)
    return Run(
        machine=machine,
        directory=directory,
        job=job,
        environ=local_job.environ,
        lock_fd=lock_fd,
        is_continued="status" in body,
        is_named=local_job.is_named,
        path_secret=job.uid.encode(),
        program_checksum=zlib.crc32(json.dumps(body["inputs"], sort_keys=True).encode()),
        body=body,
    )


def _parse_job(body: Json) -> Job:
    return parse(body, default_image="none").job


def _lock_run(directory: RunDirectory) -> int:
    deadline = time.monotonic() + LOCK_SECONDS
    while (descriptor := directory.try_lock()) is None:
        if time.monotonic() > deadline:
            name = directory.path.name
            raise ClientError(
                f"run {name} is already running; follow it with `deepseekjob logs --local {name} --follow`, or add"
                " --name NEW_NAME to start another one"
            )
        time.sleep(POLL_SECONDS)
    return descriptor


def remove_hidden_files(directory: RunDirectory) -> None:
    """Delete what the agents of a run that will not continue have left outside its directory."""
    remove_leftovers(directory.path)
    if job := directory.read("job"):
        saves = job["spec"]["checkpoint"].get("directory") or summarize_job(job).discovered_directory
        if saves:
            from ciuic_agent.saves.disk import find_state_dir  # Most starts do not need this slow import.

            shutil.rmtree(find_state_dir(saves, job["metadata"]["uid"]) / "0", ignore_errors=True)
