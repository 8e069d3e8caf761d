"""Starts a local run. The time to its first step is mostly imports, so those of the runner and the agent overlap."""

from pathlib import Path

from ciuic_agent.reaper import Reaper
from ciuic_cli.common.console import COMMAND_PREFIX, hint_prefix
from deepseekjob import Task
from deepseekjob.cluster.machine import Machine


def start_local_run(machine: Machine, task: Task, alerts: Path | None) -> int:
    """Run a task in the foreground, and return its exit code. Raises ClientError."""
    reaper = Reaper(imports_agent=True)
    token = hint_prefix.set(COMMAND_PREFIX if task.command else "")
    try:
        from .foreground import run_in_foreground
        from .manifest import build_local_job

        return run_in_foreground(machine, build_local_job(task, machine.root), alerts, reaper)
    finally:
        hint_prefix.reset(token)
        reaper.close()
