"""Tests the Megatron adapter with the shapes that older versions and forks have.

The suite `frameworks` runs the real one.
"""

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ciuic.hook.adapters import distributed_checkpoint, megatron
from ciuic.ipc import checkpoint_directory as records
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import write_instruction
from ciuic.ipc.checkpoint_directory import Observations, Scope, TrainingStage
from ciuic_agent.saves.patterns import is_read_by_range
from tests.support.processes.hooked import HookedAttempt

GLOBAL_VARS = """
import json, os, types
args = types.SimpleNamespace(**json.loads(os.environ["ARGUMENTS"]))
def get_args():
    return args
"""
CHECKPOINTING = """
import types
from .global_vars import args
finalizers = []
def schedule_async_save(async_request):
    pass
def save_checkpoint(iteration, model):
    if args.async_save:
        schedule_async_save(types.SimpleNamespace(add_finalize_fn=finalizers.append))
"""
TRAINING = """
from .global_vars import args
def setup_model_and_optimizer():
    args.iteration = 4 if args.load == "out" or args.load.endswith("/out") else 0
def train_step():
    pass
def training_log(loss_dict, total_loss_dict, learning_rate, iteration):
    pass
"""
FORK = """
import json, os, pathlib
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import write_instruction
write_instruction(pathlib.Path.cwd(), processes.Reply(10**6), os.getpid())
from megatron.training.checkpointing import finalizers, save_checkpoint
from megatron.training.global_vars import args
from megatron.training.training import setup_model_and_optimizer, train_step, training_log
if "OWN_LOOP" not in os.environ:
    setup_model_and_optimizer()
    train_step()
    training_log({"lm loss": 2.5}, {}, 0.1, args.iteration + 1)
save_checkpoint(args.iteration + 1, None)
for finalize in finalizers if "FINALIZES" in os.environ else ():
    finalize()
print(json.dumps(vars(args)))
"""
DEFAULTS = {"save": "out", "load": "base", "train_iters": 5, "iteration": 0, "ckpt_step": None} | dict.fromkeys(
    ("async_save", "finetune", "no_load_optim", "no_load_rng", "no_save_optim", "no_save_rng"), False
)


class Fork(HookedAttempt):
    """A script that has its own loop and imports Megatron's functions by name."""

    def __init__(self, directory: Path, checkpointing: str = CHECKPOINTING) -> None:
        super().__init__(directory)
        for name, code in {"global_vars": GLOBAL_VARS, "checkpointing": checkpointing, "training": TRAINING}.items():
            self.add_module(f"megatron/training/{name}.py", code)
        write_instruction(directory, records.Briefing("uid"))

    def restore(self) -> None:
        stage = TrainingStage("restored", megatron.NAME, str(self.directory / "out"), step=4)
        stage = replace(stage, checkpoint=str(self.directory / "out/iter_0000004"))
        write_instruction(self.directory, records.Briefing("uid", (stage,)))

    def train(self, *switches: str, **arguments: object) -> tuple[Observations, dict[str, Any]]:
        """Return the observations, and the arguments after the run. `switches` are variables that the script reads."""
        variables = dict.fromkeys(switches, "1") | {"LOCAL_RANK": "0", "ARGUMENTS": json.dumps(DEFAULTS | arguments)}
        output = self.run(FORK, exit_code=0, name="train.py", **variables)
        assert "ignored" not in output
        (record,) = processes.read_records(self.directory)
        return record.checkpoints, json.loads(output.splitlines()[-1])


def test_a_first_start_keeps_its_arguments(tmp_path: Path) -> None:
    fork = Fork(tmp_path)
    seen, arguments = fork.train(finetune=True, no_load_optim=True)
    assert arguments == DEFAULTS | {"finetune": True, "no_load_optim": True}
    assert seen.findings == ()
    assert seen.save is not None
    assert (seen.save.path, seen.save.scope, seen.save.step) == (str(tmp_path / "out/iter_0000001"), Scope.RANK, 1)
    progress = fork.readers[0].read()
    assert progress is not None and (progress.step, progress.loss, progress.total_steps) == (1, 2.5, 5)


@pytest.mark.parametrize("first_start", [{"ckpt_step": 7}, {"load": "out", "finetune": True}])
def test_a_restart_loads_all_of_its_own_checkpoint(tmp_path: Path, first_start: dict[str, Any]) -> None:
    fork = Fork(tmp_path)
    fork.restore()
    seen, arguments = fork.train(no_load_optim=True, no_load_rng=True, **first_start)
    assert arguments == DEFAULTS | {"load": str(tmp_path / "out"), "iteration": 4}
    assert (seen.first_steps, seen.stage_is_running) == ({"restored": 4}, False)


@pytest.mark.parametrize("name", ["no_load_optim", "no_load_rng", "no_save_optim"])
def test_a_flag_that_applies_to_the_own_checkpoint_only_warns(tmp_path: Path, name: str) -> None:
    fork = Fork(tmp_path)
    fork.restore()
    seen, arguments = fork.train(load="out", **{name: True})
    assert arguments[name]
    assert [(item.remedy, item.affects_resume) for item in seen.findings] == [
        (f"Remove --{name.replace('_', '-')}.", True)
    ]


def test_a_missing_save_directory_warns(tmp_path: Path) -> None:
    seen, _ = Fork(tmp_path).train(save=None)
    assert "--save is not set" in seen.findings[0].cause


@pytest.mark.parametrize("is_finalized", [False, True])
def test_an_asynchronous_save_finishes_with_its_finalization(tmp_path: Path, is_finalized: bool) -> None:
    seen, _ = Fork(tmp_path).train("FINALIZES" if is_finalized else "WAITS", async_save=True)
    assert (seen.save is not None, not seen.open_saves) == (is_finalized, is_finalized)


def test_without_the_scheduling_function_the_directory_is_kept_and_saves_are_inferred(tmp_path: Path) -> None:
    seen, _ = Fork(tmp_path, CHECKPOINTING.replace("schedule_async_save", "schedule")).train(async_save=True)
    assert (seen.stages[0].directory, seen.reports_saves, seen.save) == (str(tmp_path / "out"), False, None)
    assert "schedule_async_save" in seen.findings[0].cause


def test_a_program_with_its_own_setup_may_add_files_to_a_save(tmp_path: Path) -> None:
    seen, _ = Fork(tmp_path).train("OWN_LOOP")
    assert seen.directories == (str(tmp_path / "out"),)
    assert seen.save is not None and seen.save.scope is Scope.FILES


def test_only_shards_are_fetched_in_ranges() -> None:
    paths = ("step-3/__12_0.distcp", "step-3/.metadata", "iter_0000003/common.pt")
    assert [path for path in paths if re.search(distributed_checkpoint.ADAPTER.ranged_files or "", path)] == [paths[0]]
    assert is_read_by_range("step-3/__12.metadata")
    assert is_read_by_range(paths[0]) and not is_read_by_range(paths[0], (distributed_checkpoint.ADAPTER.name,))
