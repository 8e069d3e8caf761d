"""Formats sizes in messages."""


def format_bytes(size_bytes: int) -> str:
    """Format a size in a binary unit with at most 4 significant digits, such as "64 GiB" or "36.57 GiB"."""
    for unit, shift in (("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes >= 1 << shift:
            return f"{size_bytes / (1 << shift):.4g} {unit}"
    return f"{size_bytes} B"
