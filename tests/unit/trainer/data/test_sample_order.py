"""Tests the versioned shuffle, the selection of records and the conversion of epochs to steps."""

import zlib
from typing import Any

import numpy as np
import pytest

from ciuic_api.training.spec import OverlongRecords, Training
from ciuic_trainer.data.epochs import Epoch, count_total_steps, describe_short_run
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.records import RECORD_DTYPE, WHOLE_TEXT, require_few_overlong, select_records
from ciuic_trainer.data.sampler import SourceSampler, build_sample_order
from ciuic_trainer.errors import ConfigurationError


def test_the_order_never_changes() -> None:
    """Checkpoints store only a cursor, so any change would repeat some samples and omit others."""
    mixture = Mixture(weights=(3, 1), consumed_per_source=(0, 0))
    order = build_sample_order([range(1, 71), [5] * 21], 42, mixture)
    assert zlib.crc32(repr([order.sample(position) for position in range(5000)]).encode()) == 1342310518


def test_every_step_has_the_same_mix_of_sorted_input() -> None:
    """The first fifth of the input is a different kind of text."""
    sampler = SourceSampler([3906] * 1000, 42)
    for window in sampler.windows(0):
        step = [sampler.sample(0, window.first + index) for index in range(4096)]
        assert sum(sample < sampler.size // 5 for sample in step) / 4096 == pytest.approx(0.2, abs=0.04)


@pytest.mark.parametrize("shards", [1, 31, 33, 65, 100])
def test_each_epoch_uses_every_shard_once(shards: int) -> None:
    sampler = SourceSampler([2] * shards, 1)
    for epoch in (0, 1):
        assert sorted(shard for window in sampler.windows(epoch) for shard in window.shards) == list(range(shards))


@pytest.mark.parametrize(
    ("overlong", "ranges", "truncated", "skipped"),
    [(OverlongRecords.TRUNCATE, [slice(0, 8), slice(20, 28)], 1, 1), (OverlongRecords.SKIP, [slice(20, 28)], 0, 2)],
)
def test_overlong_records(overlong: OverlongRecords, ranges: list[slice], truncated: int, skipped: int) -> None:
    records = select_records(np.array([(10, 7), (10, 8), (8, 7)], RECORD_DTYPE), 8, overlong)
    assert list(map(slice, records.starts, records.starts + records.lengths)) == ranges
    assert (records.truncated, records.skipped) == (truncated, skipped)


def test_without_a_policy_conversations_are_skipped_and_text_is_split() -> None:
    records = select_records(np.array([(10, 7), (10, WHOLE_TEXT), (8, 7)], RECORD_DTYPE), 8, None)
    assert (records.starts.tolist(), records.lengths.tolist()) == ([10, 17, 20], [8, 3, 8])
    assert (records.truncated, records.skipped) == (0, 1)


def test_more_than_five_percent_of_overlong_conversations_are_refused_with_the_length_that_fits() -> None:
    def check(*lengths: int, model_limit: int = 99) -> None:
        entries = [(length, 1) for length in lengths] + [(500, WHOLE_TEXT)] * 50
        require_few_overlong([select_records(np.array(entries, RECORD_DTYPE), 8, None)], 8, model_limit)

    check(*[8] * 19, 30)
    with pytest.raises(ConfigurationError, match=r"1 of 19 conversations .* Set it to 30 .* fits all of them\. To"):
        check(*[8] * 18, 30)
    with pytest.raises(ConfigurationError, match=r"2 of 20 .* Set it to 30 .* or to 12, .* at most 16 tokens"):
        check(30, *[8] * 18, 12, model_limit=16)


STAGES = {"accumulation": {"steps": 1, "mode": "ByStep", "stages": [{"fromStep": 4, "factor": 3}]}}


@pytest.mark.parametrize(
    ("fields", "completed_steps", "trained_samples", "expected"),
    [
        ({"steps": 7}, 0, 0, 7),
        ({"epochs": 1.1}, 0, 0, 11),
        ({"epochs": 1.1}, 5, 50, 11),
        ({"epochs": 1, "accumulation": {"steps": 3}}, 0, 0, 4),
        ({"epochs": 1, "accumulation": {"steps": 5}}, 5, 50, 6),
        ({"epochs": 1, **STAGES}, 0, 0, 6),
        ({"epochs": 1, **STAGES}, 5, 70, 6),
        ({"epochs": 0.1}, 5, 50, 5),
    ],
)
def test_epochs_are_converted_to_steps(
    fields: dict[str, Any], completed_steps: int, trained_samples: int, expected: int
) -> None:
    steps = count_total_steps(
        Training.model_validate(fields),
        Epoch(100, has_records=False),
        micro_step_samples=10,
        completed_steps=completed_steps,
        trained_samples=trained_samples,
    )
    assert steps == expected


@pytest.mark.parametrize(
    ("fields", "shortest"),
    [({}, 10), ({"learningRate": {"warmupSteps": 0}, "deepspeed": {"scheduler": {"type": "WarmupLR"}}}, 3)],
)
def test_a_run_that_ends_during_the_warmup_is_reported(fields: dict[str, Any], shortest: int) -> None:
    assert describe_short_run(Training.model_validate(fields | {"steps": shortest}).resolve(1)) is None
    assert "may learn little" in str(
        describe_short_run(Training.model_validate(fields | {"steps": shortest - 1}).resolve(1))
    )


@pytest.mark.parametrize(("records", "sizes"), [(100, [32, 32, 32, 4]), (64, [32, 32]), (5, [5])])
def test_an_epoch_of_records_ends_with_a_step(records: int, sizes: list[int]) -> None:
    """TRL and LLaMA-Factory take the same steps. A resume at any of them finds the same total."""
    epoch = Epoch(records, has_records=True)
    trained = 0
    for step, size in enumerate(3 * sizes):
        total = count_total_steps(
            Training(epochs=3), epoch, micro_step_samples=32, completed_steps=step, trained_samples=trained
        )
        assert (epoch.limit_samples(32, trained), total) == (size, 3 * len(sizes))
        trained += size
