"""Tests the startup hook with the real frameworks. They share one process, because importing them is slow."""

import json
from typing import Any

import pytest

from tests.support.processes.hooked import HookedAttempt

SCRIPT = """
import json, os, pathlib, pickle, sys, time, warnings
import torch, transformers, deepspeed
from ciuic.hook import activity, registration
from ciuic.ipc import flight_recorder
from ciuic.ipc.progress import ProgressReader

registration.SAMPLE_SECONDS = 0.01
reader, seen = ProgressReader(pathlib.Path("progress-0")), {}

def observe(name):
    record = reader.read()
    seen[name] = [record.source.name, record.phase.value, record.first_step, record.step]

def changes(counter, work):
    target, deadline = getattr(reader.read_activity(), counter) + 3, time.monotonic() + 60
    while getattr(reader.read_activity(), counter) < target and time.monotonic() < deadline:
        work()
    return getattr(reader.read_activity(), counter) >= target

class Model(torch.nn.Linear):
    def forward(self, x, labels=None):
        if not self.training:
            observe("eval")
        return {"loss": super().forward(x).square().mean()}

class Trainer(transformers.Trainer):
    def _save_rng_state(self, *args):
        observe("save")
        super()._save_rng_state(*args)

model, x = torch.nn.Linear(2, 2), torch.ones(1, 2)
optimizers = [torch.optim.SGD([parameter], lr=0.1) for parameter in model.parameters()]
for optimizer in optimizers:
    optimizer.step()  # A script does this to create the state that it then loads.
seen["dummy"] = reader.read() is not None
model(x).sum().backward()
for optimizer in optimizers * 3:
    optimizer.step()
observe("plain")
seen["plain_rate"] = reader.read().learning_rate
seen["forward"] = changes("forward_passes", lambda: model(x))

data = [{"x": x[0], "labels": 0}] * 16
for steps, resume in ((2, None), (4, True)):
    arguments = transformers.TrainingArguments(
        "out", max_steps=steps, save_steps=2, eval_strategy="steps", logging_steps=2, gradient_accumulation_steps=2,
        use_cpu=True, report_to=[],
    )
    Trainer(Model(2, 2), arguments, train_dataset=data, eval_dataset=data).train(resume)
observe("trainer")
seen["losses"] = [reader.read().loss, reader.read().eval_loss]
seen["named"] = list(reader.read_values())
seen["optimizer"] = [reader.read().learning_rate, reader.read().gradient_norm, reader.read().total_steps]

seen["pickled"] = pickle.loads(pickle.dumps((torch.save, torch.load))) == (torch.save, torch.serialization.load)

graphs = []
def backend(graph, _inputs):
    graphs.append(graph)
    return graph
activity._probe.poll()
with warnings.catch_warnings():
    warnings.filterwarnings("error", message=".*global hooks")
    for target in (lambda x: model(x), model):
        compiled = torch.compile(target, backend=backend, fullgraph=True)
        seen["compiled"] = changes("forward_passes", lambda: compiled(x))

class Decay(torch.optim.Optimizer):
    def step(self):
        self.param_groups[0]["params"][0].mul_(0.5)
decay = Decay([torch.ones(2)], {})
from ciuic.adapters import wrap
wrap(Decay, "step", lambda original, optimizer: original(optimizer))
compiled_step = torch.compile(lambda: decay.step(), backend=backend, fullgraph=True)
for _ in range(3):
    compiled_step()
seen["graphs"] = len(graphs)

os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
seen["collectives"] = changes("collectives", lambda: torch.distributed.all_reduce(x))
dump = pathlib.Path("progress-0-collectives")
flight_recorder.request_dump(dump)
while not dump.exists():
    time.sleep(0.01)
seen["dump"] = "all_reduce" in dump.read_text()

sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # It would run a compiler.
config = {
    "train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "zero_optimization": {"stage": 3, "sub_group_size": 1, "reduce_bucket_size": 100},
}
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)
engine.global_steps = 50
for _ in range(4):
    engine.backward(engine(x).sum())
    engine.step()
observe("deepspeed")
torch.distributed.destroy_process_group()
pathlib.Path("seen.json").write_text(json.dumps(seen))
"""


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory) -> Any:
    attempt = HookedAttempt(tmp_path_factory.mktemp("attempt"))
    output = attempt.run(SCRIPT, DS_ACCELERATOR="cpu", OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo")
    assert "DeepSeekJob:" not in output
    return json.loads((attempt.directory / "seen.json").read_text())


def test_step_before_the_first_backward_pass_is_not_training(seen: Any) -> None:
    assert not seen["dummy"]


def test_alternating_optimizers_count_as_one_step(seen: Any) -> None:
    assert seen["plain"] == ["COUNTED", "step", 0, 3]
    assert seen["plain_rate"] == 0.1


def test_resumed_trainer_reports_steps_phases_and_losses(seen: Any) -> None:
    """The second call of `train` is a stage that begins at the job's step 2."""
    assert seen["eval"] == ["FRAMEWORK", "eval", 4, 6]
    assert seen["save"] == ["FRAMEWORK", "checkpoint", 4, 6]
    assert seen["trainer"] == ["FRAMEWORK", "script", 4, 6]
    assert all(loss > 0 for loss in seen["losses"])
    learning_rate, gradient_norm, total_steps = seen["optimizer"]
    assert 0 <= learning_rate < 1e-3 and gradient_norm > 0 and total_steps == 6
    assert seen["named"] == ["epoch"], "timings and duplicates of the standard metrics are left out"


def test_zero3_reports_the_engine_step(seen: Any) -> None:
    assert seen["deepspeed"] == ["FRAMEWORK", "step", 50, 52]


def test_forward_passes_and_collectives_are_activity(seen: Any) -> None:
    assert seen["forward"] and seen["compiled"] and seen["collectives"]


def test_compiled_code_is_neither_split_nor_recompiled(seen: Any) -> None:
    assert seen["graphs"] == 3


def test_wrapped_functions_can_be_pickled(seen: Any) -> None:
    assert seen["pickled"]


def test_flight_recorder_is_served(seen: Any) -> None:
    assert seen["dump"]
