"""A plain loop for one GPU that saves and loads out/last.pt, and knows nothing about DeepSeekJob.

Usage: `cuda_loop.py FAULT [BACKEND]`. The fault is `none` or a key of FAULTS, and happens once, between two saves.
With a backend, torch.compile compiles the model. Each start appends what it has done to starts.jsonl.
"""

import ctypes
import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

STEPS, SAVE_STEPS, FAULT_STEP = 30, 10, 17
WIDTH = 64
os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"  # Deterministic algorithms require it.

import torch  # noqa: E402


def fail_assertion():
    torch.nn.functional.embedding(torch.tensor([WIDTH], device="cuda"), model[0].weight).sum().item()


def exhaust_memory():
    # The limit makes PyTorch refuse at once. With expandable segments, it would first fill a GPU that others use.
    torch.cuda.set_per_process_memory_fraction(0.5)
    torch.empty(2 * torch.cuda.get_device_properties(0).total_memory, dtype=torch.uint8, device="cuda")


def block_stream():
    """Wait for a stream that never finishes. Unlike an endless kernel, a host function takes no time from others."""
    stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
    while True:  # A signal can end the sleep.
        assert ctypes.CDLL("libcuda.so.1").cuLaunchHostFunc(stream, ctypes.CDLL(None).sleep, ctypes.c_void_p(600)) == 0
        torch.cuda.synchronize()


FAULTS = {
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "assertion": fail_assertion,
    "memory": exhaust_memory,
    "hang": block_stream,
}


def record_start():
    weights = repr([weight.tolist() for weight in model.parameters()])
    counters = sys.modules["torch._dynamo.utils"].counters
    record = {
        "first_step": first_step,
        "weights": hashlib.sha256(weights.encode()).hexdigest(),
        "graphs": counters["stats"]["unique_graphs"],
    }
    with Path("starts.jsonl").open("a") as file:
        print(json.dumps(record), file=file)


fault, *backend = sys.argv[1:]
torch.use_deterministic_algorithms(True)
torch.utils.deterministic.fill_uninitialized_memory = False  # The simulator does not compute that kernel.
torch.manual_seed(0)
layers = torch.nn.Linear(WIDTH, WIDTH), torch.nn.LayerNorm(WIDTH), torch.nn.GELU(), torch.nn.Linear(WIDTH, WIDTH)
model = torch.nn.Sequential(*layers).cuda()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
save = Path("out/last.pt")
first_step = 0
if save.exists():
    state = torch.load(save)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    torch.cuda.set_rng_state(state["random"])
    first_step = state["step"]
forward = torch.compile(model, backend=backend[0], fullgraph=True) if backend else model

for step in range(first_step + 1, STEPS + 1):
    batch = torch.randn(32, WIDTH, device="cuda")
    optimizer.zero_grad()
    loss = (forward(batch) - batch.sin()).square().mean()
    loss.backward()
    optimizer.step()
    print(f"step {step} loss {loss.item():.4f}", flush=True)
    time.sleep(0.1)  # The hook samples the loop while it runs.
    if step % SAVE_STEPS == 0:
        save.parent.mkdir(exist_ok=True)
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        torch.save(state | {"random": torch.cuda.get_rng_state()}, save)
    if step == FAULT_STEP and fault != "none" and not Path("faulted").exists():
        Path("faulted").touch()
        record_start()
        FAULTS[fault]()
record_start()
