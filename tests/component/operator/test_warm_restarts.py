"""Warm restarts below torchrun, with the real operator and two real agents."""

import os
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.names import LABEL_SLOT
from tests.component.operator.launches import Launch, launch
from tools.processes.waiting import eventually

__all__ = ["launch"]
pytestmark = pytest.mark.suite("components")

WORKER = """
import os, pathlib, sys, time
import torch, torch.distributed as dist
from ciuic import progress

imported_by = pathlib.Path("/proc/self/stat").read_text().split()[3]  # The real parent, unlike os.getppid().
resume = sys.argv[sys.argv.index("--resume") + 1] if "--resume" in sys.argv else None
dist.init_process_group("gloo")
is_warm = pathlib.Path(f"started-{imported_by}").exists()
pathlib.Path(f"started-{imported_by}").touch()
if is_warm and "FAULT" == "crash":
    raise RuntimeError("a library has not survived the fork")
step = torch.load(resume) if resume and not (is_warm and "FAULT" == "forget") else 0
if step:
    progress.restored(step)
print("worker", os.environ["CIUIC_ATTEMPT"], os.getpid(), imported_by, step)
is_finished, save_step = torch.zeros(1), step + 25  # A kill during a later save would leave its step unknown.
while not is_finished:
    step += 1
    is_finished += pathlib.Path("ROOT/finish").exists()
    dist.all_reduce(is_finished)
    progress.step(step)
    if step == save_step and dist.get_rank() == 0:
        torch.save(step, f"ROOT/out/step-{step}.pt")
    time.sleep(0.1)
"""


def start(launch: Launch, tmp_path: Path, fault: str = "", launcher: str = "torchrun") -> None:
    directory = tmp_path / "out"
    directory.mkdir()
    Path(launch.worker).write_text(WORKER.replace("FAULT", fault).replace("ROOT", str(tmp_path)))
    checkpoint = {
        "directory": str(directory),
        "pattern": "step-*.pt",
        "resumeArgs": ["--resume", "$(CIUIC_RESUME_FROM)"],
    }
    launch.job.apply(command=[*launcher.split(), launch.worker], checkpoint=checkpoint, hook={"prefork": "Enabled"})


async def wait_for_save(launch: Launch, attempt: int) -> None:
    def has_saved() -> bool:
        saved = launch.job.status().get("checkpoints", {}).get("lastCheckpoint", {})
        return saved.get("attempt") == attempt

    await eventually("a checkpoint", has_saved, pause=0.2)


async def kill_worker(launch: Launch, attempt: int) -> None:
    await wait_for_save(launch, attempt)
    os.kill(list_workers(launch, attempt)[0][0], signal.SIGKILL)


def list_workers(launch: Launch, attempt: int) -> list[tuple[int, ...]]:
    """Return the PID, the PID that did the imports and the first step of each worker."""
    lines = (tuple(map(int, re.findall(r"\d+", line))) for line in launch.list_output("worker"))
    return sorted(line[1:] for line in lines if line[0] == attempt)


async def wait_until_resumed(launch: Launch, attempt: int) -> dict[str, Any]:
    def has_resumed() -> bool:
        resume = launch.job.status().get("resume", {})
        return bool(resume.get("attempt") == attempt and resume["outcome"] != "Pending")

    await eventually("the resume", has_resumed, pause=0.2)
    return launch.job.status()


async def test_workers_are_forked_again_with_the_new_resume_arguments(launch: Launch, tmp_path: Path) -> None:
    start(launch, tmp_path)
    for attempt in (1, 2):
        await kill_worker(launch, attempt)
        status = await wait_until_resumed(launch, attempt + 1)
        assert (
            status["internal"]["start"]
            == status["failureHistory"][-1]["start"]
            == {"attempt": attempt + 1, "kind": "Warm"}
        )
        assert status["failureHistory"][-1]["reason"] == "RankKilled"
        workers = list_workers(launch, attempt + 1)
        assert {worker[1] for worker in workers} == {worker[1] for worker in list_workers(launch, 1)}
        assert {worker[2] for worker in workers} == {status["resume"]["checkpoint"]["step"]}
    (tmp_path / "finish").touch()
    await launch.job.wait_for_status("the job completes", state="Complete", attempt=3)


@pytest.mark.parametrize(("fault", "reason"), [("crash", "RankFailed"), ("forget", "ResumeFailed")])
async def test_failed_warm_restart_is_repeated_cold(launch: Launch, tmp_path: Path, fault: str, reason: str) -> None:
    start(launch, tmp_path, fault)
    await kill_worker(launch, 1)
    status = await wait_until_resumed(launch, 3)
    assert [entry["reason"] for entry in status["failureHistory"]] == ["RankKilled", reason]
    assert (
        status["internal"]["start"]["kind"],
        status["restarts"]["software"],
        status["resume"]["checkpoint"]["attempt"],
    ) == (
        "Cold",
        2,
        1,
    )
    assert {worker[2] for worker in list_workers(launch, 3)} == {status["resume"]["checkpoint"]["step"]}


def find_pod(launch: Launch, slot: str) -> str:
    pods = launch.job.pods().items()
    return next(name for name, pod in pods if pod["metadata"]["labels"][LABEL_SLOT] == slot)


def list_parents(launch: Launch, pod: str) -> set[int]:
    return set(launch.pods.agents[pod].parents())


@pytest.mark.parametrize(
    "launcher",
    ["torchrun", "python", "accelerate launch", "deepspeed --no_local_rank"],
    ids=lambda text: text.split()[0],
)
async def test_survivors_and_spares_stay_warm_when_pods_are_replaced(
    launch: Launch, tmp_path: Path, launcher: str
) -> None:
    launch.pods.has_own_addresses = True
    start(launch, tmp_path, launcher=launcher)
    await wait_for_save(launch, 1)
    survivors = list_parents(launch, find_pod(launch, "1"))
    launch.pods.lose(find_pod(launch, "0"))  # A new pod takes over the rendezvous.
    await wait_for_save(launch, 2)
    assert survivors < {worker[1] for worker in list_workers(launch, 2)}

    launch.job.kubectl("patch", "deepseekjob", "tiny", "--type=merge", '-p={"spec": {"watchdog": {"spares": 1}}}')
    await eventually("a spare", lambda: len(launch.pods.agents) == 3)
    spare = find_pod(launch, "spare")
    await launch.pods.agents[spare].wait_for_log("waits at its fork points")
    assert "] worker " not in launch.pods.agents[spare].log
    waiting = list_parents(launch, spare)
    launch.job.kubectl("delete", "pod", find_pod(launch, "0"), "--wait=false")  # The spare had expected another slot.
    await wait_for_save(launch, 3)
    assert {worker[1] for worker in list_workers(launch, 3)} == survivors | waiting
    assert re.search(r"^\[rank 0\] worker 3 ", launch.pods.agents[spare].log, re.MULTILINE)

    (tmp_path / "finish").touch()  # No launcher may wait for one that has been replaced.
    status = await launch.job.wait_for_status("the job completes", state="Complete", attempt=3)
    assert [entry["start"]["kind"] for entry in status["failureHistory"]] == ["Warm", "Warm"]
    assert "exit barrier" not in launch.pods.log()
