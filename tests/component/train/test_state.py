"""Tests that checkpoints are complete by comparing a restored rank with an uninterrupted one."""

import json
import re
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from tests.component.train.jobs import training
from tests.component.train.patches import with_fp16
from tests.component.train.state_dump import write_state
from tests.support.processes.ranks import job

RESTORED = 6
STEPS = 8
"""The comparison runs one step after the restore, when missing state has had an effect and transient state exists
again."""
FP16 = {"enabled": True, "initial_scale_power": 22}
"""The loss scale stabilizes before the checkpoint."""
MAY_DIFFER = {
    r"env|sender|log|progress": "attempt identity and reporting",
    r"start_time|stepper\.compute_timer\._(spans|steps)|engine\.wrapped\.tput_timer": "timings",
    r".*\._torchdynamo_wrapper_id": "the address of a function",
    r".*\.(applied_pre_backward_ref_cnt|post_backward_callback_graph_task_id)": "backward passes of this process",
    r"evaluation\._order|sources\.\d+\._(tokens|expected|verified)": "read when an evaluation needs it",
    r"checkpoints\._writer\._(commit_task|mapped)": "progress and buffer of the latest snapshot",
    r"checkpoints\._schedule\._(saves|upload_due_at)": "the times and costs that decide when to save",
    r"data\._training": "the settings before the data decides the defaults; only its data and model are read",
    r"budget\.host_in_use": "the free memory decides only which layers are recomputed, which changes no result",
    r"data\._saved_locations": "read only while the data is opened",
    r"defaults\.lora\.quantize": "each checkpoint records the resolved value instead",
    r"is_legacy_moe|stepper\.balance\._counts_padding": (
        "a run without padding or published routers stores the old version"
    ),
}
"""These attribute paths may differ. Each value explains why training does not depend on them."""


def read_state(directory: Path, attempt: int, rank: int) -> dict[str, str]:
    values: dict[str, str] = json.loads((directory / f"state-{attempt}-{rank}").read_text())
    return {path: value for path, value in values.items() if not re.match(rf"({'|'.join(MAY_DIFFER)})(\.|$)", path)}


@pytest.mark.suite("components")
def test_restored_rank_equals_an_uninterrupted_rank(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    fields = training(data, steps=STEPS, deepspeed={"fp16": FP16})
    patch = partial(with_fp16, partial(write_state, tmp_path, STEPS))
    with job(context, tmp_path, fields, memory_every=RESTORED, patch=patch) as running:
        for number, restore in ((1, None), (2, CheckpointId(RESTORED, 1))):
            attempt = running.start(number, restore)
            assert attempt.wait() == (0, 0), attempt.outputs()
            applied = {record["step"]: record["applied"] for record in attempt.records("step")}
            assert applied[RESTORED + 1], "the step must update the weights"
    for rank in range(running.world_size):
        uninterrupted = read_state(tmp_path, 1, rank)
        restored = read_state(tmp_path, 2, rank)
        assert {"state.step", "engine._zero.loss_scaler.cur_scale"} <= uninterrupted.keys()
        assert any(path.endswith(".exp_avg") for path in uninterrupted)
        mismatches = [
            path for path in sorted({*uninterrupted, *restored}) if uninterrupted.get(path) != restored.get(path)
        ]
        lines = "\n".join(f"{path}: {uninterrupted.get(path)}, restored {restored.get(path)}" for path in mismatches)
        assert not mismatches, f"add this state to the checkpoint (snapshot.py), or justify it in MAY_DIFFER:\n{lines}"
