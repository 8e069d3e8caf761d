"""Tests that documents packed into one sample cannot attend to each other."""

from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.training.model import Model, ScoringFunc
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE
from tests.component.train.jobs import SHORT_RUN, training
from tests.support.processes.ranks import call, job

END = 0
PREFIXES = ([5, 6, 7, END], [8, 9, END, END], [3, 3, 3, 3])
"""The last prefix has no end token, so it is part of the following document."""
DOCUMENT = [11, 12, 13, 14, 15, END, 21, 22, 23]


def compute_document_losses(scoring_func: ScoringFunc, separated: bool) -> list[list[float]]:
    """Return the document's per-token losses after each prefix."""
    import torch
    from torch.nn.functional import cross_entropy

    from ciuic_trainer.model.build import build_model, build_transformers_config
    from ciuic_trainer.model.document_mask import isolate_documents

    torch.manual_seed(1)
    model = build_model(
        build_transformers_config(
            Model.model_validate({"preset": "Tiny", "config": {"scoring_func": scoring_func}}), 64
        )
    )
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.2)
    if separated:
        isolate_documents(model, END)
    tokens = torch.tensor([prefix + DOCUMENT for prefix in PREFIXES])
    with torch.no_grad():
        logits = model(input_ids=tokens[:, :-1], use_cache=False).logits
    token_losses = cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten(), reduction="none")
    document_losses: list[list[float]] = token_losses.reshape(len(PREFIXES), -1)[:, len(PREFIXES[0]) :].tolist()
    return document_losses


@pytest.mark.parametrize("scoring_func", ScoringFunc)
def test_preceding_document_does_not_affect_the_loss(context: ForkServerContext, scoring_func: ScoringFunc) -> None:
    first, second, joined = call(context, compute_document_losses, scoring_func, True)
    assert first == pytest.approx(second, abs=1e-5)
    assert joined[:5] != pytest.approx(first[:5], abs=1e-2), "a prefix without an end token is visible"
    assert joined[6:] == pytest.approx(first[6:], abs=1e-5), "the next document is isolated again"


def test_preceding_document_affects_the_loss_without_isolation(context: ForkServerContext) -> None:
    first, second, _ = call(context, compute_document_losses, ScoringFunc.SIGMOID, False)
    assert first != pytest.approx(second, abs=1e-2)


def compute_example_positions() -> list[list[int]]:
    import torch

    from ciuic_trainer.data.batch import compute_position_ids

    return compute_position_ids(
        torch.tensor([[4, 4, END, 4, END, END, 4, 4], [END, 4, 4, 4, 4, 4, 4, END]]), END
    ).tolist()


def test_positions_restart_at_each_document(context: ForkServerContext) -> None:
    assert call(context, compute_example_positions) == [[0, 1, 2, 0, 1, 0, 0, 1], [0, 0, 1, 2, 3, 4, 5, 6]]


MASKS_WITHOUT_POSITIONS: dict[str, Any] = {
    "model_type": "opt",
    "vocab_size": 1024,
    "hidden_size": 64,
    "word_embed_proj_dim": 64,
    "ffn_dim": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
}


@pytest.mark.suite("components")
def test_model_without_document_isolation_needs_masking_off(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    model = {"config": MASKS_WITHOUT_POSITIONS}
    with job(context, tmp_path, training(data, model=model, **SHORT_RUN | {"steps": 1})) as running:
        attempt = running.start(1)
        assert attempt.wait() == (CONFIGURATION_EXIT_CODE, CONFIGURATION_EXIT_CODE), attempt.outputs()
    for rank in (0, 1):
        assert (
            f"rank {rank}: training.model.config.model_type is 'opt', a model that cannot isolate "
            in attempt.output(rank)
        )
    fields = training(data, model=model, documentMasking=False, **SHORT_RUN | {"steps": 1})
    with job(context, tmp_path / "unmasked", fields) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0, 0), attempt.outputs()
