"""Tests the choice of the rows in a pass and of the loss's chunks."""

from dataclasses import replace

import pytest

from ciuic_api.training.memory_estimate import GIB, MemoryBudget, estimate_step, resolve_auto_sizes
from ciuic_api.training.passes import Passes, choose_passes, describe_shrunk_passes, may_enlarge_passes
from ciuic_api.training.spec import Training
from tools.recipes import CONFIGS

SMALL = "deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B"
LARGE = "deepseek-ai/DeepSeek-R1-Distill-Qwen-7B"


def describe(model=SMALL, config=None, ranks=1, **changes):
    """Return the settings as they are written, and with their defaults and the model's sizes."""
    written = Training.model_validate({"model": {"pretrained": model}, "data": {"path": "/data"}, "lora": {}} | changes)
    training = written.resolve(ranks)
    sizes = training.model.with_stored_config(CONFIGS[model] | (config or {}))
    return written, training.model_copy(update={"model": sizes})


def card(gb):
    return MemoryBudget(host=512 * GIB, device=gb * 10**9, device_in_use=GIB // 2, is_resident=True)


def choose(gb, saved=None, **changes):
    return choose_passes(describe(**changes)[1], [1], card(gb), saved)


def estimate(training, passes, budget, ranks=1):
    return estimate_step(resolve_auto_sizes(passes.apply(training), ranks, budget, 4096), ranks, budget)


@pytest.mark.parametrize("model", [SMALL, LARGE])
@pytest.mark.parametrize("gb", [24, 32, 48, 80, 141])
def test_pass_has_as_many_rows_as_fit_without_more_recomputation(model, gb):
    _, training = describe(model)
    passes = choose(gb, model=model)
    smallest, chosen, larger = (estimate(training, p, card(gb)) for p in (Passes(), passes, Passes(passes.rows + 1)))
    assert chosen.recomputed_layers == smallest.recomputed_layers and card(gb).count_spare_bytes(chosen) >= 0
    assert passes.rows == 4 or larger.recomputed_layers > smallest.recomputed_layers


def test_passes_are_limited_by_their_tokens_and_by_the_batch():
    assert choose(1000) == Passes(4, 8, 10**12)
    assert choose(1000, sequenceLength=1024).rows == 16
    assert choose(1000, sequenceLength=32768).rows == 1
    assert choose(1000, accumulation={"steps": 2}).rows == 2


def test_cpu_keeps_the_smallest_passes():
    assert choose_passes(describe()[1], [1], MemoryBudget(host=512 * GIB), None) == Passes()


def test_passes_fit_the_smallest_size_of_an_elastic_job():
    _, training = describe(LARGE, ranks=8, lora=None, activationCheckpointing="Disabled")
    full, elastic = (choose_passes(training, sizes, card(141), None) for sizes in ([8], [2, 8]))
    assert elastic.rows < full.rows and card(141).count_spare_bytes(estimate(training, elastic, card(141), 2)) >= 0


def test_run_keeps_its_passes_if_less_memory_is_free():
    _, training = describe()
    saved = choose(80)
    crowded = replace(card(80), device_in_use=40 * GIB)
    assert choose_passes(training, [1], crowded, saved) == saved != choose_passes(training, [1], crowded, None)
    assert crowded.count_spare_bytes(estimate(training, saved, crowded)) >= 0, "it recomputes more layers instead"
    assert choose_passes(training, [1], replace(crowded, device_in_use=66 * GIB), saved).rows == 1


def test_passes_shrink_on_a_smaller_card_with_a_note_and_never_grow():
    _, training = describe()
    saved = choose(80)
    shrunk = choose(24, saved)
    assert shrunk == choose(24) and shrunk.rows < saved.rows
    assert "rows per pass: 4, now 1" in describe_shrunk_passes(shrunk.apply(training), saved)
    assert choose(141, shrunk) == shrunk and describe_shrunk_passes(shrunk.apply(training), shrunk) is None


def test_stored_run_without_the_keys_keeps_the_smallest_passes():
    assert choose(141, Passes.from_defaults({"epochs": 3})) == Passes()
    assert Passes.from_defaults(choose(80).to_defaults()) == choose(80)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, True),
        ({"activationCheckpointing": "Disabled"}, True),
        ({"deepspeed": {"train_micro_batch_size_per_gpu": "auto"}}, True),
        ({"microBatchSize": 1}, False),
        ({"microBatchSize": "Auto"}, False),
        ({"deepspeed": {"train_micro_batch_size_per_gpu": 1}}, False),
        ({"deepspeed": {"train_batch_size": 8}}, False),
        ({"activationCheckpointing": "Always"}, False),
        ({"precision": "fp8"}, False),
        ({"deepspeed": {"fp8": {"enabled": True}}}, False),
        ({"steps": 9, "accumulation": {"mode": "Dynamic"}}, False),
        ({"config": {"model_type": "gemma2"}}, False),
        ({"config": {"output_router_logits": True}}, False),
    ],
    ids=str,
)
def test_only_a_job_that_leaves_the_size_open_gets_larger_passes(changes, expected):
    assert may_enlarge_passes(*describe(**changes)) is expected
