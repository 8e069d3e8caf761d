"""The test that every adapter must pass. It needs no cluster.

Usage: `python -m ciuic.adapters.conformance NAME COMMAND...`

COMMAND trains in one process with the framework. It must save at least twice below its working directory, and print a
reproducible result in its last line.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from ciuic.ipc import processes, progress, rank_env
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, SITE_DIR, RankVariables, write_instruction
from ciuic.ipc.checkpoint_directory import Briefing, Observations
from ciuic.protocol.records import AdapterState
from ciuic.protocol.variables import DIRECTORY_ENV, RESUME_ENV

__all__ = ["ConformanceError", "check_adapter"]

TIMEOUT_SECONDS = 600


class ConformanceError(AssertionError):
    """An adapter does not keep a promise of the protocol."""


def check_adapter(name: str, command: Sequence[str], *, trains: bool = True) -> None:
    """Check that an adapter attaches, and that a command resumes correctly after it was killed.

    Call this from the adapter's own tests. The command runs three times in temporary directories, for up to 600 seconds
    each: without the adapter, with it until the second save begins, and again from the first save.

    Args:
        name: The name of the adapter, which must be installed.
        command: The program and its arguments. Use absolute paths.
        trains: With False, the command runs once and only has to import the framework.

    Raises:
        ConformanceError: A check has failed. The message says which call is missing.

    Example:
        def test_adapter():
            check_adapter("minitrain", [sys.executable, str(Path("train.py").resolve())])
    """
    with tempfile.TemporaryDirectory() as scratch:
        root = Path(scratch).resolve()
        if not trains:
            _run(name, command, root / "import")
            return
        expected, _ = _run(name, command, root / "disabled", is_disabled=True)
        _, killed = _run(name, command, root / "killed", kills=True)
        save = killed.save
        if save is None:
            raise ConformanceError("no save was reported; use checkpoints.saving, and save twice")
        _require(
            Path(save.path).exists(),
            f"the reported save {save.path} is missing;"
            " check the path, and begin each save before the last one is deleted",
        )
        _require(save.observed_step, "no step was reported before the save; call heartbeats.complete_batch")
        step = save.step or 0
        stages = tuple(replace(stage, checkpoint=save.path, step=step) for stage in killed.stages[-1:])
        result, resumed = _run(name, command, root / "killed", Briefing("test", stages), save.path)
        _require(resumed.loaded, f"no load of {save.path} was reported; load it, and call checkpoints.report_load")
        for stage in stages:
            first_step = resumed.first_steps.get(stage.identity)
            _require(first_step == step, f"step {step} was saved, but heartbeats.begin_training got step {first_step}")
        _require(not resumed.stage_is_running, "the stage has not ended; call checkpoints.end_stage")
        _require(result == expected, f"the result is {result!r} after a resume, but {expected!r} without the adapter")


def _require(condition: object, message: str) -> None:
    if not condition:
        raise ConformanceError(message)


def _run(
    name: str,
    command: Sequence[str],
    directory: Path,
    briefing: Briefing | None = None,
    restored: str = "",
    *,
    is_disabled: bool = False,
    kills: bool = False,
) -> tuple[str, Observations]:
    """Run a command in place of an agent, and return its last line and what it has reported.

    With `kills`, it is killed when it first waits for the agent after a save, which it does before its next save.
    """
    directory.mkdir(exist_ok=True)
    attempt = Path(tempfile.mkdtemp(dir=directory.parent))
    progress.create(attempt / "progress")
    rank = {rank_env.PROGRESS_FILE: str(attempt / "progress"), rank_env.ATTEMPT: "1"}
    write_instruction(attempt, RankVariables((rank,)))
    write_instruction(attempt, briefing or Briefing("test"))
    environ = os.environ | {
        "PYTHONPATH": os.pathsep.join(filter(None, (str(SITE_DIR), os.environ.get("PYTHONPATH")))),
        ATTEMPT_DIR: str(attempt),
        DIRECTORY_ENV: str(directory),
        RESUME_ENV: restored,
        rank_env.DISABLED_ADAPTERS: name if is_disabled else "",
    }
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with (attempt / "output").open("w") as output:
        process = subprocess.Popen(command, cwd=directory, env=environ, stdout=output)
    while process.poll() is None:
        record = processes.read_record(attempt, process.pid)
        if time.monotonic() > deadline or (kills and record.request.is_waiting and record.checkpoints.save):
            process.kill()
        elif record.request.is_waiting:
            processes.answer(attempt, record)
        time.sleep(processes.REPLY_POLL_SECONDS)

    record = processes.read_record(attempt, process.pid)
    _require(process.returncode in (0, -signal.SIGKILL * kills), f"the command exited with code {process.returncode}")
    use = next((use for use in record.adapters if use.name == name), None)
    if use is None or use.state is AdapterState.UNKNOWN:
        raise ConformanceError(f"there is no adapter {name}, or the command imports none of its modules")
    _require(is_disabled or use.state is AdapterState.ACTIVE, use.message)
    findings = record.checkpoints.findings
    _require(is_disabled or not findings, " ".join(finding.cause for finding in findings))
    return (attempt / "output").read_text().strip().rpartition("\n")[2], record.checkpoints


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    try:
        check_adapter(sys.argv[1], sys.argv[2:])
    except ConformanceError as error:
        sys.exit(f"The adapter {sys.argv[1]} does not conform: {error}")
    print(f"The adapter {sys.argv[1]} conforms.")
