"""Formats counts in English messages."""


def format_count(count: int, noun: str) -> str:
    """Format a count with the singular or plural of a noun, such as "1 pod" or "2 pods"."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"
