"""Helpers that update docs/measurements/benchmarks.md and describe the environment of a measurement.

The functions that update a page raise BusyHostError if other work has disturbed the measurement.
"""

import os
import platform
import re
import subprocess
from pathlib import Path

from tests.support import ROOT, host_load

FILE = ROOT / "docs/measurements/benchmarks.md"


def write(text: str, page: Path = FILE) -> None:
    """Write Markdown sections to the page, replacing those with the same heading and appending the rest."""
    host_load.require_undisturbed()
    page.write_text(merge_sections(page.read_text(), text))


def read_rows(heading: str) -> list[list[str]]:
    """Return the cells of the table in a section of docs/measurements/benchmarks.md, without its header."""
    lines = _split_sections(FILE.read_text())[f"## {heading}"].splitlines()
    return [line.strip("| ").split(" | ") for line in lines if line.startswith("|")][2:]


def merge_sections(before: str, text: str) -> str:
    parts = _split_sections(before) | _split_sections(text)
    return "\n\n".join(part.strip() for part in parts.values()) + "\n"


def _split_sections(text: str) -> dict[str, str]:
    """Split Markdown into sections by heading. The introduction has an empty key."""
    parts = re.split(r"^(?=## )", text, flags=re.MULTILINE)
    return {part.partition("\n")[0] if part.startswith("## ") else "": part for part in parts if part.strip()}


def describe_machine() -> str:
    model = next(line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name"))
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // 2**30
    return f"{os.cpu_count()} cores ({model.split(':')[1].strip()}), {memory} GiB, Linux {platform.release()}"


def get_commit() -> str:
    return _git("rev-parse", "--short", "HEAD")


def get_code_hash() -> str:
    """Return the Git tree hashes of the operator and trainer, which change only with product code."""
    return " ".join(
        _git("rev-parse", "HEAD:agent", "HEAD:operator", "HEAD:rank", "HEAD:store", "HEAD:trainer_image").split()
    )


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()
