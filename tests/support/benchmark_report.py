"""Helpers that update docs/benchmarks.md and describe the environment of a measurement."""

import os
import platform
import random
import re
import statistics
import subprocess
from pathlib import Path

from tests.support import ROOT

FILE = ROOT / "docs" / "benchmarks.md"
RESAMPLED = 10_000


def write(text: str) -> None:
    """Write Markdown sections to the page, replacing those with the same heading and appending the rest."""
    FILE.write_text(merged(FILE.read_text(), text))


def merged(before: str, text: str) -> str:
    parts = _parts(before) | _parts(text)
    return "\n\n".join(part.strip() for part in parts.values()) + "\n"


def _parts(text: str) -> dict[str, str]:
    """Split Markdown into sections by heading. The introduction has an empty key."""
    parts = re.split(r"^(?=## )", text, flags=re.MULTILINE)
    return {part.partition("\n")[0] if part.startswith("## ") else "": part for part in parts if part.strip()}


def interval(values: list[float], others: list[float]) -> tuple[float, float, float]:
    """Return the ratio of two means and the bounds of its 95% confidence interval, using a paired bootstrap."""
    rounds = list(zip(values, others, strict=True))
    dice = random.Random(0)
    ratios = []
    for _ in range(RESAMPLED):
        drawn = dice.choices(rounds, k=len(rounds))
        ratios.append(sum(value for value, _ in drawn) / sum(other for _, other in drawn))
    low, high = (statistics.quantiles(ratios, n=40)[cut] for cut in (0, -1))
    return statistics.mean(values) / statistics.mean(others), low, high


def machine() -> str:
    model = next(line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name"))
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // 2**30
    return f"{os.cpu_count()} cores ({model.split(':')[1].strip()}), {memory} GiB, Linux {platform.release()}"


def commit() -> str:
    return _git("rev-parse", "--short", "HEAD")


def code() -> str:
    """Return the Git tree hashes of the operator and trainer, which change only with product code."""
    return " ".join(_git("rev-parse", "HEAD:operator", "HEAD:trainer_image").split())


def _git(*words: str) -> str:
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()
