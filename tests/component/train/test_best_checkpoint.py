"""Tests the selection of the best checkpoint by evaluation loss."""

import math
from multiprocessing.context import ForkServerContext

from tests.support.processes.ranks import call


def collect_best_steps() -> list[int | None]:
    from ciuic_api.wire.lineage import CheckpointId
    from ciuic_trainer.checkpoints.manager import update_best_checkpoint
    from ciuic_trainer.checkpoints.state import TrainState

    train = TrainState()
    best_steps = []
    evaluations = ((5, None, None), (7, 7, math.nan), (10, 10, 3.0), (15, 10, 3.0), (20, 20, 2.0), (30, 30, 2.5))
    for step, evaluated_at, loss in evaluations:
        train.step, train.last_eval_step, train.eval_loss = step, evaluated_at, loss
        update_best_checkpoint(train, CheckpointId(step, 1))
        best_steps.append(train.best_checkpoint.step if train.best_checkpoint else None)
    return best_steps


def test_best_checkpoint_must_be_evaluated_at_its_own_step(context: ForkServerContext) -> None:
    assert call(context, collect_best_steps) == [None, None, 10, 10, 20, 20]
