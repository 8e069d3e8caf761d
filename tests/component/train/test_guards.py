"""Tests how two ZeRO-3 ranks, and one rank of the resident engine, handle poisoned samples, gradients and weights."""

import pydoc_data.topics
import re
from collections.abc import Iterator
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc import messages
from ciuic.ipc.progress import ProgressReader
from ciuic.protocol.records import CheckpointId, Rollback, Skip
from ciuic_trainer.commands.tokenize import Options, tokenize
from ciuic_trainer.data.dataset import Split, TokenSplit
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.sampler import build_sample_order
from ciuic_trainer.data.sources import LocalFiles
from tests.component.train.jobs import receive_all
from tests.support.processes.ranks import Attempt, Job, job
from tests.support.workloads.injections import (
    POISONED_MODULE,
    POISONED_PARAMETER,
    inject_at_steps,
    inject_without_tolerance,
    poison_before_saving,
    poison_sample,
    print_clipped_norms,
    print_cursors,
    simulate_faulty_device,
)

MICRO_BATCH = 4
ACCUMULATION = 2
WORLD_SIZE = 2
BAD_STEP = 3
BAD_RANK = 1
BAD_MICRO_STEP = 1
EPOCHS = 2.5


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a small dataset, so that an epoch has about twenty steps."""
    directory = tmp_path_factory.mktemp("few")
    (directory / "text").write_text("\n".join(pydoc_data.topics.topics.values())[:50_000])
    options = Options(vocabulary=512, document_lines=8, held_out_every=10, shard_tokens=50_000)
    tokenize([directory / "text"], directory / "tokens", options)
    return directory / "tokens"


@pytest.fixture(scope="module", params=[WORLD_SIZE, 1], ids=["zero3", "resident"])
def ranks(request: pytest.FixtureRequest) -> int:
    return request.param


def training(data: Path, ranks: int, **changes: Any) -> dict[str, Any]:
    return {
        "data": {"path": str(data)},
        "microBatchSize": MICRO_BATCH,
        "accumulation": {"steps": ACCUMULATION * WORLD_SIZE // ranks},
        "eval": {"everySteps": 0},
        "guards": {"spikeSigma": 0},
    } | changes


def find_log_lines(attempt: Attempt, text: str) -> list[str]:
    return [line for line in attempt.output(0).splitlines() if text in line and not line.startswith("{")]


def guard_records(attempt: Attempt) -> list[dict[str, Any]]:
    """Return the guard log records, after checking that they are the same on all ranks."""
    ranks = [
        [
            {key: value for key, value in record.items() if key not in ("rank", "time")}
            for record in attempt.records("guard", rank)
        ]
        for rank in range(len(attempt.envs))
    ]
    assert ranks[0] == ranks[-1]
    return ranks[0]


@pytest.fixture(scope="module")
def poisoned(
    request: pytest.FixtureRequest,
    context: ForkServerContext,
    data: Path,
    ranks: int,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[tuple[Job, Attempt, list[int], list[messages.RankMessage]]]:
    """Train with one poisoned sample for the number of epochs in the parameter."""
    order = build_sample_order(TokenSplit([LocalFiles(data)], Split.TRAIN, 64).sizes, 42, Mixture())
    per_step = MICRO_BATCH * ACCUMULATION * WORLD_SIZE
    first = (BAD_STEP - 1) * per_step + (BAD_MICRO_STEP * WORLD_SIZE + BAD_RANK) * MICRO_BATCH
    samples = [order.sample(first + 2)]
    steps = int(request.param * order.size / per_step)
    assert BAD_STEP < steps < 90
    directory = tmp_path_factory.mktemp("p")
    with job(
        context, directory, training(data, ranks, steps=steps), memory_every=max(steps - 8, 0), world_size=ranks
    ) as running:
        running.patch = partial(poison_sample, data, samples[0])
        attempt = running.start(1)
        receiver = messages.bind(attempt.directory / "messages")
        assert attempt.wait() == (0,) * ranks, attempt.outputs()
        yield running, attempt, samples, receive_all(receiver)


@pytest.mark.parametrize("poisoned", [0.3, pytest.param(EPOCHS, marks=pytest.mark.suite("components"))], indirect=True)
def test_poisoned_sample_is_skipped_once_and_reported(poisoned: Any, ranks: int) -> None:
    _, attempt, samples, received = poisoned
    (record,) = guard_records(attempt)
    assert (record["step"], record["verdict"]) == (BAD_STEP, "LossNotFinite")
    assert record["excluded_samples"] == samples
    assert record["first_nonfinite"] == POISONED_MODULE
    applied = {record["step"]: record["applied"] for record in attempt.records("step")}
    assert [step for step, done in applied.items() if not done] == [BAD_STEP]
    progress = ProgressReader(attempt.envs[0].progress_file).read()
    assert progress is not None and progress.skipped_steps == 1, "the status and metrics use this count"
    (line,) = find_log_lines(attempt, "was skipped on all ranks")
    assert POISONED_MODULE in line and str(samples) in line
    records = [message for message in received if isinstance(message, messages.RankWarning)]
    assert [(message.rank, message.reason) for message in records] == [(0, "StepSkipped")]
    assert records[0].message == line


@pytest.mark.suite("components")
@pytest.mark.parametrize("poisoned", [EPOCHS], indirect=True)
def test_a_resumed_run_remembers_the_sample(poisoned: Any, ranks: int) -> None:
    """The run resumes after the first epoch, and would draw the sample again if the exclusion were lost."""
    running, attempt, _, _ = poisoned
    steps = running.training.steps
    resumed = running.start(2, restore=CheckpointId(steps - 8, 1))
    assert resumed.wait() == (0,) * ranks, resumed.outputs()
    assert guard_records(resumed) == []
    losses = {step: loss for step, loss in attempt.losses().items() if step > steps - 8}
    assert len(losses) == 8 and resumed.losses() == losses


@pytest.mark.suite("components")
def test_bad_gradients_and_spikes_are_skipped_and_the_rate_is_lowered(
    context: ForkServerContext, data: Path, ranks: int, tmp_path: Path
) -> None:
    faults = {3: "gradient", 8: "large gradient", 13: "gradient", 14: "loss", 15: "gradient"}
    fields = training(
        data,
        ranks,
        steps=20,
        learningRate={"warmupSteps": 0, "minRatio": 1},
        guards={"spikeSigma": 6, "spikeWindowSteps": 8},
    )
    with job(context, tmp_path, fields, memory_every=11, world_size=ranks) as running:
        attempt = running.start(1, patch=partial(inject_at_steps, faults))
        assert attempt.wait() == (1,) * ranks, attempt.outputs()
        records = guard_records(attempt)
        expected = [(3, "GradientNotFinite"), (8, "GradientSpike")]
        expected += [(13, "GradientNotFinite"), (14, "LossSpike"), (15, "GradientNotFinite")]
        assert [(record["step"], record["verdict"]) for record in records] == expected
        location = f"the gradient of {POISONED_PARAMETER}"
        assert [record["first_nonfinite"] for record in records] == [location, None, location, None, location]
        assert {tuple(record["excluded_samples"]) for record in records} == {()}
        rates = {record["step"]: record["learning_rate"] / 6e-3 for record in attempt.records("step")}
        assert [rates[step] for step in (8, 9, 12, 13, 14, 15)] == [1, 0.5, 0.5, 0.5, 0.25, 0.125]
        assert "steps 13 to 15 were all skipped" in attempt.output(0) and location in attempt.output(ranks - 1)
        assert max(attempt.losses()) == 15, "the third consecutive bad step ends the attempt"

        later = {step - 11: fault for step, fault in faults.items() if step > 11}
        resumed = running.start(2, restore=CheckpointId(11, 1), patch=partial(inject_at_steps, later))
        assert resumed.wait() == (1,) * ranks, resumed.outputs()
        assert guard_records(resumed) == [record | {"attempt": 2} for record in records if record["step"] > 11]
        for name in ("loss", "learning_rate"):
            before, after = ({r["step"]: r[name] for r in a.records("step")} for a in (attempt, resumed))
            assert sorted(after) == [12, 13, 14, 15] and after.items() <= before.items()


@pytest.mark.suite("components")
def test_trainer_that_must_only_warn_keeps_skipping(
    context: ForkServerContext, data: Path, ranks: int, tmp_path: Path
) -> None:
    with job(context, tmp_path, training(data, ranks, steps=6), world_size=ranks) as running:
        faults = dict.fromkeys((2, 3, 4, 5), "gradient")
        attempt = running.start(1, patch=partial(inject_at_steps, faults), rolls_back=False)
        assert attempt.wait() == (0,) * ranks, attempt.outputs()
    assert len(find_log_lines(attempt, "Training has diverged: steps 2 to 4 were all skipped")) == 1


@pytest.mark.parametrize(("faults", "code"), [({7: "loss"}, 0), ({6: "large weights"}, 1)])
@pytest.mark.suite("components")
def test_persistent_loss_spike_is_attributed_to_model_or_data(
    context: ForkServerContext, data: Path, ranks: int, tmp_path: Path, faults: dict[int, str], code: int
) -> None:
    """Earlier samples are evaluated again. Otherwise every change in the data would cause a rollback."""
    fields = training(data, ranks, steps=9, guards={"spikeSigma": 6, "spikeWindowSteps": 8})
    with job(context, tmp_path, fields, world_size=ranks) as running:
        attempt = running.start(1, patch=partial(inject_without_tolerance, faults))
        assert attempt.wait() == (code,) * ranks, attempt.outputs()
    assert [(record["step"], record["verdict"]) for record in guard_records(attempt)] == [(7, "LossSpike")]
    assert ("the data has changed and the model is intact" in attempt.output(0)) is (code == 0)
    assert ("steps 7 to 7 were all skipped" in attempt.output(0)) is (code == 1)


def read_cursors(attempt: Attempt) -> list[int]:
    """Return the data cursor at the start of each step."""
    return [int(text) for text in re.findall(r"^CURSOR (\d+)$", attempt.output(0), re.MULTILINE)]


def test_non_finite_weights_cause_a_rollback_that_skips_samples(
    context: ForkServerContext, data: Path, ranks: int, tmp_path: Path
) -> None:
    """Step 3 is the suspect update.

    The next attempt skips the samples of steps 3 and 4, and its checkpoints preserve that.
    """
    with job(context, tmp_path, training(data, ranks, steps=9), memory_every=2, world_size=ranks) as running:
        attempt = running.start(1, patch=partial(print_cursors, {4: "weight"}))
        receiver = messages.bind(attempt.directory / "messages")
        assert attempt.wait() == (1,) * ranks, attempt.outputs()
        received = receive_all(receiver)
        for rank in range(ranks):
            assert f"step 4: the weights of {POISONED_PARAMETER} are not finite" in attempt.output(rank)
            assert [snapshot.checkpoint for snapshot in running.list_snapshots(rank)] == [CheckpointId(2, 1)]
        rollbacks = [message.rollback for message in received if isinstance(message, messages.RollbackRequested)]
        skip = Skip(start=32, end=64, lr_factor=0.5)
        assert [(rollback.to_step, rollback.skip) for rollback in rollbacks] == [(2, skip)] * ranks

        rolled_back = running.start(2, restore=CheckpointId(2, 1), patch=partial(print_cursors, {}), skips=(skip,))
        assert rolled_back.wait() == (0,) * ranks, rolled_back.outputs()
        assert (read_cursors(attempt), read_cursors(rolled_back)) == ([0, 16, 32, 48], [64 + 16 * n for n in range(7)])
        rates = [record["learning_rate"] for a in (attempt, rolled_back) for record in a.records("step")]
        later = running.start(3, restore=CheckpointId(6, 2), patch=partial(print_cursors, {}))
        assert later.wait() == (0,) * ranks, later.outputs()
        assert read_cursors(later) == read_cursors(rolled_back)[4:]
        assert later.losses() == {step: loss for step, loss in rolled_back.losses().items() if step > 6}
        assert [record["learning_rate"] for record in later.records("step")] == rates[-3:]


@pytest.mark.suite("components")
def test_too_many_bad_samples_end_the_job(context: ForkServerContext, data: Path, ranks: int, tmp_path: Path) -> None:
    """The request has no target step, because a rollback would only find more bad samples."""
    order = build_sample_order(TokenSplit([LocalFiles(data)], Split.TRAIN, 64).sizes, 42, Mixture())
    with job(context, tmp_path, training(data, ranks, steps=9), world_size=ranks) as running:
        attempt = running.start(1, patch=partial(poison_sample, data, order.sample(0), exclusion_limit=0))
        receiver = messages.bind(attempt.directory / "messages")
        assert attempt.wait() == (1,) * ranks, attempt.outputs()
        rollbacks = [
            message.rollback for message in receive_all(receiver) if isinstance(message, messages.RollbackRequested)
        ]
    expected = "step 1: more than 0 samples cause non-finite losses; check the training data"
    assert rollbacks == [Rollback(message=expected)] * ranks and expected in attempt.output(ranks - 1)


def test_rank_with_a_faulty_device_exits(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """The exit identifies the node to exclude. Otherwise good samples would be discarded until the job fails."""
    with job(context, tmp_path, training(data, WORLD_SIZE, steps=9)) as running:
        attempt = running.start(1, patch=partial(simulate_faulty_device, 1))
        assert attempt.wait() == (1, 1), attempt.outputs()
    expected = "step 5: only this rank had non-finite losses for 5 consecutive steps; its device is probably faulty"
    assert expected in attempt.output(1) and expected not in attempt.output(0)


@pytest.mark.suite("components")
def test_injected_nan_moments_end_the_attempt(
    context: ForkServerContext, data: Path, ranks: int, tmp_path: Path
) -> None:
    with job(context, tmp_path, training(data, ranks, steps=9), world_size=ranks) as running:
        attempt = running.start(1, patch=partial(inject_at_steps, {3: "moment"}))
        assert attempt.wait() == (1,) * ranks, attempt.outputs()
    assert "are not finite" in attempt.output(ranks - 1)


def test_non_finite_weights_are_not_checkpointed(
    context: ForkServerContext, data: Path, ranks: int, tmp_path: Path
) -> None:
    with job(context, tmp_path, training(data, ranks, steps=9), memory_every=2, world_size=ranks) as running:
        attempt = running.start(1, patch=poison_before_saving)
        assert attempt.wait() == (1,) * ranks, attempt.outputs()
        for rank in range(ranks):
            assert "step 2: parameters or Adam moments are not finite, so no checkpoint" in attempt.output(rank)
            assert running.list_snapshots(rank) == []


def test_gradients_are_clipped_by_global_norm(
    context: ForkServerContext, data: Path, ranks: int, tmp_path: Path
) -> None:
    with job(context, tmp_path, training(data, ranks, steps=3, gradientClipping=0.4), world_size=ranks) as running:
        attempt = running.start(1, patch=print_clipped_norms)
        assert attempt.wait() == (0,) * ranks, attempt.outputs()
    clipped = [float(text) for text in re.findall(r"^CLIPPED (\S+)$", attempt.output(0), re.MULTILINE)]
    assert min(record["gradient_norm"] for record in attempt.records("step")) > 0.5
    assert clipped == pytest.approx([0.4] * 3, rel=1e-4)
