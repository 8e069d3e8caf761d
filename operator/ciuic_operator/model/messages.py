"""Helpers that compose status messages."""

import re


def join_sentences(*parts: str) -> str:
    """Join the non-empty parts as sentences, adding capitals and periods where they are missing.

    Text from agents, the store and Kubernetes may be a fragment. A leading field path or identifier keeps its case.
    """
    sentences = []
    for part in parts:
        sentence = part.strip()
        if not sentence:
            continue
        if re.match(r"[a-z]+ ", sentence):
            sentence = sentence[0].upper() + sentence[1:]
        if not sentence.endswith((".", "!", "?")):
            sentence += "."
        sentences.append(sentence)
    return " ".join(sentences)


def format_all_ranks(world_size: int) -> str:
    """Return a sentence subject that refers to every rank of a job, such as "All 8 ranks"."""
    return "Rank 0" if world_size == 1 else f"All {world_size} ranks"
