"""A loop without PyTorch whose state is the sum of its step numbers, so a lost or repeated step changes its result.

CONTROL is the TEST_DIRECTORY. The loop runs up to the step in the file CONTROL/limit, and waits there until
CONTROL/end exists. Each rank saves at a few steps, at its end and on request, and loads the newest save that it finds.
It appends its first step to CONTROL/starts-RANK and each step to CONTROL/steps-RANK, and writes its sum to
CONTROL/result-RANK. If CONTROL/hang exists, the first attempt hangs.
"""

import os
import time
from functools import partial
from pathlib import Path

from ciuic import progress
from ciuic.saves import save_if_requested

SAVED_STEPS = (10, 20, 30)
STEP_SECONDS = 0.02


def save(output: Path, step: int, total: int) -> Path:
    directory = output / f"step-{step}"
    directory.mkdir(parents=True, exist_ok=True)
    (directory / f"sum-{os.environ['RANK']}").write_text(f"sum {total}")
    (directory / ".complete").touch()
    return directory


def append_line(path: Path, step: int) -> None:
    with path.open("a") as file:
        print(step, file=file)


def main(control: Path) -> None:
    rank = os.environ["RANK"]
    output = Path(os.environ["CIUIC_CHECKPOINT_DIR"])
    step = max((int(marker.parent.name.removeprefix("step-")) for marker in output.glob("*/.complete")), default=0)
    total = 0
    if step > 0:
        total = int((output / f"step-{step}/sum-{rank}").read_text().removeprefix("sum "))
        progress.restored(step)
    append_line(control / f"starts-{rank}", step)

    while True:
        time.sleep(STEP_SECONDS)
        may_end = (control / "end").exists()
        if step < int((control / "limit").read_text()):
            step += 1
            total += step
            progress.step(step)
            append_line(control / f"steps-{rank}", step)
            if step in SAVED_STEPS:
                save(output, step, total)
            if os.environ["WORLD_SIZE"] == "1":  # Several ranks would need a process group to agree on the step.
                save_if_requested(step, partial(save, output, step, total))
        elif may_end:
            break
        elif not ((control / "hang").exists() and os.environ["CIUIC_ATTEMPT"] == "1"):
            progress.heartbeat()
    save(output, step, total)
    (control / f"result-{rank}").write_text(str(total))


if __name__ == "__main__":
    main(Path(os.environ["TEST_DIRECTORY"]))
