"""The members of an ensemble stay different if a restarted script skips those that it has finished."""

import sys

import pytest

from tests.support.local_runs import call

pytest.importorskip("transformers")

SCRIPT = """
import os, pathlib
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Kill(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if member == 1 and state.global_step == 1 and state.is_world_process_zero and not os.path.exists("killed"):
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), 9)

for member in range(2):
    result = pathlib.Path(f"member-{member}/result")
    if result.exists():
        continue
    model = Model(4, 1)
    options = dict(max_steps=4, save_steps=4, report_to=[], disable_tqdm=True, use_cpu=True)
    trainer = Trainer(model, TrainingArguments(str(result.parent), **options), train_dataset=[{"x": torch.ones(4)}] * 8)
    trainer.add_callback(Kill)
    trainer.train()
    if trainer.is_world_process_zero():
        result.write_text(str(model.weight.tolist()))
"""


@pytest.mark.suite("frameworks")
def test_trainer_on_two_ranks_gets_one_restart_with_a_new_seed(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    launcher = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    job = call(tmp_path, "run", "--name", "job", "--max-restarts", "1", "--", sys.executable, *launcher, "train.py")
    assert job.returncode == 0 and "the startup hook ignored" not in job.stdout, job.stdout
    assert job.stdout.count("would repeat its random numbers") == 1, job.stdout
    assert len({path.read_text() for path in tmp_path.glob("member-*/result")}) == 2
