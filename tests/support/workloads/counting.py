"""A lightweight custom script that checkpoints the sum of its step numbers.

Usage: `counting.py STEPS STEP...`. In the first attempt, rank 0 stops after each STEP until it receives SIGCONT.
"""

import json
import os
import signal
import sys
import time

import torch.distributed as dist

from ciuic import checkpoint, progress


class Total:
    """The sum of all completed step numbers, including those of earlier attempts."""

    value = 0

    def state_dict(self) -> dict[str, int]:
        return {"value": self.value}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.value = state["value"]


def main(steps: int, *holds: int) -> None:
    dist.init_process_group("gloo")
    total = Total()
    for step in range(checkpoint.load(total) + 1, steps + 1):
        time.sleep(0.05)
        total.value += step
        progress.step(step, loss=float(total.value))
        if dist.get_rank() == 0:
            attempt = int(os.environ["CIUIC_ATTEMPT"])
            print(json.dumps({"kind": "step", "attempt": attempt, "step": step, "loss": total.value}), flush=True)
            if attempt == 1 and step in holds:
                os.kill(os.getpid(), signal.SIGSTOP)
        checkpoint.save(step, total, final=step == steps)
    if total.value != steps * (steps + 1) // 2:
        sys.exit(f"a step was lost or repeated: the sum is {total.value}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
