"""The checks of the self-test. Each one acts on the running job and verifies the result in the job's status."""

import enum
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from ciuic_api.names import AGENT_PYTHON
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.spec.job import Accelerator
from ciuic_api.spec.pod.settings import Network
from ciuic_api.status.job import State
from ciuic_api.stored_status import unpack_status
from ciuic_api.wire.agent_config import SCRATCH_PATH
from ciuic_api.wire.preflight import GpuFact
from deepseekjob.cluster.job_summary import JobSummary, PodSummary, read_preflight, summarize_job
from deepseekjob.cluster.kube import EXEC_TIMEOUT_SECONDS, Cluster, Json
from deepseekjob.errors import ApiUnreachableError, ClientError

POLL_SECONDS = 1.0
TRANSPORT_WAIT_SECONDS = 30.0
TRAINING_STEPS = 20
MIN_PORT_FRACTION = 0.5
"""An all-reduce below this share of the port rates gives a warning. It is no failure, because PCIe can be the limit."""
MIN_LOSS_DECREASE = 0.2
SIGNAL_SCRIPT = """
import os, pathlib, signal, sys
from ciuic.ipc.progress import ProgressReader
os.kill(ProgressReader(pathlib.Path(sys.argv[1])).read().pid, signal.Signals[sys.argv[2]])
"""


class CheckResult(enum.StrEnum):
    PASS = "PASS"
    WARN = "WARN"
    FAIL = "FAIL"
    SKIP = "SKIP"


@dataclass(frozen=True)
class Result:
    outcome: CheckResult
    detail: str


class SelfTest:
    """Runs the checks on a job that has been created.

    `on_wait` receives the job's message whenever its reason changes.
    """

    untrained_loss = 6.9
    """Random guesses among the Tiny model's 1,024 tokens have a loss of ln(1024)."""

    def __init__(self, cluster: Cluster, job: Json, timeout_seconds: float, on_wait: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._job = job
        self._timeout_seconds = timeout_seconds
        self._on_wait = on_wait
        self._reason = ""
        self._injected_faults = 0

    def run(self) -> Iterator[tuple[str, Result]]:
        """Yield the name and result of each check.

        After an error that leaves the job unusable, the rest are skipped.
        """
        failed = ""
        for name, check in self._list_checks().items():
            if failed:
                yield name, Result(CheckResult.SKIP, f"The {failed} check failed.")
                continue
            try:
                result = check()
            except ClientError as error:
                failed = name
                result = Result(CheckResult.FAIL, str(error))
            yield name, result

    def _list_checks(self) -> dict[str, Callable[[], Result]]:
        return {
            "preflight": self._check_preflight,
            "bandwidth": self._check_bandwidth,
            "train": self._check_training,
            "transport": self._check_transport,
            "kill": self._check_kill,
            "hang": self._check_hang,
            "resume": self._check_resume,
        }

    def _check_preflight(self) -> Result:
        job = self._wait("the ranks to start", lambda job: job.ranks_started and len(_list_pods(job)) == job.nodes)
        nodes = ", ".join(sorted({pod.node for pod in _list_pods(job)}))
        lines = [f"Started {format_count(job.nodes * job.ranks_per_node, 'rank')} on {nodes}."]
        findings = read_preflight(self._job).get("findings", ())
        lines += [f"{finding['code']}: {finding['message']}; {finding.get('remedy', '')}" for finding in findings]
        facts = read_preflight(self._job).get("facts", ())
        gpu_tests = [fact for fact in facts if fact["name"] == GpuFact.TEST]
        lines += [f"GPU test{self._describe_pods(fact['pods'])}: {fact['value']}." for fact in gpu_tests]
        outcome = CheckResult.WARN if findings else CheckResult.PASS
        return Result(outcome, "\n".join(lines))

    def _describe_pods(self, count: int) -> str:
        return "" if self._cluster.is_local else f" in {format_count(count, 'pod')}"

    def _check_bandwidth(self) -> Result:
        job = self._refresh()
        if job.nodes == 1:
            return Result(CheckResult.SKIP, "This needs at least 2 pods.")
        preflight = read_preflight(self._job)
        megabits = preflight.get("benchmark", {}).get("allReduceMegabitsPerSecond")
        if not megabits:
            return Result(CheckResult.FAIL, "The all-reduce benchmark has no result. See the preflight findings.")
        detail = f"All-reduce between {job.nodes} pods reaches {megabits / 1000:.2f} Gbit/s."
        if interface := preflight.get("interface"):
            detail += f" The interface is {interface}."
        if len({pod.node for pod in _list_pods(job)}) < job.nodes:
            return Result(
                CheckResult.WARN, f"{detail} Some pods share a node, so their traffic does not use the network."
            )
        port_megabits = preflight["benchmark"].get("portMegabitsPerSecond")
        if not port_megabits:
            return Result(CheckResult.PASS, f"{detail} There are no RDMA port rates to compare it with.")
        fraction = megabits / port_megabits
        detail += f" That is {fraction:.0%} of the {port_megabits / 1000:g} Gbit/s of a pod's RDMA ports."
        if fraction < MIN_PORT_FRACTION:
            return Result(
                CheckResult.WARN, f"{detail} Check GPUDirect RDMA, PCIe and the switches. See docs/cluster/network.md."
            )
        return Result(CheckResult.PASS, detail)

    def _check_training(self) -> Result:
        job = self._wait(
            f"step {TRAINING_STEPS}", lambda job: job.step >= TRAINING_STEPS and job.last_checkpoint is not None
        )
        return self._judge_loss(job)

    def _judge_loss(self, job: JobSummary) -> Result:
        limit = self.untrained_loss - MIN_LOSS_DECREASE
        detail = f"The loss is {job.loss} at step {job.step}"
        if not float(job.loss or "nan") < limit:
            return Result(CheckResult.FAIL, f"{detail}, but should be below {limit:.1f}.")
        return Result(CheckResult.PASS, f"{detail} (untrained: {self.untrained_loss}).")

    def _check_transport(self) -> Result:
        spec = self._job["spec"]
        deadline = time.monotonic() + TRANSPORT_WAIT_SECONDS
        if spec["nodes"] == 1:
            return Result(CheckResult.SKIP, "This needs at least 2 pods.")
        self._wait("the transport", lambda _: "transport" in self._job["status"] or time.monotonic() > deadline)
        transport = self._job["status"].get("transport")
        if transport is None:
            return Result(CheckResult.WARN, "The collective library did not report its transport.")
        if transport == "RDMA":
            return _judge_gpu_direct(self._job["status"].get("gpuDirectRdma"))
        if Network.model_validate(spec.get("network", {})).rdma.is_requested:
            return Result(
                CheckResult.FAIL, "RDMA was requested, but collectives use TCP sockets. See docs/cluster/network.md."
            )
        if spec.get("accelerator") == Accelerator.CPU:
            return Result(CheckResult.PASS, "Collectives use TCP sockets. RDMA was not requested.")
        return Result(
            CheckResult.WARN,
            "Collectives use TCP sockets, so several nodes can be slower than one. RDMA was not requested. Run"
            " `kubectl deepseek doctor` for the settings of this cluster.",
        )

    def _check_kill(self) -> Result:
        job = self._refresh()
        return self._check_recovery(job.nodes * job.ranks_per_node - 1, "SIGKILL", Reason.RANK_KILLED)

    def _check_hang(self) -> Result:
        return self._check_recovery(0, "SIGSTOP", Reason.HANG)

    def _check_recovery(self, rank: int, signal: str, expected: Reason) -> Result:
        before = self._wait("all ranks to run", lambda job: len(_list_pods(job)) == job.nodes)
        self._send_signal(before, rank, signal)
        self._injected_faults += 1
        step = self._wait_until_resumed(before)
        failure = unpack_status(self._job["status"])["failureHistory"][-1]
        if (failure["reason"], failure.get("rank")) != (expected, rank):
            return Result(
                CheckResult.FAIL,
                f"Expected {expected} for rank {rank}, but got {failure['reason']}: {failure['cause']}",
            )
        seconds = failure.get("recoveredSeconds", "?")
        return Result(
            CheckResult.PASS,
            f"{signal} to rank {rank} was reported as {expected}. Resumed from step {step} after {seconds} s.",
        )

    def _send_signal(self, job: JobSummary, rank: int, name: str) -> None:
        pod = _list_pods(job)[rank // job.ranks_per_node]
        progress_file = f"{SCRATCH_PATH}/attempt-{job.attempt}/progress-{rank:05d}"
        command = (AGENT_PYTHON, "-c", SIGNAL_SCRIPT, progress_file, name)
        code, output = self._cluster.execute(pod.name, command, EXEC_TIMEOUT_SECONDS)
        if code:
            raise ClientError(f"Cannot send {name} to rank {rank} in pod {pod.name}: {output}")

    def _resume(self) -> None:
        self._cluster.suspend(self._job, False)

    def _check_resume(self) -> Result:
        self._cluster.suspend(self._job, True)
        before = self._wait("the job to be suspended", lambda job: job.state == State.SUSPENDED)
        self._resume()
        return Result(
            CheckResult.PASS,
            f"After a stop, the job resumed from step {self._wait_until_resumed(before)} in its store.",
        )

    def _wait_until_resumed(self, before: JobSummary) -> int:
        """Wait until a later attempt has trained and saved, and return the step that it restored."""

        def has_saved(job: JobSummary) -> bool:
            saved = job.last_checkpoint
            is_new = saved is not None and saved.attempt > before.attempt and job.state == State.RUNNING
            return job.attempt > before.attempt and job.ranks_started and (is_new or not job.restored)

        job = self._wait("training to resume", has_saved)
        step = job.restored.step if job.restored else 0
        saved_step = before.last_checkpoint.step if before.last_checkpoint else 1
        if step < saved_step:
            raise ClientError(f"Training restarted from step {step}, although step {saved_step} had been saved.")
        return step

    def _refresh(self) -> JobSummary:
        self._job = self._cluster.get_job(self._job["metadata"]["name"])
        return summarize_job(self._job, self._cluster.list_pods(self._job))

    def _wait(self, goal: str, is_reached: Callable[[JobSummary], bool]) -> JobSummary:
        """Poll the job until it reaches a goal. Raises ClientError on a timeout or a failure that was not injected."""
        deadline = time.monotonic() + self._timeout_seconds
        while True:
            try:
                job = self._refresh()
            except ApiUnreachableError as error:
                message = str(error)
            else:
                message = f"{job.reason or job.state}: {job.message}"
                if job.is_finished or job.reason == Reason.INVALID_SPEC:
                    raise ClientError(message)
                if job.restarts.total > self._injected_faults and job.last_failure is not None:
                    raise ClientError(f"The job restarted unexpectedly. {job.last_failure.describe()}")
                if is_reached(job):
                    return job
                if job.reason != self._reason:
                    self._reason = job.reason
                    self._on_wait(message)
            if time.monotonic() >= deadline:
                raise ClientError(f"Timed out after {self._timeout_seconds:.0f} s waiting for {goal}. {message}")
            time.sleep(POLL_SECONDS)


def _judge_gpu_direct(is_used: bool | None) -> Result:
    if is_used is None:
        return Result(CheckResult.PASS, "Collectives use RDMA. The log does not show whether they use GPUDirect RDMA.")
    if is_used:
        return Result(CheckResult.PASS, "Collectives use GPUDirect RDMA.")
    return Result(
        CheckResult.WARN,
        "Collectives use RDMA without GPUDirect, so data is copied through host memory."
        " Load nvidia-peermem or use the open kernel modules, and give each GPU an adapter on the same PCIe switch.",
    )


def _list_pods(job: JobSummary) -> list[PodSummary]:
    """Return the running pods of the job in slot order."""
    return [pod for pod in job.pods if pod.phase == "Running" and pod.slot >= 0]
