"""Measures the CPU time that the startup hook adds: `make bench NAME=hook-overhead`.

The cost is smaller than the variation between two training runs, so the hook's calls are timed inside one run.
"""

import statistics
import tempfile
from pathlib import Path

from tests.support.processes.hooked import HookedAttempt

TRAINING = """
import os, pathlib, sys, threading, time, torch
from ciuic.hook.requested_saves.save_requests import Saver, save_requests
from ciuic.ipc import checkpoint_directory, processes, save_requests as records
from ciuic.ipc.attempt_directory import write_instruction

here = pathlib.Path.cwd()
write_instruction(here, checkpoint_directory.Briefing("uid"))
write_instruction(here, processes.Reply(10**6), os.getpid())
write_instruction(here, records.Orders(overhead_fraction=0.02))
torch.set_num_threads(1)
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
model, batch = torch.nn.TransformerEncoderLayer(128, 4, 512), torch.randn(64, 8, 128)
optimizer = torch.optim.AdamW(model.parameters())
samples = []

def timed(function):
    def call(*args):
        start = time.thread_time()
        function(*args)
        samples.append(time.thread_time() - start)
    return call

def train(steps):
    for step in steps:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        timed(save_requests.reach_boundary)(step)

save_requests.offer(Saver("benchmark", print, print))
train(range(1, 6))
samples.clear()
optimizers = sys.modules["torch.optim.optimizer"]
for hooks in (optimizers._global_optimizer_pre_hooks, optimizers._global_optimizer_post_hooks):
    ((key, hook),) = hooks.items()
    hooks[key] = timed(hook)
(monitor,) = (thread for thread in threading.enumerate() if thread.name == "ciuic-monitor")
monitor_clock = time.pthread_getcpuclockid(monitor.ident)
start, monitor_start = time.process_time(), time.clock_gettime(monitor_clock)
train(steps := range(6, 306))
step = (time.process_time() - start) / len(steps)
cost = (sum(samples) + time.clock_gettime(monitor_clock) - monitor_start) / len(steps)
print(f"Step: {step * 1e3:.1f} ms. Checks, heartbeat, orders for saves and monitor thread:", end=" ")
print(f"{cost * 1e3:.3f} ms per step ({cost / step:.2%}; target: 0.3 ms, {'met' if cost <= 3e-4 else 'missed'}).")
"""
STARTUP = "import time; print(time.process_time())"
DISCOVERY = """
import time
from ciuic.hook.entry_points import find_entry_points
start = time.process_time()
find_entry_points()
middle = time.process_time()
from importlib import metadata
metadata.entry_points()
own, standard, count = middle - start, time.process_time() - middle, len(list(metadata.distributions()))
print(
    f"Of that, finding adapters in {count} packages: {own * 1e3:.1f} ms (importlib.metadata: {standard * 1e3:.0f} ms)."
)
"""


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        attempt = HookedAttempt(Path(directory))
        print(attempt.run(TRAINING, LOCAL_RANK="0", GLOO_SOCKET_IFNAME="lo"), end="")
        with_hook = statistics.median(float(attempt.run(STARTUP, LOCAL_RANK="0")) for _ in range(5))
        without_hook = statistics.median(float(attempt.run(STARTUP, PYTHONPATH="")) for _ in range(5))
        print(f"Interpreter startup: {(with_hook - without_hook) * 1e3:.0f} ms more.")
        print(attempt.run(DISCOVERY), end="")
