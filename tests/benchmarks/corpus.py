"""Python's own manual as token shards: half a megabyte of English that every Python brings. For tools that measure the trainer."""

import pydoc_data.topics
from pathlib import Path

from ciuic_trainer.commands.tokenize import Options, tokenize


def tokens(folder: Path, vocabulary: int) -> Path:
    """Where they are."""
    text = folder / "manual.txt"
    text.write_text("\n".join(pydoc_data.topics.topics.values()))
    tokenize([text], folder / "tokens", Options(vocabulary=vocabulary))
    return folder / "tokens"
