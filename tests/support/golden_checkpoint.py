"""Describes the committed checkpoint in golden/checkpoint-v2, which every later version must restore.

Two ranks wrote the run. Attempt 2 resumed from step 2, skipped samples 8 to 19 as after a rollback, and saved step 5.
Checksum blocks are 16 KiB instead of the default size.
"""

from pathlib import Path
from typing import Any

from ciuic.protocol.records import CheckpointId, Skip
from ciuic_api.wire.lineage import Attempt

DIRECTORY = Path(__file__).parents[1] / "golden" / "checkpoint-v2"
RUN_DIRECTORY = DIRECTORY / "run"
JOB_UID = "golden"
CHECKPOINT = CheckpointId(5, 2)
SKIPS = (Skip(start=8, end=20, lr_factor=0.5), Skip(start=36, end=50))
LINEAGE = (Attempt(attempt=1), Attempt(attempt=2, parent=1, restored=CheckpointId(2, 1), skipped_samples=SKIPS))
NEXT_CURSORS = [32, 50, 54]
"""The data cursors of steps 6 to 8. Only the checkpoint knows that samples 36 to 49 must be skipped."""
NEXT_LOSSES = {6: 5.48348618, 7: 5.44355774, 8: 5.43552208}
"""The losses of the original run, by step. Update them only if the training is meant to change."""


def training_spec(world_size: int = 2, data: Path = DIRECTORY / "data") -> dict[str, Any]:
    """Return the run's `spec.training`, with 4 samples per step at any world size."""
    return {
        "steps": 8,
        "model": {
            "preset": "Tiny",
            "config": {
                "vocab_size": 256,
                "hidden_size": 8,
                "num_hidden_layers": 2,
                "num_attention_heads": 2,
                "q_lora_rank": 8,
                "kv_lora_rank": 4,
                "qk_rope_head_dim": 2,
                "qk_nope_head_dim": 6,
                "v_head_dim": 4,
                "intermediate_size": 16,
                "moe_intermediate_size": 8,
                "n_routed_experts": 4,
            },
        },
        "data": {"sources": [{"path": str(data), "weight": 2}, {"path": str(data)}]},
        "sequenceLength": 16,
        "microBatchSize": 4 // world_size,
        "learningRate": {"peak": 0.01, "warmupSteps": 2},
        "eval": {"everySteps": 5, "batches": 1},
    }
