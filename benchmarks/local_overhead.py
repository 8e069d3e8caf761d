"""Compares `deepseekjob run` with plain torchrun: `make bench NAME=local-overhead`.

One rank uses one core, as the host process of a GPU does. The two commands take turns, and each figure is a median.
"""

import json
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

ROUNDS = 5
TRAINING = """
import json, time, torch
torch.set_num_threads(1)
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.TransformerEncoderLayer(256, 4, 1024))
optimizer = torch.optim.AdamW(model.parameters())
times = []
for _ in range(100):
    model(torch.randn(128, 8, 256)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    times.append(time.time())
with open("times", "w") as file:
    json.dump(times, file)
torch.distributed.destroy_process_group()
"""
TORCHRUN = ("torchrun", "--nproc-per-node", "1", "train.py")
COMMANDS = {"torchrun": TORCHRUN, "deepseekjob run": ("deepseekjob", "run", "--", *TORCHRUN)}


def measure_seconds(command: tuple[str, ...]) -> tuple[float, float]:
    """Return the time to the end of the first step, and the mean time of the other steps."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "train.py").write_text(TRAINING)
        started_at = time.time()
        subprocess.run(command, cwd=directory, check=True, capture_output=True)
        times = json.loads(Path(directory, "times").read_text())
    return times[0] - started_at, (times[-1] - times[0]) / (len(times) - 1)


def main() -> None:
    rounds = [{name: measure_seconds(command) for name, command in COMMANDS.items()} for _ in range(ROUNDS)]
    for name in COMMANDS:
        start_seconds = statistics.median(each[name][0] for each in rounds)
        steps = [1000 * each[name][1] for each in rounds]
        print(
            f"{name}: first step after {start_seconds:.1f} s, then {statistics.median(steps):.1f} ms per step"
            f" ({min(steps):.1f} to {max(steps):.1f})"
        )
