"""Takes one job through a drain, a suspension and a crash, with saves on request and automatic saves.

Each attempt is paused at a step that the script does not save. After a drain or a suspension, the next attempt must
begin at the last step that any rank has completed. After the crash, it must begin at an automatic save. A second job
runs without any of this, and the losses of both are compared.
"""

import json
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

from benchmarks.compatibility.framework import SAVE_STEPS, Framework, Program
from benchmarks.compatibility.scenario import Run, compare_losses, get_step, start_run
from ciuic.ipc.save_requests import MIN_INTERVAL_ENV
from tools.processes.api_server import ApiServer
from tools.processes.s3_server import S3Server

PAUSE_STEPS = {"drain": 7, "suspension": 12, "crash": 19}
INTERRUPTIONS = tuple(PAUSE_STEPS)


def suspend(run: Run, is_suspended: bool) -> None:
    run.job.kubectl(
        "patch",
        "dsj",
        run.job.name,
        "--type=merge",
        "-p",
        json.dumps({"spec": {"runPolicy": {"suspend": is_suspended}}}),
    )


async def interrupt(run: Run, kind: str, attempt: int, *, saves_any_step: bool) -> str:
    """Interrupt an attempt, check where the next one resumes, and return the text for the table."""
    own_step = PAUSE_STEPS[kind] // SAVE_STEPS * SAVE_STEPS
    await run.wait("the pause", lambda _: any(run.control.glob(f"paused-{attempt}-*")))
    await run.wait("the upload", lambda status: get_step(status, "lastCommitted") >= own_step)
    status = await run.wait("the status of the saves", lambda status: "saves" in status["checkpoints"])
    saves = status["checkpoints"]["saves"]
    assert saves["onRequest"] and ("limitation" not in saves) == saves_any_step, saves
    if kind == "drain":
        run.job.kubectl("delete", "pod", min(run.job.pods()), "--wait=false")
    elif kind == "suspension":
        suspend(run, True)
        await run.wait("the suspension", lambda status: status["state"] == "Suspended" and not run.job.pods())
        suspend(run, False)
    else:
        if saves_any_step:
            await run.wait("an automatic save", lambda status: get_step(status, "lastCheckpoint") > own_step)
        (paused,) = run.control.glob(f"paused-{attempt}-*")
        os.kill(int(paused.name.rpartition("-")[2]), signal.SIGKILL)
    step = await run.verify_resume(attempt + 1)
    completed = max(int(path.name.rpartition("-")[2]) for path in run.control.glob(f"completed-{attempt}-*"))
    if not saves_any_step:
        assert step == completed // SAVE_STEPS * SAVE_STEPS, f"the job resumed at step {step}, within an epoch"
        return f"own save of step {step}"
    if kind == "crash":
        assert own_step < step <= completed, f"the job resumed at step {step}, which is not an automatic save"
        return f"automatic save of step {step}"
    assert step == completed, f"the job completed step {completed} but resumed at step {step}"
    return f"no step lost, at step {step}"


async def run_interruptions(
    api: ApiServer, s3: S3Server, directory: Path, framework: Framework, program: Program
) -> AsyncIterator[str]:
    """Yield the result of each interruption and of the comparison of losses.

    Raise AssertionError at the first that fails.
    """
    plan = {
        attempt: {
            "node": framework.stepping_node,
            "save_step": step - SAVE_STEPS,
            "pause_step": step,
            "is_absolute": True,
        }
        for attempt, step in enumerate(PAUSE_STEPS.values(), start=1)
    }
    frequent = replace(program, variables={**program.variables, MIN_INTERVAL_ENV: "0"})
    async with start_run(api, s3, directory / framework.name, frequent, plan, has_automatic_saves=True) as run:
        for attempt, kind in enumerate(INTERRUPTIONS, start=1):
            result = await interrupt(run, kind, attempt, saves_any_step=framework.saves_any_step)
            yield f"{result}, {run.outcomes[attempt + 1]}"
        losses = await run.read_losses(program.parse_losses)
    async with start_run(api, s3, directory / f"{framework.name}-reference", program, {}) as run:
        reference = await run.read_losses(program.parse_losses)
    yield compare_losses(losses, reference)
