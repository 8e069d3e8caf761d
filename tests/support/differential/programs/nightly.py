"""Trains on the data of the day. It saves to the pod's own disk, and publishes the model on the volume."""

import json
from pathlib import Path

from workload import train_step

day = int(Path("day").read_text())
state = {"step": 0, "weight": 0}
checkpoint = Path("pod/out/state.ckpt")
checkpoint.parent.mkdir(parents=True, exist_ok=True)
if checkpoint.exists():
    state = json.loads(checkpoint.read_text())
while state["step"] < 12:
    train_step(state["step"] + 1)
    state = {"step": state["step"] + 1, "weight": state["weight"] + day}
    if state["step"] % 4 == 0:
        checkpoint.write_text(json.dumps(state))
Path("model.json").write_text(json.dumps(state))
