"""Trains one fold of a cross-validation. The fold with the number 1 diverges if it is asked to."""

import json
import sys
from pathlib import Path

from workload import work

fold = int(sys.argv[1])
out = Path(f"out/fold{fold}")
out.mkdir(exist_ok=True)
state = json.loads((out / "last.ckpt").read_text()) if (out / "last.ckpt").exists() else {"epoch": 0, "score": fold}
while state["epoch"] < 3:
    work(f"{fold}.{state['epoch']}", seconds=1.5)
    if fold == 1 and "--diverge" in sys.argv:
        raise FloatingPointError("the loss is NaN")
    state = {"epoch": state["epoch"] + 1, "score": 2 * state["score"] + 1}
    (out / "last.ckpt").write_text(json.dumps(state))
(out / "score.txt").write_text(f"{state['score']}\n")
