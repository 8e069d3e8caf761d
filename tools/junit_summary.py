"""Summarize several pytest runs in one line. Usage: `python tools/junit_summary.py JUNIT_XML...`."""

import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

LABELS = {"failures": "failed", "errors": "errors", "skipped": "skipped"}


def totals(documents: Sequence[str]) -> str:
    """Return a line with the total test counts of the given JUnit XML documents."""
    counts: Counter[str] = Counter()
    for document in documents:
        for suite in ElementTree.fromstring(document).iter("testsuite"):
            bad = {word: int(suite.get(name, "0")) for name, word in LABELS.items()}
            counts.update(bad | {"passed": int(suite.get("tests", "0")) - sum(bad.values())})
    parts = [f"{counts[word]} {word}" for word in ("failed", "errors", "passed", "skipped") if counts[word]]
    return f"all levels: {', '.join(parts) or 'no tests'}"


def main(files: Sequence[Path]) -> int:
    missing = [file for file in files if not file.exists()]
    print(totals([file.read_text() for file in files if file not in missing]))
    for file in missing:
        print(f"{file.stem}: pytest ended before it could write its results")
    return len(missing)


if __name__ == "__main__":
    sys.exit(main([Path(name) for name in sys.argv[1:]]))
