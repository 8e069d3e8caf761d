"""A benchmark corpus made from the 0.5 MB of English documentation that ships with Python."""

import pydoc_data.topics
from pathlib import Path

from ciuic_trainer.commands.tokenize import Options, tokenize


def tokens(folder: Path, vocabulary: int) -> Path:
    """Tokenize the corpus and return the directory of its shards."""
    text = folder / "manual.txt"
    text.write_text("\n".join(pydoc_data.topics.topics.values()))
    tokenize([text], folder / "tokens", Options(vocabulary=vocabulary))
    return folder / "tokens"
