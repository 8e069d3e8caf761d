"""Tests the MoE auxiliary loss against the DeepSeek papers, and the routing bias update."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers.models.deepseek_v2.modeling_deepseek_v2 import DeepseekV2TopkRouter
from transformers.models.deepseek_v3.modeling_deepseek_v3 import DeepseekV3TopkRouter

from ciuic_api.training.model import Model, ScoringFunc
from ciuic_api.training.spec import Training
from ciuic_trainer.data.batch import Batch
from ciuic_trainer.data.dataset import DOCUMENT_START, NO_LOSS
from ciuic_trainer.model.build import build_model, build_transformers_config, compute_losses
from ciuic_trainer.model.moe_balance import ExpertBalance, compute_balance_loss
from ciuic_trainer.model.parts import find_biased_routers

SAMPLES = 3
TOKENS = 16
EXPERTS = 8
TOP_K = 2


def make_skewed_router(scoring_func: ScoringFunc) -> tuple[Any, torch.Tensor]:
    """Return a router that favors the first experts, and an input of shape (tokens, hidden_size)."""
    torch.manual_seed(0)
    config = build_transformers_config(
        Model.model_validate({"preset": "Tiny", "config": {"scoring_func": scoring_func}}), TOKENS
    )
    gate = (DeepseekV3TopkRouter if scoring_func is ScoringFunc.SIGMOID else DeepseekV2TopkRouter)(config)
    hidden = torch.randn(SAMPLES * TOKENS, config.hidden_size) + 1
    torch.nn.init.normal_(gate.weight, std=0.05)
    gate.weight.data += torch.linspace(0.03, -0.03, EXPERTS).unsqueeze(1)
    if scoring_func is ScoringFunc.SIGMOID:
        torch.nn.init.normal_(gate.e_score_correction_bias)
    return gate, hidden


def reference_v2_loss(logits: torch.Tensor, chosen: torch.Tensor) -> torch.Tensor:
    """Compute equations 23 to 25 of the DeepSeek-V2 paper for one sequence, without the coefficient."""
    scores = logits.softmax(dim=1)
    total = torch.zeros(())
    for i in range(EXPERTS):
        f = EXPERTS / (TOP_K * TOKENS) * sum(int(i in chosen[t].tolist()) for t in range(TOKENS))
        total = total + f * sum(scores[t, i] for t in range(TOKENS)) / TOKENS
    return total


def reference_v3_loss(logits: torch.Tensor, _chosen: torch.Tensor) -> torch.Tensor:
    """Compute equations 17 to 20 of the DeepSeek-V3 paper for one sequence, without the coefficient."""
    scores = logits.sigmoid()
    total = torch.zeros(())
    for i in range(EXPERTS):
        among = [scores[t, i].item() in sorted(scores[t].tolist())[-TOP_K:] for t in range(TOKENS)]
        f = EXPERTS / (TOP_K * TOKENS) * sum(among)
        total = total + f * sum(scores[t, i] / scores[t].sum() for t in range(TOKENS)) / TOKENS
    return total


@pytest.mark.parametrize(
    ("scoring_func", "paper"), [(ScoringFunc.SOFTMAX, reference_v2_loss), (ScoringFunc.SIGMOID, reference_v3_loss)]
)
def test_balance_loss_matches_the_paper(scoring_func: ScoringFunc, paper: Callable[..., torch.Tensor]) -> None:
    gate, hidden = make_skewed_router(scoring_func)
    logits, _, chosen = gate(hidden)
    actual = compute_balance_loss(gate, logits, chosen, SAMPLES) / TOKENS
    expected = sum(
        (paper(*sample) for sample in zip(logits.split(TOKENS), chosen.split(TOKENS), strict=True)), torch.zeros(())
    )
    torch.testing.assert_close(actual, expected, rtol=1e-6, atol=0)
    gradients = [torch.autograd.grad(loss, gate.weight, retain_graph=True)[0] for loss in (actual, expected)]
    assert float(gradients[1].abs().max()) > 0.01
    torch.testing.assert_close(gradients[0], gradients[1], rtol=1e-4, atol=1e-6)


def test_builtin_auxiliary_loss_of_other_models_is_used() -> None:
    sizes = {"vocab_size": 64, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "head_dim": 8}
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8, "num_key_value_heads": 2}
    options = {"output_router_logits": True, "router_aux_loss_coef": 0.5}
    config = {"model_type": "qwen3_moe", **sizes, **experts, **options}
    training = Training.model_validate({"steps": 1, "model": {"config": config}})
    model = build_model(build_transformers_config(training.model, TOKENS))
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.1)
    balance = ExpertBalance(model, training, torch.device("cpu"))
    tokens = torch.randint(64, (SAMPLES, TOKENS + 1))
    with balance.forward():
        language = compute_losses(model, Batch.from_tokens(tokens)).total
    expected = model(input_ids=tokens[:, :-1], labels=tokens[:, :-1], shift_labels=tokens[:, 1:].contiguous()).loss
    actual = (language + balance.take_loss()) / (SAMPLES * TOKENS)
    assert actual.item() == pytest.approx(expected.item(), rel=1e-5) and actual > language / (SAMPLES * TOKENS) + 0.1


def test_presets_default_to_their_published_coefficient() -> None:
    def factor(**fields: object) -> float:
        return Training.model_validate({"steps": 1, **fields}).get_aux_loss_coefficient()

    assert factor() == 0
    assert factor(model={"preset": "DeepSeek-V2"}) == 0.003
    assert factor(model={"preset": "DeepSeek-V2"}, auxLossCoefficient=0) == 0
    assert factor(auxLossCoefficient=0.5) == 0.5


@pytest.fixture
def process_group(tmp_path: Path) -> Iterator[None]:
    """Initialize a process group with a single rank."""
    torch.distributed.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    yield
    torch.distributed.destroy_process_group()


@pytest.mark.usefixtures("process_group")
@pytest.mark.parametrize("recomputed", [True, False])
def test_bias_update_counts_each_token_once(recomputed: bool) -> None:
    torch.manual_seed(0)
    training = Training(steps=1)
    model = build_model(build_transformers_config(training.model, TOKENS))
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.1)
    if not recomputed:
        model.gradient_checkpointing_disable()
    name, gate = next(iter(find_biased_routers(model).items()))
    runs: list[torch.Tensor] = []
    gate.register_forward_hook(lambda _router, _inputs, outputs: runs.append(outputs[2].flatten()))
    balance = ExpertBalance(model, training, torch.device("cpu"))

    def step() -> torch.Tensor:
        """Run two micro-steps and return the number of tokens routed to each expert."""
        chosen = torch.zeros(EXPERTS, dtype=torch.int64)
        for _ in range(2):
            runs.clear()
            with balance.forward():
                loss: Any = compute_losses(model, Batch.from_tokens(torch.randint(1024, (SAMPLES, TOKENS + 1)))).total
            chosen += torch.bincount(runs[0], minlength=EXPERTS)
            loss.backward()
            assert len(runs) == 1 + recomputed, "recomputation must run the router again"
        balance.reduce_load()
        return chosen

    for applied in (True, False):
        before = gate.e_score_correction_bias.clone()
        chosen = step()
        assert int(chosen.sum()) == 2 * SAMPLES * TOKENS * TOP_K
        assert balance.token_counts()[name] == chosen.tolist()
        balance.update(applied=applied)
        moved = gate.e_score_correction_bias - before
        overload_sign = torch.sign(chosen - chosen.float().mean())
        assert len(set(overload_sign.tolist())) > 1
        torch.testing.assert_close(moved, -training.model.get_bias_update_rate() * applied * overload_sign)


@pytest.mark.parametrize(
    ("fields", "rate"),
    [
        ({}, 0.001),
        ({"biasUpdateRate": 0}, 0),
        ({"pretrained": "a/b"}, 0),
        ({"pretrained": "a/b", "biasUpdateRate": 0.001}, 0.001),
    ],
)
def test_published_biases_move_only_on_request(fields: dict[str, Any], rate: float) -> None:
    assert Model.model_validate(fields).get_bias_update_rate() == rate


@pytest.mark.usefixtures("process_group")
@pytest.mark.parametrize("scoring_func", ScoringFunc)
def test_padding_changes_neither_the_load_nor_the_balance_loss(scoring_func: ScoringFunc) -> None:
    def measure(padding_tokens: int) -> tuple[dict[str, list[int]], float]:
        torch.manual_seed(0)
        training = Training(
            steps=1,
            model=Model.model_validate({"preset": "Tiny", "config": {"scoring_func": scoring_func}}),
            aux_loss_coefficient=1,
        )
        model = build_model(build_transformers_config(training.model, TOKENS))
        balance = ExpertBalance(model, training, torch.device("cpu"))
        record = [5 | DOCUMENT_START | NO_LOSS, 6 | NO_LOSS, 7, 8, 1]
        padding = [1 | DOCUMENT_START | NO_LOSS] + [1 | NO_LOSS] * padding_tokens
        batch = Batch.from_samples(np.array([record + padding]), flagged=True)
        with balance.forward(batch.padding):
            compute_losses(model, batch)
        loss: Any = balance.take_loss()
        loss.backward()
        balance.reduce_load()
        return balance.token_counts(), loss.item()

    (counts, loss) = measure(0)
    (padded_counts, padded_loss) = measure(9)
    assert {sum(row) for row in counts.values()} == {5 * TOP_K}
    assert padded_counts == counts and padded_loss == pytest.approx(loss, rel=1e-5)
