"""Runs commands with the startup hook, but without an agent."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

from ciuic.ipc import flight_recorder, processes, progress, rank_env, state_files
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, SITE_DIR, RankVariables, write_instruction
from tools.processes.waiting import GUARD_SECONDS


class HookedAttempt:
    """An attempt's directory with the files of two local ranks."""

    def __init__(self, directory: Path, python: Path = Path(sys.executable)) -> None:
        self.directory = directory
        self._python = python
        files = [directory / f"progress-{rank}" for rank in range(2)]
        for file in files:
            progress.create(file)
        self.readers = [progress.ProgressReader(file) for file in files]
        environs = [
            {rank_env.PROGRESS_FILE: str(file), rank_env.ATTEMPT: "1", flight_recorder.ENV: f"{file}-collectives"}
            for file in files
        ]
        write_instruction(directory, RankVariables(tuple(environs)))
        (directory / state_files.LINK_NAME).symlink_to(directory / ".states")

    def run(self, code: str, *, exit_code: int = 0, name: str = "train.py", **variables: str) -> str:
        """Run a Python script with additional environment variables, check its exit code and return its output."""
        (self.directory / name).write_text(textwrap.dedent(code))
        python_path = os.pathsep.join((str(SITE_DIR), str(self.directory / "lib")))
        result = subprocess.run(
            [self._python, name],
            cwd=self.directory,
            env=os.environ | {"PYTHONPATH": python_path, ATTEMPT_DIR: str(self.directory)} | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=GUARD_SECONDS,
        )
        assert result.returncode == exit_code, result.stdout
        return result.stdout

    def add_module(self, path: str, code: str) -> None:
        """Write a module to a directory on the scripts' PYTHONPATH."""
        file = self.directory / "lib" / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(textwrap.dedent(code))

    def read_workers(self) -> dict[int, processes.ProcessRecord]:
        return processes.read_workers(self.directory)
