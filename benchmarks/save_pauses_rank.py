"""The rank of `save_pauses.py`. It trains, saves after each step, and writes the times to the working directory.

It imports no test helper, because those need the packages of this checkout.
"""

import json
import os
import shutil
import socket
import statistics
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch.distributed.checkpoint import state_dict_saver
from transformers import LlamaConfig, LlamaForCausalLM

from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.requested_saves.save_requests import Saver, save_requests
from ciuic.hook.requested_saves.schedule import FIRST_MEETING_STEPS
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import write_instruction
from ciuic.ipc.checkpoint_directory import Briefing
from ciuic.ipc.rank_env import RankEnv
from ciuic.ipc.save_requests import MIN_INTERVAL_ENV, OWN_PREFIX, RECORD_FILE, Orders
from ciuic.protocol.records import CheckpointId
from ciuic_api.training.snapshot_layout import BUFFERS

SAMPLES = 5
SAVES = BUFFERS + SAMPLES
"""The first saves allocate the memory that later ones reuse."""
TOKENS = 8
LAYERS = {"num_hidden_layers": 7, "num_attention_heads": 2}
SIZES: dict[str, dict[str, Any]] = {
    "large": LAYERS | {"vocab_size": 5000, "hidden_size": 1024, "intermediate_size": 2816},
    "tiny": LAYERS | {"vocab_size": 500, "hidden_size": 16, "intermediate_size": 16},
}

samples: dict[str, list[float]] = defaultdict(list)


def timed(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        began_at, cpu_began_at = time.monotonic(), time.process_time()
        result = function(*args, **kwargs)
        samples[name].append(time.monotonic() - began_at)
        samples[f"{name} CPU"].append(time.process_time() - cpu_began_at)
        return result

    return call


def time_plain_copies(tensors: list[torch.Tensor]) -> None:
    targets = [tensor.clone() for tensor in tensors]
    for _ in range(SAMPLES):
        timed("plain copy", torch._foreach_copy_)(targets, tensors)


def collect_state(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    state = dict(model.state_dict())
    for name, weight in model.named_parameters():
        state |= {f"{name}.{key}": tensor for key, tensor in optimizer.state[weight].items()}
    return state


def run_script(kind: str, size: str) -> None:
    """Play an adapter that offers automatic saves, and the agent that takes them."""
    here = Path.cwd()
    incoming = here / "saves/incoming"
    os.environ[MIN_INTERVAL_ENV] = "0"
    write_instruction(here, Briefing("uid"))
    write_instruction(here, processes.Reply(10**6), os.getpid())
    write_instruction(here, Orders(overhead_fraction=0.02, automatic_directory=str(incoming)))
    model = LlamaForCausalLM(LlamaConfig(**SIZES[size]))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    writers: dict[str, Callable[..., object]] = {
        "torch": torch.save,
        "safetensors": save_file,
        "sharded": lambda state, path: state_dict_saver.save(state, checkpoint_id=path, no_dist=True),
    }

    def save(directory: Path) -> Path:
        writers[kind](collect_state(model, optimizer), directory / "state")
        return directory

    vars(checkpoints.verification)["read_state"] = timed("digest", checkpoints.verification.read_state)
    save_requests.offer(Saver("benchmark", print, save))
    for step in range(1, FIRST_MEETING_STEPS + SAVES + 1):
        tokens = torch.randint(100, [1, TOKENS])
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step <= FIRST_MEETING_STEPS:
            save_requests.reach_boundary(step)
            continue
        timed("pause", save_requests.reach_boundary)(step)
        reported = processes.read_record(here, os.getpid()).saver.automatic
        assert reported is not None and reported.step == step and reported.digest is not None
        taken = incoming.with_name(f"{OWN_PREFIX}0") / str(CheckpointId(step, 1))
        os.renames(reported.directory, taken)
        (taken / RECORD_FILE).touch()

    shutil.rmtree(incoming.parent)
    for _ in range(SAMPLES):
        (here / "ordinary").mkdir()
        with checkpoints.nesting.hiding_saves():
            timed("ordinary", save)(here / "ordinary")
        shutil.rmtree(here / "ordinary")
    time_plain_copies(list(collect_state(model, optimizer).values()))


def run_trainer(size: str) -> None:
    from ciuic_trainer import __main__ as entry_point
    from ciuic_trainer.checkpoints import manager, snapshot
    from ciuic_trainer.commands.tokenize import Options, tokenize

    engines = []
    is_state_finite = timed("check", snapshot.is_state_finite)

    def check_state(engine: Any) -> Any:
        engines.append(engine)
        return is_state_finite(engine)

    vars(manager)["is_state_finite"] = check_state
    vars(snapshot)["compute_state_digests"] = timed("digest", snapshot.compute_state_digests)
    manager.CheckpointManager.save = timed("pause", manager.CheckpointManager.save)  # type: ignore[method-assign]
    tokenize([Path(__file__)], Path("tokens"), Options(held_out_every=0, vocabulary=300))
    training = {
        "data": {"path": str(Path("tokens").absolute())},
        "model": {"config": SIZES[size] | {"model_type": "llama"}},
        "steps": SAVES + 1,
        "sequenceLength": TOKENS,
        "microBatchSize": 1,
        "accumulation": {"steps": 1},
        "eval": {"everySteps": 0},
    }
    file = Path("training.json").absolute()
    file.write_text(json.dumps(training))
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    env = RankEnv(
        rank=0,
        world_size=1,
        local_rank=0,
        local_world_size=1,
        node_rank=0,
        master_addr="127.0.0.1",
        master_port=port,
        attempt=1,
        progress_file=file.with_name("progress-0"),
        messages_socket=file.with_name("messages"),
        memory_tier_dir=file.with_name("memory"),
        training_file=file,
        memory_every_steps=1,
    )
    os.environ |= env.to_environ()
    assert entry_point.main([], os.environ) == 0

    # The digest of the initial state belongs to no pause, and the last pause also waits for the checksum.
    digests = samples["digest"][-len(samples["check"]) :]
    samples["digest"] = [digest + check for digest, check in zip(digests, samples["check"], strict=True)]
    for seconds in samples.values():
        seconds.pop()
    time_plain_copies([tensor.detach() for tensor in snapshot._partitioned_tensors(engines[0]).values()])


def main(kind: str, size: str) -> None:
    if kind == "trainer":
        run_trainer(size)
    else:
        run_script(kind, size)
    results = {name: statistics.median(seconds[-SAMPLES:]) for name, seconds in samples.items()}
    results["first pause"] = samples["pause"][0]
    Path("results.json").write_text(json.dumps(results))
