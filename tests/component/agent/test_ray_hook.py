"""Tests what the hook reports in a Ray job, in one process and without a cluster."""

import json
import textwrap
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc import checkpoint_directory as records
from ciuic.ipc import ray_cluster
from ciuic.ipc.attempt_directory import write_instruction
from tests.component.agent.programs import IMITATED_VERL
from tests.support import WORKLOADS, environments
from tests.support.processes.hooked import HookedAttempt

PROLOGUE = """
import dataclasses, json, os, pathlib, types
from unittest.mock import Mock
from ciuic import progress
from ciuic.hook.observations import stage_files
from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.heartbeats import heartbeats
from ciuic.ipc import checkpoint_directory as records, processes
from ciuic.ipc.attempt_directory import write_instruction

here, Namespace = pathlib.Path.cwd(), types.SimpleNamespace
write_instruction(here, processes.Reply(10**6), os.getpid())

def observe():
    record = progress.get_writer().current
    seen = {"step": record.step, "source": record.source.name, "loss": record.loss}
    print("SEEN", json.dumps(dataclasses.asdict(checkpoints.record.observations) | seen))
"""
ACTOR = """
checkpoints.begin_stage("Megatron", "out")
heartbeats.begin_training(here, 40)
heartbeats.complete_batch(41)
with checkpoints.saving("out/iter_41", records.Scope.JOB, step=41):
    observe()
observe()
"""


def run(attempt: HookedAttempt, code: str, *stages: records.TrainingStage) -> list[dict[str, Any]]:
    ray_cluster.get_directory(attempt.directory).mkdir(exist_ok=True)
    write_instruction(attempt.directory, records.Briefing("uid", stages))
    variables = {ray_cluster.MEMBER_ENV: ray_cluster.NODE, "CIUIC_ATTEMPT": "1", "RANK": "0", "LOCAL_RANK": "0"}
    output = attempt.run(PROLOGUE + textwrap.dedent(code), name="train.py", exit_code=0, **variables)
    assert "hook ignored" not in output and not attempt.read_workers()
    return [json.loads(line[5:]) for line in output.splitlines() if line.startswith("SEEN ")]


def test_actor_reports_neither_stages_nor_real_steps_nor_whole_checkpoints(tmp_path: Path) -> None:
    _, seen = run(HookedAttempt(tmp_path), ACTOR)
    assert (seen["stages"], seen["first_steps"], seen["local_rank"]) == ([], {}, None)
    assert (seen["step"], seen["source"]) == (1, "COUNTED")
    assert (seen["save"]["scope"], seen["save"]["step"]) == ("files", None)


def test_trainer_speaks_for_its_actors(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path)
    for name, code in IMITATED_VERL.items():
        attempt.add_module(name, code)
    trainer = """
        from verl.trainer.ppo.ray_trainer import RayPPOTrainer
        from verl.utils.tracking import Tracking
        trainer = RayPPOTrainer()
        trainer.config = Namespace(trainer=Namespace(default_local_dir="out", save_freq=2, resume_mode="disable"))
        trainer.global_steps = 10
        trainer._load_checkpoint()
        for trainer.global_steps in range(11, 14):
            if trainer.global_steps == 12:
                trainer._save_checkpoint()
            Tracking().log({"actor/pg_loss": 0.5}, trainer.global_steps)
        observe()
    """
    (seen,) = run(attempt, trainer)
    assert (seen["step"], seen["source"], seen["loss"]) == (13, "FRAMEWORK", 0.5)
    assert list(seen["first_steps"].values()) == [10]
    expected = {
        "path": f"{tmp_path}/out/global_step_12",
        "scope": "job",
        "step": 12,
        "kept": [],
        "observed_step": 12,
    }
    assert seen["save"].items() >= expected.items()
    assert ["trainer.resume_mode" in finding["cause"] for finding in seen["findings"]] == [True]
    assert [(seen["open_saves"], seen["save"]) for seen in run(attempt, ACTOR)] == [([], None)] * 2


VERL = """
import hydra
from ciuic.ipc import save_requests
from verl.trainer.ppo.v1.trainer_sync import PPOTrainerSync
from verl.utils.tracking import Tracking

def load(*overrides):
    trainer = object.__new__(PPOTrainerSync)
    with hydra.initialize_config_module("verl.trainer.config", version_base=None):
        trainer.config = hydra.compose("ppo_trainer", ["trainer.default_local_dir=out", *overrides])
    trainer.use_critic, trainer.trainer_mode, trainer.total_training_steps = False, "sync", 100
    trainer.actor_rollout_wg, trainer.train_dataloader = Mock(), Mock(state_dict=dict)
    trainer.checkpoint_callback = Mock(on_save=lambda **_: observe())
    trainer._load_checkpoint()
    return trainer

def log(step):
    Tracking("project", "experiment", []).log(data={"actor/pg_loss": 0.25}, step=step)
    observe()

trainer = load(
    "trainer.save_freq=1", "trainer.resume_mode=resume_path", "trainer.resume_from_path=initial/global_step_1"
)
trainer.global_steps += 1
trainer._save_checkpoint()
log(6)
trainer.config.actor_rollout_ref.actor.checkpoint.async_save = True
trainer.global_steps += 1
trainer._save_checkpoint()
log(7)
(here / "out/latest_checkpointed_iteration.txt").write_text("7")
log(8)
write_instruction(here, save_requests.Orders(request_id="first"))
PPOTrainerSync.step = lambda self: None
trainer = load("trainer.save_freq=50")
trainer.global_steps += 1
trainer.step()
observe()
load("trainer.resume_mode=disable", "actor_rollout_ref.actor.checkpoint.save_contents=[model,extra]")
observe()
"""


@pytest.mark.suite("frameworks")
def test_real_save_and_load_methods_of_the_v1_trainer_of_verl(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path, environments.install("verl") / "bin/python")
    restored = records.TrainingStage("earlier", "verl", f"{tmp_path}/out", 0, f"{tmp_path}/out/global_step_5", 5)
    in_callback, saved, _, writing, written, _, requested, misconfigured = run(attempt, VERL, restored)
    assert in_callback["first_steps"] == {"earlier": 5} and in_callback["save"] is None
    assert (saved["step"], saved["loss"], saved["save"]["step"], saved["save"]["scope"]) == (6, 0.25, 6, "job")
    assert (writing["save"]["step"], written["save"]["step"], written["findings"]) == (6, 7, [])
    assert requested["save"]["step"] == requested["step"] > 7
    causes = [finding["cause"] for finding in misconfigured["findings"]]
    assert all(name in cause for name, cause in zip(("save_freq", "disable", "lacks optimizer"), causes, strict=True))


VERL_LOOP = """
import ray, runpy, shutil
program = runpy.run_path(os.environ["PROGRAM"])
ray.init(num_cpus=2, include_dashboard=False, object_store_memory=80_000_000)

def start_worker():
    worker = program["Worker"](0)
    def as_task(method):
        return Namespace(remote=lambda *args: ray.put(method(*args)))
    return Namespace(update=as_task(worker.update), save=as_task(worker.save), load=as_task(worker.load))

def fit():
    overrides = ["trainer.total_training_steps=4", "trainer.save_freq=2", "trainer.default_local_dir=out"]
    program["TaskRunner"]().run([start_worker()], overrides)
    observe()

fit()
shutil.rmtree("out/global_step_4")
stage = checkpoints.record.observations.stages[0]
restored = dataclasses.replace(stage, checkpoint=f"{here}/out/global_step_2", step=2)
write_instruction(here, records.Briefing("uid", (restored,)))
stage_files.get_stages_file().unlink()
checkpoints.reset()
fit()
"""


@pytest.mark.suite("frameworks")
def test_real_loop_of_the_v1_trainer_of_verl_continues_exactly(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path, environments.install("verl") / "bin/python")
    write_instruction(tmp_path, records.Briefing("uid"))
    variables = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "PROGRAM": str(WORKLOADS / "verl_trainer.py")}
    variables |= {"RAY_AUTH_MODE": "disabled", "RAY_raylet_start_wait_time_s": "120"}
    output = attempt.run(PROLOGUE + VERL_LOOP, name="train.py", exit_code=0, **variables)
    first, second = (json.loads(line[5:]) for line in output.splitlines() if line.startswith("SEEN "))
    assert [[*seen["first_steps"].values()] for seen in (first, second)] == [[0], [2]]
    for seen in (first, second):
        assert (seen["step"], seen["source"], seen["save"]["step"]) == (4, "FRAMEWORK", 4)
        assert (seen["findings"], seen["stage_is_running"]) == ([], False)
    assert first["loss"] == second["loss"] > 0
