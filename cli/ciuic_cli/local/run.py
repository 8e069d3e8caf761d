"""Opens a local run: takes its lock, lets `continuation.py` decide how it starts, and prepares its directory.

Besides the usual fields, the stored job has its `inputs`, its `place` and its `recordVersion` (see
`recorded_job.py`), and `isNamed`. Each start of a command without a name is a new run, so such a start
also deletes old ones that have nothing to continue.
"""

import dataclasses
import os
import secrets
import shutil
import time
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime

from msgspec.structs import replace

from ciuic_agent.guest import remove_leftovers
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_operator.controller.parse_job import parse
from ciuic_operator.model.status import update_status
from ciuic_operator.model.world import Job
from ciuic_operator.planner.lifecycle.validation import find_spec_problem
from deepseekjob.cluster.job_summary import JobSummary, read_status, summarize_job
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.machine import POLL_SECONDS, ROOT_ENV, Machine, RunDirectory, require_trainer
from deepseekjob.cluster.recorded_job import RECORD_VERSION, RecordedJob, describe_place, find_output_directory
from deepseekjob.errors import ClientError
from deepseekjob.notices import report_hint

from . import continuation
from .manifest import LocalJob

LOCK_SECONDS = 3.0
"""Views take the lock for a moment, and the agent of a killed runner keeps it until the ranks are gone."""
KEY_BYTES = 32
KEPT_UNNAMED_RUNS = 20
"""This many unnamed runs keep their logs and curves although they have nothing to continue."""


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

    def add_identity(self, config: AgentConfig) -> AgentConfig:
        """Add what lets a later start recognize the run, also in another directory or on another machine."""
        archived = config.archived_job
        if archived is not None:
            archived = replace(archived, spec=archived.spec | {continuation.CHECKSUM_FIELD: self.program_checksum})
        project = self.body["place"]["project"]
        return replace(config, project=project, program_checksum=self.program_checksum, archived_job=archived)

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
    if "training" in spec:
        require_trainer()
    try:
        directory = machine.create_run(local_job.body["metadata"]["name"])
        machine.read_cluster_uid()  # Another user may own this file.
        lock_fd = _lock_run(directory)
        try:
            return _open_locked(machine, local_job, directory, lock_fd)
        except BaseException:
            os.close(lock_fd)
            raise
    except OSError as error:
        raise ClientError(
            f"{error.strerror}: {error.filename or machine.root}. A local run needs a directory for its state and log;"
            f" choose one that you can write to, as in `export {ROOT_ENV}=~/deepseekjob-runs`"
        ) from error


def predict_start(machine: Machine, local_job: LocalJob) -> str:
    """Say what `open_run` would do, and change nothing. Raises the same ClientError."""
    name = local_job.body["metadata"]["name"]
    previous = machine.get_run(name).read_job()
    body = continuation.name_stored_run(_build_new_job(machine, local_job), previous)
    is_continued = False
    if local_job.is_named:
        body, is_continued = _continue_or_begin(body, previous, is_forced=local_job.is_resume_forced)
    if problem := find_spec_problem(_parse_job(body)):
        raise ClientError(problem[1])
    if read_status(body).state is State.COMPLETE:
        return f"Run {name} is already complete."
    return f"Would {'continue' if is_continued else 'run'} {name} on this machine."


def _open_locked(machine: Machine, local_job: LocalJob, directory: RunDirectory, lock_fd: int) -> Run:
    previous = directory.read_job()
    body = continuation.name_stored_run(_build_new_job(machine, local_job), previous)
    is_continued = False
    if local_job.is_named:
        body, is_continued = _continue_or_begin(body, previous, is_forced=local_job.is_resume_forced)
    else:
        _review_earlier_runs(machine, body)
    job = _parse_job(body)
    if problem := find_spec_problem(job):
        raise ClientError(problem[1])
    job = dataclasses.replace(job, status=update_status(job.status, accepts_changes=local_job.is_resume_forced))
    run = Run(
        machine=machine,
        directory=directory,
        job=job,
        environ=local_job.environ,
        lock_fd=lock_fd,
        is_continued=is_continued,
        is_named=local_job.is_named,
        path_secret=_obtain_key(directory),
        program_checksum=continuation.compute_checksum(body),
        body=body,
    )
    if job.status.state is State.COMPLETE:
        return run
    if run.location is not None and (original := machine.find_original(run.name, run.location)):
        raise ClientError(
            f"this project is a copy, and {run.location.uri} belongs to the original run in {original}; use --name"
            " NEW_NAME or another --store"
        )
    if run.location is not None and run.location.config.directory is not None:
        from .stored_run import create_private_run  # Most starts do not need this slow import.

        create_private_run(run.location)
    if previous is not None and "status" in body:
        _report_kept_options(local_job.body, body)
        _follow_move(run, previous)
    else:
        remove_hidden_files(directory)
        for path in (*directory.path.glob("*.json"), directory.log, directory.rotated_log):
            path.unlink(missing_ok=True)
    run.write_status(job.status)
    return run


def _build_new_job(machine: Machine, local_job: LocalJob) -> Json:
    body = local_job.body
    place = describe_place(machine.root)
    created = datetime.now(UTC).isoformat(timespec="seconds")
    identity = {"uid": str(uuid.uuid4()), "creationTimestamp": created, "generation": 1, "resourceVersion": "1"}
    return body | {
        "metadata": body["metadata"] | identity,
        "recordVersion": RECORD_VERSION,
        "inputs": continuation.describe_inputs(body["spec"], place["project"]),
        "place": place,
        "isNamed": local_job.is_named,
        "arguments": list(local_job.arguments),
    }


def _continue_or_begin(job: Json, previous: RecordedJob | None, *, is_forced: bool) -> tuple[Json, bool]:
    """Return the job to run, and whether it continues earlier progress. Raises ClientError."""
    stored = None
    if previous is not None and continuation.has_progress(previous.written):
        with suppress(ClientError):  # The planner decides whether the saves on this machine are enough.
            stored = _read_store(job)
        continued = continuation.continue_recorded(job, previous, stored, is_forced=is_forced)
        is_complete = read_status(continued).state is State.COMPLETE
        if is_complete or stored is None or stored.owner.uid == continued["metadata"]["uid"]:
            return continued, True
        job = job | {"spec": continued["spec"]}
    else:
        stored = _read_store(job)
    if stored is not None:
        return continuation.continue_stored(job, stored, previous, is_forced=is_forced), stored.has_checkpoints
    if is_forced and previous is None:
        name = job["metadata"]["name"]
        raise ClientError(
            f"there is no run {name} to resume in {job['spec']['checkpoint'].get('path', job['place']['root'])}; name"
            f" its store with --store, or begin it with --name {name} instead of --resume"
        )
    return job, False


def _read_store(job: Json) -> continuation.StoredRun | None:
    location = RunLocation.from_job(job)
    if location is None:
        return None
    from .stored_run import read_stored_run  # Most starts do not need this slow import.

    return read_stored_run(location)


def _obtain_key(directory: RunDirectory) -> bytes:
    """Return the key that signs restore paths. It is not in the job, which views and diagnostics show."""
    path = directory.path / "path-key"
    path.touch(0o600)
    if path.stat().st_size != KEY_BYTES:
        path.write_bytes(secrets.token_bytes(KEY_BYTES))
    return path.read_bytes()


def _report_kept_options(given: Json, job: Json) -> None:
    kept = job["spec"]["checkpoint"].keys() - given["spec"]["checkpoint"].keys()
    if options := [option for name, option in continuation.PROTECTION_OPTIONS.items() if name in kept]:
        report_hint(f"Kept from the run's last start: {', '.join(options)}.")


def _follow_move(run: Run, previous: RecordedJob) -> None:
    """Let the agent find a command's saves after a change of the project directory or of --checkpoint-directory."""
    has_new_store = previous.is_copy and previous.has_left_store_behind
    if has_new_store and run.location is not None:
        report_hint(f"This project is a copy, so its new checkpoints are stored in {run.location.uri}.")
    old_home = find_output_directory(previous.written)
    home = find_output_directory(run.body)
    if run.job.spec.command and old_home and home and (previous.has_moved or home != old_home):
        from ciuic_agent.saves.restore.relocation import relocate_records  # Most starts do not need this slow import.

        old_project = previous.written["place"]["project"]
        project = run.body["place"]["project"]
        relocate_records(run.job.uid, old_home, home, old_project, project, keeps_store=not has_new_store)


def _review_earlier_runs(machine: Machine, job: Json) -> None:
    """Mention the newest unfinished run of the same command, and delete the oldest runs that nobody can need."""
    unfinished = []
    disposable = []
    for path in machine.root.glob("state/*/job.json"):
        directory = RunDirectory(path.parent)
        with suppress(OSError, ClientError):  # Another user's or a damaged run must not prevent this one.
            earlier = directory.read_job()
            if earlier is None or directory.is_running():
                continue
            entry = (path.stat().st_mtime_ns, path.parent.name)
            is_same_command = all(earlier.body.get(key) == job[key] for key in ("inputs", "place"))
            if is_same_command and continuation.is_unfinished(earlier.body):
                unfinished.append(entry)
            if continuation.is_disposable(earlier.body):
                disposable.append(entry)
    name = max(unfinished)[1] if unfinished else None
    if name is not None:
        report_hint(
            f"This is a new run, although run {name} of the same command is unfinished. To continue that one instead,"
            f" stop this one and add --name {name}."
        )
    for _, old_name in sorted(disposable)[:-KEPT_UNNAMED_RUNS]:
        if old_name != name:
            with suppress(OSError, ClientError):
                _delete_unless_running(machine.get_run(old_name))


def _delete_unless_running(directory: RunDirectory) -> None:
    descriptor = directory.try_lock()
    if descriptor is None:
        return
    try:
        remove_hidden_files(directory)
        shutil.rmtree(directory.path)
    finally:
        os.close(descriptor)


def _parse_job(body: Json) -> Job:
    return parse(body, default_image="none").job


def _lock_run(directory: RunDirectory) -> int:
    deadline = time.monotonic() + LOCK_SECONDS
    while (descriptor := directory.try_lock()) is None:
        if time.monotonic() > deadline:
            name = directory.path.name
            raise ClientError(
                f"run {name} is already running; follow it with `deepseekjob logs {name} --follow`, or add"
                " --name NEW_NAME to start another one"
            )
        time.sleep(POLL_SECONDS)
    return descriptor


def remove_hidden_files(directory: RunDirectory) -> None:
    """Delete what the agents of a run that will not continue have left outside its directory."""
    remove_leftovers(directory.path)
    job = directory.read_job()
    if job is None or "command" not in job.body["spec"] or job.shared_directory:
        return
    if saves := find_output_directory(job.body):
        from ciuic_agent.saves import disk  # Most starts do not need this slow import.

        state = disk.find_state_dir(saves, job.body["metadata"]["uid"])
        disk.remove_state_dir(state, "0")  # What a restart has moved aside stays.
