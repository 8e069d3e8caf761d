"""A benchmark corpus made from the 0.5 MB of English documentation that ships with Python."""

import pydoc_data.topics
from pathlib import Path

from ciuic_trainer.commands.tokenize import Options, tokenize


def tokens(directory: Path, vocabulary: int) -> Path:
    """Tokenize the corpus and return the directory of its shards."""
    text = directory / "manual.txt"
    text.write_text("\n".join(pydoc_data.topics.topics.values()))
    tokenize([text], directory / "tokens", Options(vocabulary=vocabulary))
    return directory / "tokens"
