"""Shows a tokenized sample as text, with the tokens that count toward the loss marked."""

import itertools
import json

import numpy as np
from tokenizers import Tokenizer

from ciuic_trainer.data.dataset import DOCUMENT_START, NO_LOSS, TOKEN_MASK, Split, TokenFiles, Tokens

MAX_PARTS = 8
MAX_PART_CHARACTERS = 400


def read_first_samples(files: TokenFiles, count: int) -> list[Tokens]:
    """Return up to `count` conversations or documents from the start of the first training shard."""
    shard = next((shard for shard in files.manifest.shards if shard.split is Split.TRAIN), None)
    if shard is None:
        return []
    files.prefetch(Split.TRAIN, [shard])
    tokens = files.tokens(shard)
    starts = np.flatnonzero(tokens[1:] & DOCUMENT_START)[:count] + 1
    return np.split(tokens, starts)[:count]


def describe_sample(tokens: Tokens, tokenizer: Tokenizer, *, shorten: bool) -> str:
    """Return one line with the text of a sample, whose flagged tokens have the shape (tokens,).

    Control characters are escaped. With `shorten`, the middle of long text is omitted, which bounds the length of the
    line.
    """
    parts = []
    trained = 0
    for has_loss, group in itertools.groupby(tokens.tolist(), key=lambda token: not token & NO_LOSS):
        ids = [token & TOKEN_MASK for token in group]
        text = tokenizer.decode(ids, skip_special_tokens=False)
        if shorten and len(text) > MAX_PART_CHARACTERS:
            text = f"{text[: MAX_PART_CHARACTERS // 2]} (...) {text[-MAX_PART_CHARACTERS // 2 :]}"
        text = json.dumps(text, ensure_ascii=False)[1:-1].replace('\\"', '"')
        parts.append(f"[[{text}]]" if has_loss else text)
        trained += has_loss * len(ids)
    if shorten and len(parts) > MAX_PARTS:
        parts[MAX_PARTS // 2 : -MAX_PARTS // 2] = [" (...) "]
    return f"{len(tokens):,} tokens, of which the {trained:,} in [[ ]] count toward the loss: {''.join(parts)}"
