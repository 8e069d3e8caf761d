"""Measures the CPU time that the startup hook adds: `make bench NAME=hook-overhead`.

The cost is smaller than the variation between two training runs, so the hook's calls are timed inside one run.
"""

import statistics
import tempfile
from pathlib import Path

from tests.support.processes.hooked import HookedAttempt

TRAINING = """
import sys, threading, time, torch
torch.set_num_threads(1)
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
model, batch = torch.nn.TransformerEncoderLayer(128, 4, 512), torch.randn(64, 8, 128)
optimizer = torch.optim.AdamW(model.parameters())
hooks = sys.modules["torch.optim.optimizer"]._global_optimizer_post_hooks
((key, hook),) = hooks.items()
samples = []

def timed_hook(*args):
    start = time.thread_time()
    hook(*args)
    samples.append(time.thread_time() - start)

def train(steps):
    for _ in range(steps):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()

train(5)
hooks[key] = timed_hook
(monitor,) = (thread for thread in threading.enumerate() if thread.name == "ciuic-monitor")
monitor_clock = time.pthread_getcpuclockid(monitor.ident)
start, monitor_start = time.process_time(), time.clock_gettime(monitor_clock)
train(300)
step = (time.process_time() - start) / len(samples)
cost = (sum(samples) + time.clock_gettime(monitor_clock) - monitor_start) / len(samples)
print(f"Step: {step * 1e3:.1f} ms. Heartbeat and monitor thread: {cost * 1e3:.3f} ms per step ({cost / step:.2%}).")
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
