"""Tests the selection of the best checkpoint by evaluation loss."""

import math
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from tests.component.train.lora_settings import describe_training, write_model
from tests.support.processes.ranks import Attempt, call, job


def collect_best_steps() -> list[int | None]:
    from ciuic_trainer.checkpoints.manager import update_best_checkpoint
    from ciuic_trainer.checkpoints.state import TrainState

    train = TrainState()
    best_steps = []
    evaluations = ((5, None, None), (7, 7, math.nan), (10, 10, 3.0), (15, 10, 3.0), (20, 20, 2.0), (30, 30, 2.5))
    for step, evaluated_at, loss in evaluations:
        train.step = step
        train.last_eval_step = evaluated_at
        train.eval_loss = loss
        update_best_checkpoint(train, CheckpointId(step, 1))
        best_steps.append(train.best_checkpoint.step if train.best_checkpoint else None)
    return best_steps


def test_best_checkpoint_must_be_evaluated_at_its_own_step(context: ForkServerContext) -> None:
    assert call(context, collect_best_steps) == [None, None, 10, 10, 20, 20]


def imitate_run(best_steps: set[int], busy_steps: set[int]) -> None:
    """Let the evaluation loss improve only at `best_steps`, and an earlier upload be in progress only at
    `busy_steps`."""
    from ciuic import progress
    from ciuic_store.snapshots.memory_tier import MemoryTier
    from ciuic_trainer.checkpoints import manager
    from ciuic_trainer.metrics.evaluate import Evaluation

    def get_step() -> int:
        writer = progress.get_writer()
        assert writer is not None
        return writer.current.step

    patch = pytest.MonkeyPatch()
    patch.setattr(Evaluation, "loss", lambda *_, **__: 1 / get_step() if get_step() in best_steps else 9.0)
    patch.setattr(MemoryTier, "upload_pending", lambda _: get_step() in busy_steps)
    patch.setattr(manager.CheckpointManager, "wait_for_upload", lambda *_: pytest.fail("training has paused"))


def list_uploads(attempt: Attempt) -> list[int]:
    assert attempt.wait() == (0,), attempt.outputs()
    return [record["step"] for record in attempt.records("checkpoint") if record["persist"]]


@pytest.mark.suite("components")
def test_best_never_waits_and_displaces_no_upload(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    call(context, write_model, tmp_path / "model")

    def describe(steps: int) -> dict[str, Any]:
        return describe_training(tmp_path / "model", data, steps=steps, eval={"everySteps": 1, "saveBest": True})

    patch = partial(imitate_run, {1, 2, 5}, {2, 6})
    with job(context, tmp_path, describe(3), world_size=1, checkpoint_every=6, patch=patch) as running:
        assert list_uploads(running.start(1)) == [1, 3]
    with job(context, tmp_path, describe(8), world_size=1, checkpoint_every=6, patch=patch) as running:
        assert list_uploads(running.start(2, CheckpointId(3, 1))) == [5, 7, 8]


def evaluate_plainly(model: Path, data: Path) -> float:
    """Return the mean loss of a model on all samples of 16 tokens in the training split of a dataset."""
    import torch
    from transformers import AutoModelForCausalLM

    from ciuic_trainer.data.batch import Batch
    from ciuic_trainer.data.dataset import Split, TokenSplit
    from ciuic_trainer.data.mixture import Mixture
    from ciuic_trainer.data.sampler import build_sample_order
    from ciuic_trainer.data.sources import LocalFiles
    from tests.support.samples import read_batch

    split = TokenSplit([LocalFiles(data)], Split.TRAIN, 16)
    samples = read_batch(split, build_sample_order(split.sizes, 1, Mixture()), 0, sum(split.sizes[0]))
    batch = Batch.from_samples(samples, flagged=split.flagged)
    logits = AutoModelForCausalLM.from_pretrained(model)(input_ids=batch.model_inputs()["input_ids"]).logits
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch.labels.flatten()).item()


@pytest.mark.suite("components")
def test_full_evaluation_of_a_validation_file_and_intervals_in_epochs(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    from ciuic_trainer.commands.tokenize import Options, tokenize

    options = Options(held_out_every=0, tokenizer=data / "tokenizer.json")
    for name, words in (("train", 150), ("validation", 101)):
        (tmp_path / f"{name}.txt").write_text(" ".join(map(str, range(words))))
        tokenize([tmp_path / f"{name}.txt"], tmp_path / name, options)
    call(context, write_model, tmp_path / "model")
    evaluation = {"path": str(tmp_path / "validation"), "full": True, "everyEpochs": 1, "saveBest": False}
    fields = describe_training(tmp_path / "model", tmp_path / "train", steps=None, epochs=2, eval=evaluation)
    fields |= {"microBatchSize": 3, "checkpointEveryEpochs": 1, "learningRate": {"peak": 0.01, "warmupRatio": 0.5}}
    with job(context, tmp_path, fields, checkpoint_every=1000, patch=_finish_uploads_at_once) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0, 0), attempt.outputs()
    rates = [record["learning_rate"] for record in attempt.records("step")]
    middle = math.ceil(len(rates) / 2)
    last = len(rates)
    assert rates.index(max(rates)) + 1 == middle > 1
    assert list(attempt.evaluations()) == [0, middle, last]
    assert [record["step"] for record in attempt.records("checkpoint") if record["persist"]] == [middle, last]
    expected = call(context, evaluate_plainly, tmp_path / "model", tmp_path / "validation")
    assert attempt.evaluations()[0] == pytest.approx(expected, abs=1e-5)


def _finish_uploads_at_once() -> None:
    from ciuic_store.snapshots.memory_tier import MemoryTier

    pytest.MonkeyPatch().setattr(MemoryTier, "upload_pending", lambda _: False)
