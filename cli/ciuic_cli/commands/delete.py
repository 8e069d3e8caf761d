"""The `delete` subcommand, which removes a job and, with --purge, its run."""

import shlex
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Annotated

import typer
from rich.progress import Progress

from ciuic.protocol.units import format_bytes
from ciuic_api import names
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, State
from ciuic_cli.common.console import err, out, print_hint, print_result, print_warning
from ciuic_cli.views.tables import render_section
from ciuic_store.backends.base import ObjectInfo, Store, StoreError, call_with_retries
from deepseekjob import Job
from deepseekjob.cluster.job_summary import may_have_outputs, summarize_job
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.machine import Machine
from deepseekjob.cluster.ownership import ObjectKind
from deepseekjob.cluster.purge import PurgePlan, PurgeRefusedError, list_owned_runs, plan_purge, purge_run
from deepseekjob.cluster.store import locate_deleted_run, locate_run, open_links, open_run_store
from deepseekjob.cluster.store_pod import read_published
from deepseekjob.errors import ClientError
from deepseekjob.project.durations import parse_duration

from .lifecycle import describe_saved
from .options import ClusterOptions, JobNames, RunOptions, Selector, apply_to_jobs, format_options, select_jobs

POLL_SECONDS = 0.5
EXIT_TIMEOUT_SECONDS = 1800
MAX_AGE = timedelta(days=99_999)
"""The limit keeps the date that lies this far back within the range of `datetime`."""


def delete_jobs(
    job_names: JobNames = None,
    selector: Selector = "",
    purge: Annotated[bool, typer.Option("--purge", help="Also delete what the jobs have stored.")] = False,
    older_than: Annotated[
        str | None,
        typer.Option(help="Instead of a name: purge the runs of deleted jobs that have not changed for 30d, 12h, etc."),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Purge without asking for confirmation.")] = False,
    *,
    run_options: RunOptions,
    cluster_options: ClusterOptions,
) -> None:
    settings = run_options.build_settings()
    if not purge and (settings or older_than is not None):
        raise ClientError("--older-than, --run and --store select what to purge; add --purge, or remove them")
    if bool(job_names or selector) == (older_than is not None):
        raise ClientError("pass either the names of jobs, --selector LABEL=VALUE, or --purge --older-than AGE")
    if older_than is not None and run_options.run is not None:
        raise ClientError("--older-than and --run cannot be combined; remove one of them")
    if older_than is not None:
        age = _parse_age(older_than)
        _purge_old_runs(cluster_options.connect(), settings, age, is_confirmed=yes)
        return
    jobs = select_jobs(cluster_options.create_client(), job_names, selector)
    if run_options.run is not None and len(jobs) > 1:
        raise ClientError("--run names the run of one job; pass one name")

    def delete(job: Job) -> None:
        if purge:
            _purge_job(job.cluster, job.name, settings, is_confirmed=yes)
        else:
            _delete_job(job.cluster, job.cluster.get_job(job.name))

    raise typer.Exit(int(apply_to_jobs(jobs, delete) != jobs))


def _parse_age(text: str) -> timedelta:
    age = parse_duration(text)
    if age is None or age > MAX_AGE:
        raise ClientError(
            f"--older-than is {text!r}; write a duration of up to {MAX_AGE.days} days with its unit, such as 12h or 30d"
        )
    return age


def _remove_hidden_files(cluster: Cluster, name: str) -> None:
    if isinstance(cluster, Machine) and not cluster.get_run(name).is_running():
        from ciuic_cli.local.run import remove_hidden_files  # Only Linux can import the agent.

        remove_hidden_files(cluster.get_run(name))


def _require_own_run(cluster: Cluster, name: str, location: RunLocation) -> None:
    """The store cannot tell a copied project from its original, because both have the same ID."""
    if isinstance(cluster, Machine) and (original := cluster.find_original(name, location)):
        raise PurgeRefusedError(
            f"this project is a copy, and {location.uri} belongs to the original run in {original}; purge it there"
        )


def _delete_job(cluster: Cluster, body: Json) -> None:
    name = body["metadata"]["name"]
    job = summarize_job(body)
    location = RunLocation.from_job(body)
    _remove_hidden_files(cluster, name)
    Job(cluster, name).delete()
    out.print(f"Deleted job {name}.")
    if location is None and cluster.is_local:
        out.print("Its log is deleted too. The files that its command has written are kept.")
        return
    if location is None:
        out.print("It had no store, so its log and the files in its pods are deleted too.")
        return
    if job.ranks_started and job.state not in (*TERMINAL, State.SUSPENDED):
        print_warning("the job was still running, so its steps since the newest checkpoint may be lost")
    print_result(f"The log, metrics, code, results and checkpoints that it has stored stay in {location.uri}")
    if job.last_committed is not None:  # Otherwise the run may still have checkpoints that this job has never seen.
        out.print(describe_saved(job))
    options = _format_run_options(cluster, name, location)
    print_hint(f"To read the log:     kubectl deepseek logs {name}{options}")
    if may_have_outputs(job):
        print_hint(f"To get the results:  kubectl deepseek download {name}{options}")
    print_hint(f"To list checkpoints: kubectl deepseek checkpoints list {name}{options}")
    # A run with a chosen name may be another job's, unless this job has trained in it.
    has_trained = job.step > 0 or job.last_committed is not None or job.state == State.COMPLETE
    if job.reason != Reason.RUN_OWNED and (has_trained or location.run == names.default_run(location.namespace, name)):
        print_hint(f"To free the space:   kubectl deepseek delete {name} --purge{options}")


def _format_run_options(cluster: Cluster, name: str, location: RunLocation, *, names_run: bool = False) -> str:
    """Return the options that other commands need to find a run after its job has been deleted."""
    options: dict[str, str | None] = {}
    if names_run or location.run != names.default_run(location.namespace, name):
        options["run"] = location.run
    default_path = ""
    with suppress(ClientError):
        default_path = cluster.find_class().store.get("path", "")
    if location.path != default_path.rstrip("/"):
        endpoint = location.s3.get("endpoint")
        options |= {"store": location.path, "store-secret": location.secret_name, "store-endpoint": endpoint}
    words = (f" --{option} {shlex.quote(value)}" for option, value in options.items() if value)
    return format_options(cluster) + "".join(words)


def _purge_job(cluster: Cluster, name: str, settings: Json, *, is_confirmed: bool) -> None:
    """Delete a run after a confirmation, together with the job `name` if that exists and uses the run."""
    job = cluster.find_job(name)
    own = RunLocation.from_job(job) if job else None
    if job is not None and own is None and not settings:
        _delete_job(cluster, job)
        return
    location = locate_run(cluster, name, settings)
    if own is not None and own.uri == location.uri:
        location = own
    elif job is not None:
        print_hint(f"Job {name} has another run, and is not deleted.")
        job = None
    _require_own_run(cluster, name, location)
    uid = job["metadata"]["uid"] if job else None
    cluster_uid = read_published(cluster, names.ANNOTATION_CLUSTER)
    with open_run_store(cluster, location) as store:
        if job is not None and not store.list_directories(f"{location.prefix}/"):
            _remove_hidden_files(cluster, name)
            cluster.delete_job(name, uid)
            print_result(f"Deleted job {name}. It has stored nothing in {location.uri}")
            return
        plan = plan_purge(store, location, name, uid, cluster_uid, cluster.list_jobs())
        _print_plan(plan)
        if job is None:
            _confirm("this run", is_confirmed)
        else:
            _confirm(f"job {name} ({summarize_job(job).state}) and its run", is_confirmed)
            _remove_hidden_files(cluster, name)
            cluster.delete_job(name, uid)
            out.print(f"Deleted job {name}.")
        try:
            _purge(cluster, store, plan)
        except BaseException:
            # Once the job's summary is gone, the name alone would lead to an older job in another path.
            options = _format_run_options(cluster, name, location, names_run=not cluster.is_local)
            print_hint(f"The purge did not finish. To continue:  kubectl deepseek delete {name} --purge{options}")
            raise


def _purge_old_runs(cluster: Cluster, settings: Json, age: timedelta, *, is_confirmed: bool) -> None:
    base = locate_deleted_run(cluster, "", settings | {"run": cluster.namespace})
    if base is None:
        raise ClientError(f"namespace {cluster.namespace} has no default store; name one with --store")
    cluster_uid = read_published(cluster, names.ANNOTATION_CLUSTER)
    jobs = cluster.list_jobs()
    existing = {job["metadata"]["uid"] for job in jobs}
    cutoff = datetime.now(UTC) - age
    with open_run_store(cluster, base) as store:
        plans = []
        for location, owner in list_owned_runs(store, base, cluster_uid):
            if owner.uid in existing:
                continue
            try:
                _require_own_run(cluster, owner.name, location)
                plan = plan_purge(store, location, owner.name, None, cluster_uid, jobs, earlier_jobs=True)
            except PurgeRefusedError as error:
                print_hint(f"Skipped: {error}")
                continue
            if plan.objects and plan.modified < cutoff:
                plans.append(plan)
        if not plans:
            print_result(f"{base.path} has no run of a deleted job that is old enough to be purged.")
            return
        rows = [
            (
                plan.location.run,
                f"{plan.modified:%Y-%m-%d %H:%M}",
                len(plan.ownership.uids),
                len(plan.parts[ObjectKind.MANIFESTS]),
                _format_size(plan.parts[ObjectKind.MODEL] + plan.parts[ObjectKind.RESULTS]),
                _format_size(plan.objects),
            )
            for plan in plans
        ]
        columns = ("RUN", "LAST CHANGE (UTC)", "JOBS", "CHECKPOINTS", "MODELS AND RESULTS", "SIZE")
        out.print(render_section(base.path, columns, rows))
        _confirm(format_count(len(plans), "run"), is_confirmed)
        for plan in plans:
            try:
                _purge(cluster, store, plan)
            except PurgeRefusedError as error:
                print_warning(str(error))


def _format_size(objects: Sequence[ObjectInfo]) -> str:
    return format_bytes(sum(entry.size_bytes for entry in objects))


def _print_plan(plan: PurgePlan) -> None:
    parts = plan.parts
    job = plan.summary
    if job is not None and 0 < job.created <= time.time():  # Tenants can write the summary.
        created = datetime.fromtimestamp(job.created, UTC)
        result = "completed" if job.state == State.COMPLETE else "not completed"
        print_result(f"Job {plan.owner.name} was created on {created:%Y-%m-%d at %H:%M} UTC and has {result}.")
    records = (ObjectKind.MANIFESTS, ObjectKind.RECORDS, ObjectKind.STARTS, ObjectKind.SUMMARIES, ObjectKind.CLAIMS)
    rows = [
        ("the exported model", parts[ObjectKind.MODEL]),
        ("results, including any final model", parts[ObjectKind.RESULTS_LISTING] + parts[ObjectKind.RESULTS]),
        (
            f"{format_count(len(parts[ObjectKind.MANIFESTS]), 'checkpoint')} and saved files",
            parts[ObjectKind.CHECKPOINT_DATA],
        ),
        ("uploaded code", parts[ObjectKind.CODE]),
        ("logs, metrics and records", [entry for part in records for entry in parts[part]]),
    ]
    table = ((content, len(objects), _format_size(objects)) for content, objects in rows if objects)
    out.print(render_section(plan.location.uri, ("TO DELETE", "OBJECTS", "SIZE"), table))
    if others := plan.ownership.other_uids:
        print_result(
            f"The files of {format_count(len(others), 'other job')} in this place are kept."
            " A further purge would delete those of the newest one."
        )


def _confirm(subject: str, is_confirmed: bool) -> None:
    if is_confirmed:
        return
    if not sys.stdin.isatty():
        raise ClientError(f"nothing was deleted, because there is no terminal to ask; add --yes to delete {subject}")
    if not typer.confirm(f"Delete {subject}? This cannot be undone.", err=True):
        raise ClientError("nothing was deleted")


def _purge(cluster: Cluster, store: Store, confirmed: PurgePlan) -> None:
    """Wait until nothing writes to a run, check it again and delete it. Raises ClientError or StoreError."""
    location = confirmed.location
    owner = confirmed.owner
    _wait_for_pods(cluster, owner.uid)
    jobs = cluster.list_jobs()
    # The pods have written their last files, and one of them may have served the store.
    select = partial(plan_purge, earlier_jobs=len(confirmed.ownership.uids) > 1)
    plan = call_with_retries(partial(select, store, location, owner.name, owner.uid, owner.cluster, jobs))
    with Progress(console=err, transient=True, disable=not err.is_terminal) as bar:
        purge_run(store, plan, partial(bar.advance, bar.add_task("Deleting", total=len(plan.objects))))
    _delete_links(cluster, store, plan)
    print_result(f"Purged {location.uri}: {format_count(len(plan.objects), 'object')}, {_format_size(plan.objects)}.")
    if kept := sorted({entry.key.removeprefix(f"{location.prefix}/").partition("/")[0] for entry in plan.kept}):
        print_result(f"Kept {_format_size(plan.kept)} that others may use: {', '.join(kept[:10])}")


def _delete_links(cluster: Cluster, store: Store, plan: PurgePlan) -> None:
    """Delete the links to the purged jobs. One that stays is harmless, because readers check its run."""
    if cluster.is_local:
        return
    with suppress(ClientError, StoreError):
        default = locate_deleted_run(cluster, plan.owner.name, {})
        if default and (default.root_uri, default.address) == (plan.location.root_uri, plan.location.address):
            open_links(store, default).delete(plan.owner.name, plan.ownership.uids)


def _wait_for_pods(cluster: Cluster, job_uid: str) -> None:
    deadline = time.monotonic() + EXIT_TIMEOUT_SECONDS
    is_reported = False
    path = f"/api/v1/namespaces/{cluster.namespace}/pods"
    selector = f"{names.LABEL_JOB_UID}={job_uid}"
    while True:
        pods = [
            pod for pod in cluster.list_objects(path, selector) if pod["status"]["phase"] not in ("Succeeded", "Failed")
        ]
        if not pods:
            return
        name = pods[0]["metadata"]["name"]
        if time.monotonic() > deadline:
            raise ClientError(
                f"pod {name} has not exited within {EXIT_TIMEOUT_SECONDS // 60} minutes and may still write to the run;"
                " if its node is lost, delete the pod with --force"
            )
        if not is_reported:
            print_hint(f"Waiting for {format_count(len(pods), 'pod')} to exit.")
            is_reported = True
        time.sleep(POLL_SECONDS)
