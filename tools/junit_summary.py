"""Summarize several pytest runs. Usage: `python tools/junit_summary.py JUNIT_XML...`."""

import sys
import textwrap
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

LABELS = {"failures": "failed", "errors": "errors", "skipped": "skipped"}
MAX_MESSAGE_CHARACTERS = 3000


def totals(documents: Sequence[str]) -> str:
    """Return a line with the total test counts of the given JUnit XML documents."""
    counts: Counter[str] = Counter()
    for document in documents:
        for suite in ElementTree.fromstring(document).iter("testsuite"):
            bad = {word: int(suite.get(name, "0")) for name, word in LABELS.items()}
            counts.update(bad | {"passed": int(suite.get("tests", "0")) - sum(bad.values())})
    parts = [f"{counts[word]} {word}" for word in ("failed", "errors", "passed", "skipped") if counts[word]]
    return f"all levels: {', '.join(parts) or 'no tests'}"


def describe_failures(documents: Sequence[str]) -> list[str]:
    """Return each distinct failure message once, below the names of the tests that reported it."""
    tests_by_message: dict[str, list[str]] = {}
    for document in documents:
        for case in ElementTree.fromstring(document).iter("testcase"):
            for problem in (*case.findall("failure"), *case.findall("error")):
                name = f"{case.get('classname')}::{case.get('name')}"
                tests_by_message.setdefault(problem.get("message", ""), []).append(name)
    return [
        "\n".join([*(f"FAILED {name}" for name in names), textwrap.indent(_shorten(message), "    ")])
        for message, names in tests_by_message.items()
    ]


def _shorten(message: str) -> str:
    half = MAX_MESSAGE_CHARACTERS // 2
    return message if len(message) <= MAX_MESSAGE_CHARACTERS else f"{message[:half]} [...] {message[-half:]}"


def main(files: Sequence[Path]) -> int:
    missing = [file for file in files if not file.exists()]
    documents = [file.read_text() for file in files if file not in missing]
    # Failures are repeated at the end, because CI systems often keep only the last part of a log.
    print("", *describe_failures(documents), totals(documents), sep="\n")
    for file in missing:
        print(f"{file.stem}: pytest ended before it could write its results")
    return len(missing)


if __name__ == "__main__":
    sys.exit(main([Path(name) for name in sys.argv[1:]]))
