"""Test section merging and confidence intervals for docs/benchmarks.md."""

import pytest

from tests.benchmarks.memory_growth import WINDOW_STEPS, estimate_growth
from tests.support.benchmark_report import bootstrap_ratio, merge_sections


def test_section_replaces_the_one_with_the_same_heading() -> None:
    before = "# Benchmarks\n\nOld.\n\n## A\n\n1\n\n## B\n\n2\n"
    assert merge_sections(before, "## A\n\n3\n") == "# Benchmarks\n\nOld.\n\n## A\n\n3\n\n## B\n\n2\n"
    assert (
        merge_sections(before, "# Benchmarks\n\nNew.\n\n## C\n\n3")
        == "# Benchmarks\n\nNew.\n\n## A\n\n1\n\n## B\n\n2\n\n## C\n\n3\n"
    )


def test_shared_slowdown_does_not_widen_interval() -> None:
    """Other load on the machine affects all measurements of a round equally."""
    ours = [1.0, 3.0, 1.0, 2.0, 5.0, 1.0]
    ratio, low, high = bootstrap_ratio([1.1 * seconds for seconds in ours], ours)
    assert abs(low - 1.1) < 1e-9 and abs(ratio - 1.1) < 1e-9 and abs(high - 1.1) < 1e-9
    _, low, high = bootstrap_ratio([1.0, 2.0, 1.0, 2.0], [1.0, 1.0, 1.0, 1.0])
    assert low < 1.5 < high


def test_fluctuating_memory_is_not_growth() -> None:
    steps = range(1, 40 * WINDOW_STEPS + 1)
    assert estimate_growth({step: 7 * step for step in steps}) == pytest.approx((7, 7, 7))
    _, low, high = estimate_growth({step: 10**9 + 10**6 * (step // WINDOW_STEPS % 2) for step in steps})
    assert low < 0 < high
