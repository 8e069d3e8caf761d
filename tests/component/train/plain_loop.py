"""A plain PyTorch loop and its data, as the reference for fine-tuning."""

import json
from pathlib import Path
from typing import NamedTuple

from ciuic_api.training.learning_rate import compute_learning_rate
from ciuic_api.training.spec import Training
from tests.component.train.peft_reference import load_trained_model
from tests.support.chat_models import make_messages

# Answers of very different lengths reveal a loss that is normalized per micro-batch or per rank.
CONVERSATIONS = [
    make_messages(f"q{n}", "a" * (n % 3) + "xyz" * (n % 7) or "b", *["and?", str(n)] * (n % 2)) for n in range(40)
]
LINES = "".join(json.dumps({"messages": messages}) + "\n" for messages in CONVERSATIONS)


class Curves(NamedTuple):
    losses: list[float]
    gradient_norms: list[float]


def train_with_plain_loop(
    training: Training, template: str, dataset: Path, steps: int, ranks: int = 2, device: str = "cpu"
) -> Curves:
    """Train in fp32 on each conversation separately, with the labels that transformers computes.

    The dataset only determines which conversations belong to a step.
    """
    import torch
    from transformers import AutoTokenizer

    from ciuic_trainer.data.dataset import TOKEN_MASK, Split, TokenSplit
    from ciuic_trainer.data.mixture import Mixture
    from ciuic_trainer.data.sampler import build_sample_order
    from ciuic_trainer.data.sources import LocalFiles
    from tests.support.samples import read_batch

    model = load_trained_model(training, device)
    model.get_input_embeddings().padding_idx = None  # The trainer also updates the row of the padding token.
    tokenizer = AutoTokenizer.from_pretrained(training.model.pretrained, chat_template=template)
    encodings = [
        tokenizer.apply_chat_template(
            messages, return_dict=True, return_assistant_tokens_mask=True, return_tensors="pt"
        )
        for messages in CONVERSATIONS
    ]
    split = TokenSplit([LocalFiles(dataset)], Split.TRAIN, training.get_sequence_length())
    order = build_sample_order(split.sizes, training.seed, Mixture())
    batch_size = ranks * training.get_micro_batch_size() * training.get_micro_steps()
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.999), weight_decay=0)
    losses = []
    gradient_norms = []
    for step in range(steps):
        epoch, number = divmod(step, -(-len(split) // batch_size))
        count = min(batch_size, len(split) - number * batch_size)
        rows = read_batch(split, order, epoch * len(split) + number * batch_size, count) & TOKEN_MASK
        batch = [item for row in rows for item in encodings if item["input_ids"].numpy().tobytes() in row.tobytes()]
        label_count = sum(int(item["assistant_masks"].sum()) for item in batch)
        losses.append(0.0)
        for item in batch:
            labels = item["input_ids"].masked_fill(item["assistant_masks"] == 0, -100).to(device)
            logits = model(input_ids=item["input_ids"].to(device)).logits[0, :-1]
            logits = logits.double()  # In fp32, the loss is 2e-5 too low.
            loss = torch.nn.functional.cross_entropy(logits, labels[0, 1:], reduction="sum") / label_count
            loss.backward()  # type: ignore[no-untyped-call]
            losses[-1] += loss.item()
        gradient_norms.append(torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0).item())
        rates = training.learning_rate
        optimizer.param_groups[0]["lr"] = compute_learning_rate(rates, step + 1, steps, rates.warmup_steps or 0)
        optimizer.step()
        optimizer.zero_grad()
    return Curves(losses, gradient_norms)
