"""Ray jobs with the real operator, two real agents and real Ray. Each pod has a loopback address of its own."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc.processes import read_records
from ciuic.system import procfs
from tests.component.agent.programs import IMITATED_VERL
from tests.support import WORKLOADS, environments
from tests.support.checkpoint_files import write_file
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("frameworks")

SMALL_NODE = "--num-cpus=1 --object-store-memory=80000000"
HEAD = "tiny-0-0"
WORKER = "tiny-1-1"


@dataclass
class RayJob:
    job: LiveJob
    pods: Pods
    directory: Path
    environment: dict[str, str]

    def use_environment(self, name: str) -> None:
        self.environment["PATH"] = f"{environments.install(name)}/bin:/usr/bin:/bin"

    def start(self, script: str, **spec: Any) -> None:
        self.job.apply(command=["bash", "-c", script], **spec)

    @property
    def driver(self) -> str:
        return f"python {WORKLOADS / 'ray_counter.py'} {self.directory}"

    def order(self, attempt: int, text: str) -> None:
        (self.directory / f"order-{attempt}").write_text(text)

    def read_pid(self, role: str, attempt: int) -> int | None:
        file = self.directory / f"{role}-1-attempt-{attempt}"
        return int(file.read_text()) if file.exists() else None

    async def find_actor(self, role: str, attempt: int) -> int:
        pid = await eventually(f"the {role} of attempt {attempt} works", lambda: self.read_pid(role, attempt))
        assert pid is not None
        return pid

    async def wait_for_failure(self, attempt: int) -> dict[str, Any]:
        history = await eventually("a failure", lambda: self.job.status().get("failureHistory", [])[attempt - 1 :])
        return dict(history[0])


@pytest.fixture
async def ray(operator: OperatorProcess, job: LiveJob, tmp_path: Path) -> AsyncIterator[RayJob]:
    environment = {
        "RAY_START_OPTIONS": SMALL_NODE,
        "RAY_HEAD_OPTIONS": "--include-dashboard=false",
        "RAY_memory_monitor_refresh_ms": "0",
        "RAY_raylet_start_wait_time_s": "120",
        "OMP_NUM_THREADS": "1",
    }
    pods = Pods(job, tmp_path, environment, None)
    pods.has_own_addresses = True
    instance = RayJob(job, pods, tmp_path, environment)
    instance.use_environment("ray")
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    yield instance
    kubelet.cancel()
    print(job.status())
    pods.stop()
    print(pods.log())


async def test_failures_name_the_actor_and_restart_ray_in_the_same_pods(ray: RayJob) -> None:
    ray.start(
        f"{ray.driver} 2>&1 | tee log", launchMode="Ray", ranksPerNode=2, watchdog={"timeouts": {"stepSeconds": 30}}
    )
    rollout = await ray.find_actor("rollout", 1)
    await eventually("the steps in the second pod count", lambda: ray.job.status().get("progress", {}).get("step"))
    pods = ray.job.uids()
    processes = [pid for agent in ray.pods.agents.values() for pid in agent.children()]
    assert b"RAY_AUTH_MODE=token" in procfs.read_file(ray.pods.agents[WORKER].children()[0], "environ")

    os.kill(rollout, signal.SIGKILL)
    await eventually("Ray replaces the actor", lambda: ray.read_pid("rollout", 1) != rollout)
    assert ray.job.status()["attempt"] == 1

    trainer = await ray.find_actor("trainer", 1)
    os.kill(trainer, signal.SIGKILL)
    failure = await ray.wait_for_failure(1)
    assert f"The Ray actor Trainer (pid {trainer}) died" in failure["cause"]
    assert failure["pod"] == WORKER and "rank" not in failure

    trainer = await ray.find_actor("trainer", 2)
    assert not any(map(procfs.is_running, processes))
    assert ray.job.uids() == pods  # Further failures without progress in the same pod may replace it.
    ray.order(2, "raise in trainer 1")
    failure = await ray.wait_for_failure(2)
    assert failure["cause"].startswith("ValueError: the reward is not a number")
    assert f"Trainer (pid {trainer}) raised" in failure["cause"] and failure["pod"] == WORKER

    rollout = await ray.find_actor("rollout", 3)
    os.kill(rollout, signal.SIGSTOP)
    failure = await ray.wait_for_failure(3)
    assert failure["reason"] == "Hang" and failure["pod"] == WORKER
    assert f"Rollout (pid {rollout}) is blocking" in failure["cause"]

    ray.order(4, "finish")
    await ray.job.wait_for_status("the job completes", state="Complete", attempt=4)


async def test_result_of_a_submitted_driver_is_awaited(ray: RayJob) -> None:
    del ray.environment["RAY_HEAD_OPTIONS"]
    ray.order(1, "raise in rollout 1")
    ray.order(2, "finish")
    ray.start(f"ray job submit --address=http://127.0.0.1:8265 --no-wait -- {ray.driver}", launchMode="Ray")
    failure = await ray.wait_for_failure(1)
    assert "The Ray actor Rollout" in failure["cause"] and failure["pod"] == WORKER
    await ray.job.wait_for_status("the job completes", state="Complete", attempt=2)
    assert ray.read_pid("trainer", 2)


@pytest.mark.parametrize("block", ["--block", ""])
async def test_script_that_starts_ray_completes(ray: RayJob, block: str) -> None:
    ray.environment |= {"RAY_AUTH_TOKEN": "secret"}
    common = f"--node-ip-address=$CIUIC_POD_IP --disable-usage-stats {SMALL_NODE}"
    script = f"""
        set -e
        export RAY_TMPDIR=$CIUIC_ATTEMPT_DIR
        if [ $NODE_RANK = 0 ]; then
          ray start --head --port=$MASTER_PORT --include-dashboard=false {common}
          RAY_ADDRESS=$MASTER_ADDR:$MASTER_PORT {ray.driver}
        else
          until ray start --address=$MASTER_ADDR:$MASTER_PORT {block} {common}; do sleep 1; done
        fi
    """
    ray.start(script, launchMode="PerNode" if block else "Auto")
    await ray.find_actor("trainer", 1)
    await eventually("the steps count", lambda: ray.job.status().get("progress", {}).get("step"))
    ray.order(1, "finish")
    status = await ray.job.wait_for_status("the job completes", state="Complete", attempt=1)
    assert "The Ray driver exited successfully" in status["message"]


async def test_suspension_stops_the_driver_before_its_actors(ray: RayJob) -> None:
    ray.start(ray.driver, launchMode="Ray")
    await ray.find_actor("trainer", 1)
    ray.start(ray.driver, launchMode="Ray", runPolicy={"suspend": True})
    status = await ray.job.wait_for_status("the job is suspended", state="Suspended")
    assert not status.get("failureHistory")


async def test_image_without_ray_gets_a_clear_error(ray: RayJob) -> None:
    ray.job.apply(command=[sys.executable, "driver.py"], launchMode="Ray")
    assert "has no package ray. Install ray[default]" in (await ray.wait_for_failure(1))["cause"]


TRAINER_IN_SECOND_POD = """
import os, pathlib, time, types, ray

class Runner:
    def __init__(self, directory):
        self.directory = directory

    def fit(self):
        from verl.trainer.ppo.ray_trainer import RayPPOTrainer
        from verl.utils.tracking import Tracking

        trainer = RayPPOTrainer()
        settings = types.SimpleNamespace(default_local_dir=self.directory, save_freq=2, resume_mode="auto")
        trainer.config = types.SimpleNamespace(trainer=settings)
        trainer._load_checkpoint()
        for trainer.global_steps in range(1, 4):
            if trainer.global_steps == 2:
                path = pathlib.Path(self.directory, "global_step_2")
                path.mkdir(parents=True)
                (path / "state.bin").write_text("weights")
                trainer._save_checkpoint()
            Tracking().log({"actor/pg_loss": 0.5}, trainer.global_steps)
        time.sleep(3600)

ray.init()
(other,) = {node["NodeManagerAddress"] for node in ray.nodes()} - {os.environ["MASTER_ADDR"]}
trainer = ray.remote(resources={f"node:{other}": 0.01})(Runner).remote(os.environ["OUTPUT"])
ray.get(trainer.fit.remote())
"""


async def test_trainer_in_the_second_pod_reports_its_steps_and_saves_in_all_pods(ray: RayJob) -> None:
    for name, code in IMITATED_VERL.items():
        write_file(ray.directory / "lib" / name, code)
    write_file(ray.directory / "driver.py", TRAINER_IN_SECOND_POD)
    ray.environment |= {"PYTHONPATH": str(ray.directory / "lib"), "OUTPUT": str(ray.directory / "output")}
    ray.start(
        f"python {ray.directory}/driver.py", launchMode="Ray", checkpoint={"directory": ray.environment["OUTPUT"]}
    )
    await ray.job.wait_for_status("the trainer's step is shown", step=3, loss="0.5000")
    await eventually(
        "the save is complete", lambda: ray.job.status()["checkpoints"].get("lastCheckpoint", {}).get("step") == 2
    )
    records = read_records(ray.pods.agents[HEAD].scratch / "attempt-1")
    (save,) = (record.checkpoints.save for record in records if record.checkpoints.updated_at)
    assert save is not None and save.scope.value == "job"
