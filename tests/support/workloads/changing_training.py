"""A framework's loop whose weights are a text that names its model and data. It saves twice and keeps one save.

Arguments: the output directory, the model's name, and a file with the data. It ends once `<that file>.end` exists.
"""

import shutil
import sys
import time
from pathlib import Path

from ciuic.adapters import Scope, TrainingFacts, checkpoints, heartbeats

output, model, data = Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3])
weights, first_step = f"{model} on {data.read_text()}", 0
if restored := checkpoints.begin_stage("Test", output, facts=TrainingFacts(model, "", data.read_text())):
    weights, first_step = Path(restored, "weights").read_text(), int(restored.rpartition("-")[2])
    checkpoints.report_load(restored)
heartbeats.begin_training(sys, first_step)
print(f"training {weights} from step {first_step}", flush=True)
for step in (first_step + 1, first_step + 2):
    heartbeats.complete_batch(step)
    save = output / f"checkpoint-{step}"
    with checkpoints.saving(save, Scope.JOB, step=step):
        save.mkdir(parents=True, exist_ok=True)
        (save / "weights").write_text(weights)
        for other in set(output.glob("checkpoint-*")) - {save}:
            shutil.rmtree(other)
while not data.with_suffix(".end").exists():
    time.sleep(0.1)
checkpoints.end_stage()
