"""Takes one job through all faults, with a real operator, API server, S3 server and agents.

Each of the first three attempts saves once and is paused just before its next save. When that save is in the store, the
fault is injected. The fourth attempt is killed during its first save, and the fifth completes. A second job runs
without faults, and the losses of both are compared. Automatic saves are off, so that each attempt resumes from a known
step.
"""

import asyncio
import json
import os
import shutil
import signal
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from benchmarks.compatibility.framework import SAVE_STEPS, STEPS, VOLUME, Framework, LossParser, Program
from ciuic_api.names import LABEL_SLOT
from ciuic_api.status.resume import CONTINUED
from tests.support.justified_warnings import collect_warnings, list_unjustified
from tests.support.processes.live_job import LiveJob
from tools.processes.agent_process import AgentProcess
from tools.processes.api_server import ApiServer
from tools.processes.jobs import read_agent_config
from tools.processes.kubelet import Pods
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

FAULTS = ("killed rank", "hang", "lost pod", "kill during a save")
SITE = Path(__file__).parent / "site"
AGENT_WITH_VOLUME = f"""
import ctypes, os, runpy, sys
CLONE_NEWNS, MS_BIND, MS_REC, MS_PRIVATE = 0x20000, 0x1000, 0x4000, 0x40000
libc = ctypes.CDLL(None)
assert libc.unshare(CLONE_NEWNS) == 0, "the suite needs root"
assert libc.mount(None, b"/", None, MS_REC | MS_PRIVATE, None) == 0
assert libc.mount(b"volume", b"{VOLUME}", None, MS_BIND, None) == 0
os.chdir("{VOLUME}")
runpy.run_module("ciuic_agent", run_name="__main__", alter_sys=True)
"""
"""Runs an agent in a mount namespace in which VOLUME is the pod's own directory."""

Losses = dict[tuple[str | None, int], list[float]]
"""The losses that were reported for each rank and step. A step that was repeated has several."""


class PodsWithVolumes(Pods):
    def __init__(self, job: LiveJob, directory: Path, environment: dict[str, str], files: Mapping[str, str]) -> None:
        super().__init__(job, directory, environment, None)
        self._files = files

    def _start_agent(self, name: str, pod: dict[str, Any]) -> None:
        volume = self._directory / name / "volume"
        volume.mkdir(parents=True)
        for path, text in self._files.items():
            (volume / path).parent.mkdir(parents=True, exist_ok=True)
            (volume / path).write_text(text)
        self._write_token(name)
        own = {
            "CIUIC_TOKEN_PATH": str(self._directory / f"{name}.token"),
            "COMPATIBILITY_NODE": pod["metadata"]["labels"][LABEL_SLOT],
        }
        self.agents[name] = AgentProcess(
            read_agent_config(pod), volume.parent, self.environment | own, program=AGENT_WITH_VOLUME
        )
        self.agents[name].start()


class Run:
    """One job, with its pods and the control directory of `site/sitecustomize.py`."""

    def __init__(self, job: LiveJob, pods: Pods, control: Path) -> None:
        self.job = job
        self.pods = pods
        self.control = control
        self._restored_steps = {1: 0}
        self.outcomes: dict[int, str] = {}
        """Whether the state of each resumed attempt was verified or only loaded."""

    async def wait(self, description: str, condition: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        def check() -> dict[str, Any] | None:
            status = self.job.status()
            if condition(status):
                return status
            assert status.get("state") not in ("Failed", "Complete"), f"the job ended before {description}"
            assert status.get("attempt", 0) <= max(self._restored_steps) + 1, f"a restart came before {description}"
            self.pods.refresh_tokens()
            return None

        status = await eventually(description, check, pause=0.5)
        assert status is not None
        return status

    def set_step_timeout(self, seconds: int) -> None:
        patch = {"spec": {"watchdog": {"timeouts": {"stepSeconds": seconds}}}}
        self.job.kubectl("patch", "dsj", self.job.name, "--type=merge", "-p", json.dumps(patch))

    async def inject(self, fault: str, attempt: int) -> None:
        if fault == "kill during a save":
            (self.control / f"released-{attempt}").touch()
            await self.wait("the kill", lambda _: (self.control / "killed-in-save").exists())
            return
        await self.wait("the pause", lambda _: any(self.control.glob(f"paused-{attempt}-*")))
        await self.wait("the upload", lambda status: get_step(status, "lastCommitted") >= attempt * SAVE_STEPS)
        pid = max(int(path.name.rpartition("-")[2]) for path in self.control.glob(f"paused-{attempt}-*"))
        if fault == "killed rank":
            os.kill(pid, signal.SIGKILL)
        elif fault == "hang":
            os.kill(pid, signal.SIGSTOP)
            self.set_step_timeout(5)
        else:
            self.lose_first_pod()

    def lose_first_pod(self) -> None:
        (name,) = (name for name, pod in self.job.pods().items() if pod["metadata"]["labels"][LABEL_SLOT] == "0")
        volume = self.pods.agents[name].directory / "volume"
        self.pods.lose(name)
        shutil.rmtree(volume)

    async def recover(self, fault: str, attempt: int) -> str:
        """Inject a fault, check that the next attempt resumes, and return the text for the table."""
        await self.inject(fault, attempt)
        status = await self.wait("the restart", lambda status: status["restarts"]["total"] >= attempt)
        self.set_step_timeout(600)
        if fault == "hang":
            assert status["failureHistory"][-1]["reason"] == "Hang", status["failureHistory"][-1]
        step = await self.verify_resume(attempt + 1)
        # A save may be complete although one of its ranks was killed just before it returned.
        expected = (attempt - 1, attempt) if fault == "kill during a save" else (attempt,)
        assert step in [count * SAVE_STEPS for count in expected], f"the job resumed at step {step}"
        return f"{self.outcomes[attempt + 1]} at step {step}"

    async def verify_resume(self, attempt: int) -> int:
        """Wait until an attempt has resumed, and return its first step."""
        status = await self.wait("the verification", lambda status: get_outcome(status, attempt))
        assert status["resume"]["outcome"] in CONTINUED, status["resume"]
        self.outcomes[attempt] = status["resume"]["outcome"].lower()
        step = self._restored_steps[attempt] = get_step(status, "restored")
        return step

    async def read_losses(self, parse_losses: LossParser | None) -> Losses:
        """Wait for the job to complete, and return the losses of all its attempts."""
        status = await self.wait("its completion", lambda status: status.get("state") == "Complete")
        assert status["attempt"] == max(self._restored_steps), f"the job needed {status['attempt']} attempts"
        later = [entry["resume"] for entry in status.get("failureHistory", ()) if "resume" in entry]
        assert all(resume["outcome"] in CONTINUED for resume in later), f"a verdict has changed: {later}"
        losses: Losses = {}
        file = self.control / "losses.jsonl"
        for entry in map(json.loads, file.read_text().splitlines() if file.exists() else ()):
            step = entry["step"] + (self._restored_steps[entry["attempt"]] if entry["is_counted"] else 0)
            losses.setdefault((entry["rank"], step), []).append(entry["loss"])
        log = "\n".join(path.read_text(errors="replace") for path in self.control.parent.glob("*/agent.log"))
        for step, values in parse_losses(log) if parse_losses else ():
            for rank, loss in enumerate(values):
                losses.setdefault((str(rank), step), []).append(loss)
        return losses


def get_step(status: dict[str, Any], name: str) -> int:
    return int((status.get("checkpoints", {}).get(name) or {}).get("step", 0))


def get_outcome(status: dict[str, Any], attempt: int) -> str | None:
    resume = status.get("resume") or {}
    return resume["outcome"] if resume.get("attempt") == attempt and resume["outcome"] != "Pending" else None


@asynccontextmanager
async def start_run(
    api: ApiServer,
    s3: S3Server,
    directory: Path,
    program: Program,
    plan: Mapping[int, object],
    *,
    has_automatic_saves: bool = False,
) -> AsyncIterator[Run]:
    """Apply a job whose namespace and run have the name of `directory`. It must have no unjustified warning.

    Print its status and logs if it fails.
    """
    control = directory / "control"
    control.mkdir(parents=True)
    VOLUME.mkdir(exist_ok=True)
    (control / "plan.json").write_text(json.dumps(plan))
    job = LiveJob(api, directory.name)
    api.kubectl("create", "namespace", job.namespace)
    job.kubectl("create", "serviceaccount", "default")
    environment = {
        **s3.environment(),
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",
        "COMPATIBILITY_CONTROL": str(control),
        **program.variables,
        "PATH": f"{program.venv}/bin:{program.variables.get('PATH', '/usr/bin:/bin')}",
        "PYTHONPATH": os.pathsep.join(filter(None, (str(SITE), program.variables.get("PYTHONPATH")))),
    }
    pods = PodsWithVolumes(job, directory, environment, program.files)
    store = {
        "path": f"s3://{s3.bucket}/{directory.name}",
        "s3": {"endpoint": s3.endpoint, "region": "us-east-1", "pathStyle": True},
    }
    checkpoint = {**program.spec.get("checkpoint", {}), **store}
    if not has_automatic_saves:
        checkpoint["automaticSaves"] = {"mode": "Disabled"}
    job.apply(**{**program.spec, "checkpoint": checkpoint, "watchdog": {"timeouts": {"stepSeconds": 600}}})
    kubelet = asyncio.create_task(pods.run())
    try:
        yield Run(job, pods, control)
        warnings = collect_warnings(job.events(), job.status())
        unjustified = list_unjustified(f"compatibility/{directory.name}", warnings, has_fault=bool(plan))
        assert not unjustified, "\n".join(unjustified)
    except AssertionError:
        print(pods.log(), json.dumps(job.status(), indent=1), sep="\n", flush=True)
        raise
    finally:
        kubelet.cancel()
        pods.stop()
        job.kubectl("delete", "dsj,pods", "--all", "--grace-period=0", "--force", "--wait=false")


def compare_losses(losses: Losses, reference: Losses) -> str:
    """Check that every step that both runs have reported has the same loss, and return the text for the table."""
    shared = losses.keys() & reference.keys()
    different = {key: (losses[key], reference[key]) for key in shared if set(losses[key]) != set(reference[key])}
    assert not different, f"the losses by rank and step differ: {dict(sorted(different.items(), key=str))}"
    steps = {step for _, step in shared}
    assert max(steps, default=0) > STEPS - SAVE_STEPS, "no loss was reported after the last restart"
    return f"equal in {len(steps)} of {STEPS} steps" if len(steps) < STEPS else "equal"


async def run_scenario(
    api: ApiServer, s3: S3Server, directory: Path, framework: Framework, program: Program
) -> AsyncIterator[str]:
    """Yield the result of each fault and of the comparison of losses. Raise AssertionError at the first that fails."""
    pause = {"node": framework.stepping_node, "save_step": SAVE_STEPS, "pause_step": 2 * SAVE_STEPS - 1}
    # The fourth attempt pauses only until its resume is verified.
    plan = {1: pause, 2: pause, 3: pause, 4: pause | {"pause_step": SAVE_STEPS - 2, "kills_save": True}}
    async with start_run(api, s3, directory / framework.name, program, plan) as run:
        for attempt, fault in enumerate(FAULTS, start=1):
            yield await run.recover(fault, attempt)
        losses = await run.read_losses(program.parse_losses)
    if not framework.is_deterministic:
        yield "not deterministic"
        return
    async with start_run(api, s3, directory / f"{framework.name}-reference", program, {}) as run:
        reference = await run.read_losses(program.parse_losses)
    yield compare_losses(losses, reference)
