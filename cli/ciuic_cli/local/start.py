"""Starts a local run. The time to its first step is mostly imports, so those of the runner and the agent overlap."""

from contextlib import closing
from pathlib import Path

from ciuic_agent.reaper import Reaper
from deepseekjob import Task
from deepseekjob.cluster.machine import Machine


def start_local_run(machine: Machine, task: Task, alerts: Path | None) -> int:
    """Run a task in the foreground, and return its exit code. Raises ClientError."""
    with closing(Reaper(imports_agent=True)) as reaper:
        from .foreground import run_in_foreground
        from .manifest import build_local_job

        return run_in_foreground(machine, build_local_job(task, machine.root), alerts, reaper)
