"""The handle of one job in the Python client. It keeps no state of the job, so each call shows the present."""

import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from ciuic_api.pod_log import LogLine
from ciuic_api.records import History, Sample
from ciuic_api.status.job import State
from ciuic_store.run_archive import RunArchive
from deepseekjob.cluster import records, results
from deepseekjob.cluster.checkpoints import open_repository, parse_checkpoint
from deepseekjob.cluster.job_summary import JobSummary, has_ended, is_suspended, read_status, summarize_job
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.liveness import OperatorMonitor
from deepseekjob.cluster.log_requests import LogRequest, read_log
from deepseekjob.cluster.store import locate_run, open_run_store
from deepseekjob.errors import (
    ApiRejectedError,
    ApiUnreachableError,
    ClientError,
    NotFoundError,
    WaitTimeoutError,
)
from deepseekjob.manifests.rejections import explain_rejection

POLL_SECONDS = 1.0
OUTAGE_SECONDS = 600.0
"""A wait continues for this long while the API server is unreachable."""


class JobFailedError(ClientError):
    """`Job.wait` has found that the job has failed or was stopped."""

    def __init__(self, message: str, status: JobSummary) -> None:
        super().__init__(message)
        self.status = status
        """The job's final status. `status.problem` has the cause of a failure and its remedy."""


class Job:
    """A handle to one DeepSeekJob. Get it from `Client.run`, `Client.get_job` or `Client.list_jobs`.

    The handle caches nothing, so each call shows the current state. Every method raises `ClientError` if a request
    fails. After the job's deletion, `logs`, `metrics` and `download` read the store, and other requests raise
    `NotFoundError`.

    Example:
        ```python
        job = Client().get_job("my-job")
        for line in job.logs(follow=True):
            print(line.text)
        print(job.wait().step)
        ```
    """

    def __init__(self, cluster: Cluster, name: str, store: Json | None = None) -> None:
        self.cluster = cluster
        self.name = name
        """The name of the DeepSeekJob."""
        self._store = store or {}
        """The `checkpoint` settings that the user has given, which replace the job's."""

    def __repr__(self) -> str:
        return f"Job({self.cluster.namespace}/{self.name})"

    def status(self) -> JobSummary:
        """Read the current status of the job and its pods.

        Returns:
            The job's state, progress, checkpoints, failures and pods. The result does not change; call again for a
            newer one.

        Raises:
            NotFoundError: The job does not exist.
        """
        body = self.cluster.get_job(self.name)
        return summarize_job(body, self.cluster.list_pods(body))

    def wait(self, timeout_seconds: float | None = None, *, check: bool = True) -> JobSummary:
        """Wait until the job has completed, has failed or was stopped.

        The wait continues while the job restarts, and for up to 10 minutes while the API server is unreachable.

        Args:
            timeout_seconds: The longest time to wait. The default is no limit. The job continues after a timeout.
            check: If true, raise an error unless the job has completed. If false, return the status in every case.

        Returns:
            The final status. Its `pods` are empty; `status` lists them.

        Raises:
            JobFailedError: `check` is true, and the job has failed or was stopped. The error has the `status`.
            WaitTimeoutError: `timeout_seconds` have passed.
            NotFoundError: The job does not exist, or was deleted during the wait.
            ApiUnreachableError: The API server has not answered for 10 minutes.

        Example:
            ```python
            try:
                job.wait(timeout_seconds=3600)
            except JobFailedError as error:
                print(error.status.reason, error.status.message)
            ```
        """
        for body in self.poll(timeout_seconds, "finished"):
            status = summarize_job(body)
            if has_ended(body, status):
                break
        if check and status.state != State.COMPLETE:
            raise JobFailedError(f"job {self.name} is {status.state} ({status.reason}): {status.message}", status)
        return status

    def poll(self, timeout_seconds: float | None, goal: str) -> Iterator[Json]:
        """Read the job about once a second.

        Use this to wait for a condition of your own, and leave the loop when it holds.

        Args:
            timeout_seconds: The longest time to poll, or None for no limit.
            goal: The words that complete "JOB has not ..." in the message of a timeout, such as `started`.

        Yields:
            The DeepSeekJob as a dictionary, with the settings of its class.

        Raises:
            WaitTimeoutError: `timeout_seconds` have passed.
            NotFoundError: The job does not exist, or was deleted during the wait.
            ApiUnreachableError: The API server has not answered for 10 minutes.

        Example:
            ```python
            for body in job.poll(600, "started"):
                if body.get("status", {}).get("state") == State.RUNNING:
                    break
            ```
        """
        operator = OperatorMonitor(self.cluster)
        started_at = time.monotonic()
        answered_at = started_at
        while True:
            operator.report_change()
            try:
                body = self.cluster.get_job(self.name)
            except ApiUnreachableError:
                if time.monotonic() - answered_at > OUTAGE_SECONDS:
                    raise
            else:
                answered_at = time.monotonic()
                yield body
            if timeout_seconds is not None and time.monotonic() - started_at >= timeout_seconds:
                raise WaitTimeoutError(
                    f"{self.name} has not {goal} within {timeout_seconds:.0f} s; only the wait has ended, and"
                    f" `{self.format_command('status')}` shows what the job is doing"
                )
            time.sleep(POLL_SECONDS)

    def logs(
        self,
        rank: int | str = 0,
        *,
        follow: bool = False,
        tail: int | None = None,
        attempt: int | None = None,
        records: bool = False,
        on_poll: Callable[[JobSummary], None] = lambda status: None,
    ) -> Iterator[LogLine]:
        """Read the job's log, across restarts and replaced pods.

        The lines come from the pods and from the store, so this also works after the job was deleted. Nothing is read,
        and no error is raised, until you iterate over the result.

        Args:
            rank: The number of a rank, `all` for all ranks and agents, or `failed` for the rank that failed last.
            follow: If true, also yield new lines until the job has finished, or was stopped or deleted.
            tail: The number of recent lines to begin with. The default is all lines.
            attempt: The only attempt to include, counted from 1. The default is all attempts.
            records: If true, yield only the JSON records of the built-in trainer's tracker JsonStdout.
            on_poll: With `follow`, this function receives the job's status every few seconds, between two lines.

        Returns:
            An iterator over the lines, oldest first. Each has a `text`, a `rank`, an `attempt` and a `time`.

        Raises:
            NotFoundError: The job does not exist, and the store has no log of it.
            ClientError: The job has no such rank or attempt. Without `follow`, also if it has no log yet.

        Example:
            ```python
            for line in job.logs("all", tail=20):
                print(line.rank, line.text)
            ```
        """
        request = LogRequest(rank=str(rank), follow=follow, tail=tail, attempt=attempt, records=records)
        return read_log(self.cluster, self.name, self._store, request, on_poll)

    def metrics(self) -> list[Sample]:
        """Read the job's training curves, which the dashboard also shows. This also works after the job was deleted.

        The samples may skip steps. A job keeps 1,200 of them; beyond that, older ones are merged into their means.

        Returns:
            The samples, oldest first. Each has a `step`, a `loss` if one was reported, and the script's own metrics in
            `values`. The list is empty if the job has not reported a step yet.

        Raises:
            NotFoundError: The job does not exist, and the store has no run of it.

        Example:
            ```python
            losses = [sample.loss for sample in job.metrics() if sample.loss is not None]
            ```
        """
        if not self._store and (body := self.cluster.find_job(self.name)):
            history = records.read_history(self.cluster, body) or History()
            return list(history.samples)
        location = locate_run(self.cluster, self.name, self._store)
        with open_run_store(self.cluster, location) as store:
            archive = RunArchive(store, location.prefix)
            if archive.read_summary() is None:
                raise NotFoundError(f"there is no job {self.name}, and no run in {location.uri}; check the name")
            return list(archive.read_history().samples)

    def download(
        self,
        destination: str | Path | None = None,
        *,
        checkpoint: int | str | None = None,
        attempt: int | None = None,
        include: Sequence[str] = (),
        force: bool = False,
        on_progress: results.ProgressCallback = lambda done_bytes, total_bytes: None,
    ) -> results.Download:
        """Copy the job's files, or one of its checkpoints, to this machine.

        You get the working directory and the checkpoint directory as the command has left them, without unchanged
        inputs. This also works after a failure or a stop, and after the job was deleted. A running job gives the files
        that it has written so far, and the built-in trainer its exported model. Nothing is written outside the
        destination.

        Args:
            destination: The directory to write to. The default is the job's name in the current directory.
            checkpoint: A checkpoint to download instead of the files: `latest`, `best`, a step, or a name such as
                `1000.a2`.
            attempt: Selects an earlier run with the same name by one of its attempts. The default is the current run.
            include: Paths or patterns that select files, such as `metrics.csv`, `plots` or `*.json`. The default is all
                files, except those of a running job that are larger than 64 MiB.
            force: If true, replace files that already exist.
            on_progress: This function receives the number of bytes that were written so far, and their total.

        Returns:
            The paths and the total size of the files that were written.

        Raises:
            ClientError: There are no such files or no such checkpoint, `include` matches nothing, a file exists and
                `force` is false, or both `checkpoint` and `attempt` are given.
            OSError: A file cannot be written.

        Example:
            ```python
            job.download("results", include=["*.csv"])
            job.download("newest", checkpoint="latest")
            ```
        """
        if checkpoint is not None and attempt is not None:
            raise ClientError(
                "--attempt selects an earlier run, so it cannot be combined with --checkpoint; remove one of them"
            )
        if isinstance(include, str):
            include = [include]
        target = results.Target(Path(destination or self.name), force, on_progress, include)
        requested = None if checkpoint is None else parse_checkpoint(str(checkpoint))
        location = locate_run(self.cluster, self.name, self._store)
        if requested is None:
            return results.download_results(self.cluster, location, attempt, target)
        with open_repository(self.cluster, location) as repository:
            return results.download_checkpoint(repository, location, requested, target)

    def stop(self) -> None:
        """Ask the job to save a final checkpoint and release its nodes. `resume` continues it later.

        This returns at once. `wait(check=False)` returns when the job has stopped. Stopping a stopped job has no
        effect.

        Raises:
            ClientError: The job has already completed or failed.
        """
        self._set_suspended(True)

    def resume(self) -> bool:
        """Continue a stopped job from its newest checkpoint. This returns at once, before the new pods run.

        Returns:
            True if the job was stopped. False if it was not, in which case nothing has changed.

        Raises:
            ClientError: The job has already completed or failed.
        """
        return self._set_suspended(False)

    def delete(self) -> None:
        """Delete the job and its pods, without a final checkpoint.

        To save one, first call `stop` and `wait(check=False)`. This returns at once. The job's checkpoints, results and
        log stay in the store.

        Raises:
            NotFoundError: The job does not exist.
        """
        body = self.cluster.get_job(self.name)
        self.cluster.delete_job(self.name, body["metadata"]["uid"])

    def format_command(self, subcommand: str) -> str:
        """Format the command line that applies a subcommand of the plugin to this job, for use in a message.

        Args:
            subcommand: The name of the subcommand, such as `status`.

        Returns:
            A command such as `kubectl deepseek status my-job -n team-a`, with the client's context and kubeconfig.
        """
        return f"kubectl deepseek {subcommand} {self.name} -n {self.cluster.namespace}{self.cluster.options}"

    def _set_suspended(self, suspended: bool) -> bool:
        """Set `runPolicy.suspend`, and return whether that has changed it."""
        body = self.cluster.get_job(self.name)
        state = read_status(body).state
        if state == State.FAILED and not is_suspended(body):
            raise ClientError(f"{self.name} has failed; `{self.format_command('restart')}` retries it")
        if state == State.COMPLETE:
            action = "stop" if suspended else "resume"
            raise ClientError(f"{self.name} has finished ({state}); there is nothing to {action}")
        if is_suspended(body) is suspended:
            return False
        try:
            self.cluster.suspend(body, suspended)
        except ApiRejectedError as error:
            raise ClientError(explain_rejection(error, body)) from error
        return True
