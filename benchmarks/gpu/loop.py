"""A plain training loop, which writes the mean seconds of a step to a file: `python loop.py ROWS_FILE WIDTH STEPS OUT`.

The first run finds the batch size at which a step takes 20 ms, and leaves it in ROWS_FILE for the next. The loop reads
each loss, as one that logs it does, so the GPU cannot hide all time that the host spends in the hook.
"""

import sys
import time
from pathlib import Path

import torch

TARGET_SECONDS = 0.02
LAYERS = 16
ROWS_MULTIPLE = 64


def _measure(rows_file: Path, width: int, steps: int) -> float:
    layers = (torch.nn.Linear(width, width, device="cuda", dtype=torch.bfloat16) for _ in range(LAYERS))
    model = torch.nn.Sequential(*layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)

    def time_steps(rows: int, count: int) -> float:
        batch = torch.randn(rows, width, device="cuda", dtype=torch.bfloat16)
        times = []
        for _ in range(count + 1):  # The first step is not timed.
            loss = (model(batch) - batch).square().mean()
            torch.autograd.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            loss.item()
            times.append(time.perf_counter())
        return (times[-1] - times[0]) / count

    if not rows_file.exists():
        rows = width
        for _ in range(3):
            rows = max(1, round(rows * TARGET_SECONDS / time_steps(rows, 3) / ROWS_MULTIPLE)) * ROWS_MULTIPLE
        rows_file.write_text(str(rows))
    rows = int(rows_file.read_text())
    time_steps(rows, max(1, steps // 4))  # The GPU's clock settles, and the hook does its first checks.
    return time_steps(rows, steps)


if __name__ == "__main__":
    Path(sys.argv[4]).write_text(str(_measure(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))))
