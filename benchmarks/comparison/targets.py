"""Our targets for the comparison. The benchmark prints whether they are met, and no page shows them."""

from typing import NamedTuple

from benchmarks.comparison.costs import DAY_SECONDS, HOUR_SECONDS, Costs
from benchmarks.comparison.rows import DEFAULT, TUNED, Pair, Row


class Target(NamedTuple):
    """Our loss is at most `factor` times that of the peer, plus `margin`."""

    pair: Pair
    fault_interval_seconds: int
    factor: float = 1.0
    margin: float = 0.0


TARGETS = (
    Target(DEFAULT, HOUR_SECONDS),
    Target(DEFAULT, 6 * HOUR_SECONDS),
    Target(DEFAULT, DAY_SECONDS, margin=0.003),
    Target(TUNED, HOUR_SECONDS, factor=0.5),
    Target(TUNED, 6 * HOUR_SECONDS, factor=0.5),
    Target(TUNED, DAY_SECONDS),
)


def judge(rows: dict[Row, Costs]) -> str:
    """Return a line for each target whose two rows have been measured."""
    lines = []
    for pair, seconds, factor, margin in TARGETS:
        if pair.ours in rows and pair.peer in rows:
            loss, error = rows[pair.ours].compute_loss(seconds), rows[pair.ours].compute_error(seconds)
            limit = factor * rows[pair.peer].compute_loss(seconds) + margin
            lines.append(
                f"{pair.name}, a fault in {seconds // HOUR_SECONDS} h: {100 * loss:.2f} ± {100 * error:.2f} % "
                f"(target: {100 * limit:.2f} %, {'met' if loss <= limit else 'missed'})."
            )
    return "\n".join(lines)
