"""Formats sizes and durations in messages."""


def format_bytes(size_bytes: int) -> str:
    """Format a size in a binary unit with at most 4 significant digits, such as "64 GiB" or "36.57 GiB"."""
    for unit, shift in (("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes >= 1 << shift:
            return f"{size_bytes / (1 << shift):.4g} {unit}"
    return f"{size_bytes} B"


def format_duration(seconds: float) -> str:
    """Format a duration with at most two units, such as "42 s", "3 min 5 s" or "3 d 4 h". A negative one is "0 s"."""
    total = max(int(seconds), 0)
    for size, unit, small, small_unit in ((86400, "d", 3600, "h"), (3600, "h", 60, "min"), (60, "min", 1, "s")):
        if total >= size:
            rest = total % size // small
            return f"{total // size} {unit} {rest} {small_unit}" if rest else f"{total // size} {unit}"
    return f"{total} s"
