"""Starts `deepseekjob` as a user would, and reads its state."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import psutil

from deepseekjob.cluster.job_summary import JobSummary, summarize_job
from deepseekjob.cluster.machine import Machine

PROGRAM = (sys.executable, "-Pm", "deepseekjob")
TIMEOUT_SECONDS = 240


def build_environ(variables: Mapping[str, str] | None = None) -> dict[str, str]:
    return {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **(variables or {})}


def call(
    directory: Path, *arguments: str, env: Mapping[str, str] | None = None, timeout_seconds: float = TIMEOUT_SECONDS
) -> subprocess.CompletedProcess[str]:
    """Run a subcommand to its end. `stdout` also has its standard error."""
    return subprocess.run(
        [*PROGRAM, *arguments],
        cwd=directory,
        env=build_environ(env),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=timeout_seconds,
    )


def write_job(directory: Path, **spec: object) -> tuple[str, str]:
    """Write a job with one rank, and return the arguments with which `run` starts it."""
    job = {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {"name": "job", "labels": {"ciuic.io/watchdog": "true"}},
        "spec": {"nodes": 1, "ranksPerNode": 1, "accelerator": "cpu", **spec},
    }
    (directory / "job.yaml").write_text(json.dumps(job))
    return "-f", "job.yaml"


class LocalRun:
    def __init__(self, directory: Path, name: str, process: subprocess.Popen[bytes], output: Path) -> None:
        self.machine = Machine(directory / "deepseekjob-runs")
        self.name = name
        self.process = process
        self._output = output

    @property
    def output(self) -> str:
        return self._output.read_text()

    @property
    def job(self) -> JobSummary:
        return summarize_job(self.machine.get_job(self.name))

    def wait_until(self, is_reached: Callable[[JobSummary], object]) -> JobSummary:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            has_ended = self.process.poll() is not None
            if self.machine.get_run(self.name).read("job") and is_reached(job := self.job):
                return job
            assert not has_ended and time.monotonic() < deadline, self.output
            time.sleep(0.05)

    def wait(self) -> int:
        code = self.process.wait(TIMEOUT_SECONDS)
        assert "the agent failed with an unexpected error" not in self.machine.get_run(self.name).log.read_text()
        return code

    def list_processes(self) -> list[psutil.Process]:
        """Return the agent and all processes of the job."""
        return list(psutil.Process(self.process.pid).children(recursive=True))


def start_run(
    directory: Path,
    *arguments: str,
    name: str = "job",
    env: Mapping[str, str] | None = None,
    program: Sequence[str] = PROGRAM,
) -> AbstractContextManager[LocalRun]:
    """Start `run --name NAME ARGUMENTS` in a directory, and kill it when the block ends."""
    return start_command(directory, name, "run", "--name", name, *arguments, env=env, program=program)


@contextmanager
def start_command(
    directory: Path, name: str, *arguments: str, env: Mapping[str, str] | None = None, program: Sequence[str] = PROGRAM
) -> Iterator[LocalRun]:
    """Do the same for any subcommand that starts the run `name`."""
    output = directory / f"{name}.out"
    with output.open("wb") as file:
        process = subprocess.Popen(
            [*program, *arguments],
            cwd=directory,
            env=build_environ(env),
            stdout=file,
            stderr=file,
            preexec_fn=_restore_signals,
        )
    try:
        yield LocalRun(directory, name, process, output)
    finally:
        process.kill()
        process.wait()


def _restore_signals() -> None:
    """The tests may run in the background or under nohup, which ignore these signals."""
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)
