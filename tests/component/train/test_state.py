"""Nothing that the next step depends on is missing in a checkpoint: a restored rank holds what one does that went on."""

import json
import re
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic_api.wire.lineage import CheckpointId
from tests.component.train.patches import with_fp16
from tests.component.train.test_training import training
from tests.component.train.walking import write_state
from tests.support.processes.ranks import job

pytestmark = pytest.mark.component

RESTORED, STEPS = 6, 8
"""The last step begins alike. What a checkpoint forgot has changed the step before it, or is still another; and what every
step makes anew is there again."""
FP16 = {"enabled": True, "initial_scale_power": 22}
"""The loss scale has found its way before the checkpoint."""
MAY_DIFFER = {
    r"env|sender|log|progress": "which attempt it is, and what it has told",
    r"start_time|stepper\.own_work\._(spans|steps)|engine\.wrapped\.tput_timer": "timings",
    r".*\._torchdynamo_wrapper_id": "the address of a function",
    r".*\.(applied_pre_backward_ref_cnt|post_backward_callback_graph_task_id)": "backward passes of this process",
    r"evaluation\._order|sources\.\d+\._(tokens|expected|sound)": "read when an evaluation needs it",
    r"checkpoints\._copying\._(committing|mapped)": "how far the newest copy has come, and where it lies",
    r"stepper\.gate\._judge": "what the guards knew before the last step",
}
"""Paths, and why no step depends on them."""


def states(folder: Path, attempt: int, rank: int) -> dict[str, str]:
    found: dict[str, str] = json.loads((folder / f"state-{attempt}-{rank}").read_text())
    return {path: value for path, value in found.items() if not re.match(rf"({'|'.join(MAY_DIFFER)})(\.|$)", path)}


def test_a_restored_rank_holds_what_one_does_that_went_on(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    fields = training(data, steps=STEPS, deepspeed={"fp16": FP16})
    patch = partial(with_fp16, partial(write_state, tmp_path, STEPS))
    with job(context, tmp_path, fields, memory_every=RESTORED, patch=patch) as running:
        for number, restore in ((1, None), (2, CheckpointId(RESTORED, 1))):
            attempt = running.start(number, restore)
            assert attempt.wait() == (0, 0), attempt.outputs()
            applied = {record["step"]: record["applied"] for record in attempt.records("step")}
            assert applied[RESTORED + 1], "else nothing would show in the weights"
    for rank in range(running.world_size):
        went_on, restored = states(tmp_path, 1, rank), states(tmp_path, 2, rank)
        assert {"state.step", "engine._zero.loss_scaler.cur_scale"} <= went_on.keys()
        assert any(path.endswith(".exp_avg") for path in went_on)
        other = [path for path in sorted({*went_on, *restored}) if went_on.get(path) != restored.get(path)]
        lines = "\n".join(f"{path}: {went_on.get(path)}, restored {restored.get(path)}" for path in other)
        assert not other, f"keep it in the checkpoint (state.py), or say in MAY_DIFFER why not:\n{lines}"
