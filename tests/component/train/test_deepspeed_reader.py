"""Tests reading native DeepSpeed checkpoints, using handcrafted files."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from ciuic_store.errors import ExportError
from ciuic_trainer.commands.deepspeed_reader import DeepSpeedCheckpoint

MODEL, OPTIMIZER = "mp_rank_00_model_states.pt", "zero_pp_rank_{}_mp_rank_00_optim_states.pt"
PARTITIONS = [1.0, 2.0, 3.0], [0.0, 4.0, 5.0]
"""The flat partitions of two ranks hold a three-element parameter, one padding element and a two-element parameter."""


def write_checkpoint(
    directory: Path, change: Callable[[dict[str, Any], dict[str, Any]], object] = lambda *_: None
) -> Path:
    """Write a ZeRO stage 2 checkpoint. `change` can modify the model state and each rank's optimizer state."""
    for rank, values in enumerate(PARTITIONS):
        model = {
            "param_shapes": [{"long": torch.Size([3]), "short": torch.Size([2, 1])}],
            "dp_world_size": 2,
            "global_steps": 7,
            "skipped_steps": 1,
            "global_samples": 28,
            "buffer_names": ["bias", "places"],
            "module": {"bias": torch.ones(2, dtype=torch.bfloat16), "places": torch.ones(2, dtype=torch.int64)},
        }
        optimizer = {
            "single_partition_of_fp32_groups": [torch.tensor(values)],
            "base_optimizer_state": {
                "state": {0: {"exp_avg": 10 * torch.tensor(values), "exp_avg_sq": torch.tensor(values) ** 2}}
            },
            "param_alignment_paddings": [[1, 0]],
        }
        change(model, optimizer)
        torch.save(model, directory / MODEL)
        torch.save({"optimizer_state_dict": optimizer}, directory / OPTIMIZER.format(rank))
    return directory


def test_ranks_hold_their_part_of_each_parameter(tmp_path: Path) -> None:
    saved = DeepSpeedCheckpoint(write_checkpoint(tmp_path))
    first, second = saved.read_tensors(0), saved.read_tensors(1)
    assert first["parameters.0"].tolist() == [1, 2, 4] and second["parameters.0"].tolist() == [3, 0, 5]
    assert first["exp_avg.0"].tolist() == [10, 20, 40] and second["exp_avg_sq.0"].tolist() == [9, 0, 25]
    assert first["buffer.bias"].dtype is torch.float32 and first["buffer.places"].dtype is torch.int64
    assert saved.optimizer_step() == 6, "skipped steps are not counted"


def without_padding(_: dict[str, Any], optimizer: dict[str, Any]) -> None:
    """Imitate an older DeepSpeed version that writes no alignment padding."""
    del optimizer["param_alignment_paddings"]


def test_checkpoint_without_alignment_padding(tmp_path: Path) -> None:
    saved = DeepSpeedCheckpoint(write_checkpoint(tmp_path, without_padding))
    assert saved.read_tensors(0)["parameters.0"].tolist() == [1, 2, 0]


@pytest.mark.parametrize(
    ("change", "error_text"),
    [
        (lambda model, _: model.update(param_shapes=None), "was saved without ZeRO; only stages 1, 2 and 3"),
        (
            lambda _, optimizer: optimizer.update(base_optimizer_state={"state": {}}),
            "has no entries; only an Adam optimizer that has taken a step",
        ),
        (
            lambda _, optimizer: optimizer["base_optimizer_state"]["state"][0].pop("exp_avg_sq"),
            "has exp_avg; only an Adam",
        ),
        (
            lambda _, optimizer: optimizer.update(fp32_flat_groups=[torch.empty(0)]),
            "has 0 of rank 0's 3 parameters elements in group 0; state that was offloaded to NVMe cannot be imported",
        ),
    ],
    ids=["no ZeRO", "no step", "no Adam", "NVMe"],
)
def test_missing_state_is_reported(tmp_path: Path, change: Callable[..., object], error_text: str) -> None:
    with pytest.raises(ExportError, match=error_text):
        DeepSpeedCheckpoint(write_checkpoint(tmp_path, change)).read_tensors(0)


def test_files_of_two_runs_are_not_mixed(tmp_path: Path) -> None:
    saved = write_checkpoint(tmp_path)
    (saved / f"bf16_{OPTIMIZER.format(1)}").touch()
    with pytest.raises(ExportError, match="come from different runs"):
        DeepSpeedCheckpoint(saved).read_tensors(0)


def test_truncated_file_is_reported(tmp_path: Path) -> None:
    saved = write_checkpoint(tmp_path)
    truncated = saved / OPTIMIZER.format(0)
    truncated.write_bytes(truncated.read_bytes()[:100])
    with pytest.raises(ExportError, match=f"{truncated.name} cannot be read"):
        DeepSpeedCheckpoint(saved).read_tensors(0)
