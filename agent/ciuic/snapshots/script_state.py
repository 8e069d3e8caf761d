"""The `train` section of a custom script's checkpoint shard.

The format is shared with the built-in trainer, but a script only uses the step. The other fields have the defaults of
`TrainState`, which cannot be imported in a user's process.
"""

from typing import Any


def build_train_section(step: int) -> dict[str, Any]:
    """Return the JSON form of `TrainState(step=step)`."""
    start = {"completed_steps": 0, "cursor": 0, "micro_steps": 1}
    return {
        "step": step,
        "consumed_samples": 0,
        "samples_per_step": 0,
        "skipped_steps": 0,
        "last_eval_step": None,
        "eval_loss": None,
        "eval_samples": 0,
        "best_eval_loss": None,
        "best_eval_step": None,
        "best_checkpoint": None,
        "best_checkpoint_loss": None,
        "mixture": {"weights": [1], "start_cursor": 0, "consumed_per_source": [0]},
        "reduce_on_plateau": {
            "factor": 1.0,
            "loss_sum": 0.0,
            "loss_count": 0,
            "previous_mean": None,
            "plateau_windows": 0,
        },
        "dynamic_accumulation": {"factor": 1.0, "consecutive_idle_steps": 0},
        "guard": {
            "losses": [],
            "gradient_norms": [],
            "latest_step": start,
            "consecutive_bad_steps": 0,
            "suspect_step": start,
            "previous_step": start,
            "last_good_step": start,
            "lr_before_bad_steps": {"factor": 1.0, "changed_at_step": 0, "last_bad_step": None},
            "last_bad_step": None,
            "lr_factor": 1.0,
            "lr_changed_at_step": 0,
            "excluded_samples": [],
            "bad_rank": None,
            "bad_rank_steps": 0,
            "skipped_samples": [],
        },
    }
