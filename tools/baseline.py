"""Records the interfaces of the working tree as the baseline, unless that would hide a break.

`tests/contract/test_baseline.py` allows only additions to the baseline. `python -m tools.baseline` compares the
description from `interfaces.py` with the recorded one before it replaces it:

- An addition is recorded.
- A changed default, and any change of a format whose number was raised, are recorded if the golden tests pass.
- Every other change is refused.

The baseline also names the commit that the upgrade test starts from. Only `--release` moves it. Otherwise the test
would start after the change that it should check, and from a commit that a rebase can replace.

See "Change an interface" in CONTRIBUTING.md.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from tools.interfaces import (
    DEFAULT_PREFIXES,
    FIXED_FACTS,
    FORMATS,
    LOWER_LIMITS,
    STRICT_PREFIXES,
    UPPER_LIMITS,
    Description,
    Facts,
    describe_interfaces,
)

ROOT = Path(__file__).resolve().parents[1]
BASELINE_FILE = ROOT / "tests/golden/baseline.json"
PRODUCT_DIRECTORIES = ("agent", "api", "cli", "operator", "rank", "store", "trainer_image")
GOLDEN_TESTS = "tests/**/test_golden_*.py"


class Change(NamedTuple):
    """A difference between two descriptions that is not an addition."""

    path: str
    text: str

    def __str__(self) -> str:
        return f"{self.path}: {self.text}"


def find_breaking_changes(baseline: Description, current: Description) -> Iterator[Change]:
    """Yield each difference that is not an addition."""
    added = [path for path in current if path not in baseline]
    for path in added:
        facts = current[path]
        if path.rpartition(".")[0] not in baseline:
            continue  # Older versions never see the content of a new field.
        if facts.get("required"):
            yield Change(path, "it is new and required, so make it optional")
        if "default" in facts and path.startswith(STRICT_PREFIXES):
            yield Change(path, "it is new and has a default, which older readers reject, so omit it unless it is used")
    for path, old in baseline.items():
        if path not in current:
            yield Change(path, "it was removed or renamed")
            continue
        yield from (Change(path, text) for text in _compare_facts(old, current[path]))


def _compare_facts(old: Facts, new: Facts) -> Iterator[str]:
    for key in FIXED_FACTS:
        if old.get(key) != new.get(key):
            yield f"{key} changed from {old.get(key)!r} to {new.get(key)!r}"
    for key in (*UPPER_LIMITS, *LOWER_LIMITS):
        if key in new and (key not in old or (new[key] < old[key] if key in UPPER_LIMITS else new[key] > old[key])):
            yield f"{key} was tightened from {old.get(key)} to {new[key]}"
    if "name" in old and old["name"] != new.get("name"):
        yield f"this position holds {new.get('name')} instead of {old['name']}"
    if "enum" in new and "enum" not in old:
        yield "its values were restricted"
    elif "enum" in new and (removed := [value for value in old["enum"] if value not in new["enum"]]):
        yield f"the values {removed} were removed"


def list_refusals(baseline: Description, current: Description) -> Iterator[str]:
    """Yield a message with a remedy for each change that must not be recorded, even if the golden tests pass."""
    for change in find_breaking_changes(baseline, current):
        if change.path.startswith(DEFAULT_PREFIXES):
            continue
        owner = next((entry for entry in FORMATS if f"{change.path}.".startswith(entry.prefixes)), None)
        if owner is None:
            yield f"{change}. It has no format number, so it may change only by addition."
        elif not _is_raised(owner.number_path, baseline, current):
            yield f"{change}. Undo the change, or raise {owner.constant}."


def _is_raised(path: str, baseline: Description, current: Description) -> bool:
    return path in baseline and path in current and current[path]["value"] > baseline[path]["value"]


def require_golden_tests() -> None:
    """Run the golden tests of all suites, and exit unless each one passes. A skipped test proves nothing."""
    files = sorted(ROOT.glob(GOLDEN_TESTS))
    if not files:
        sys.exit(f"The baseline was not recorded, because no file matches {GOLDEN_TESTS}. Restore the golden tests.")
    with tempfile.TemporaryDirectory() as directory:
        report = Path(directory, "report.xml")
        command = [sys.executable, "-m", "pytest", "-q", "--any-suite", f"--junitxml={report}", *map(str, files)]
        if subprocess.run(command, cwd=ROOT).returncode != 0:
            sys.exit(
                "The baseline was not recorded, because the golden tests failed. Stored data must still open: keep"
                " the old default for stored runs, or add a migration."
            )
        if ElementTree.parse(report).find(".//skipped") is not None:
            sys.exit(
                "The baseline was not recorded, because golden tests were skipped. Run `make setup`, and provide what"
                " the reasons above name."
            )


def read_baseline() -> tuple[str, Description]:
    """Return the commit and the description of the baseline."""
    recorded = json.loads(BASELINE_FILE.read_text())
    return recorded["commit"], recorded["interfaces"]


def find_product_commit() -> str:
    """Return the last commit that changed the product. Exit if the product has uncommitted changes."""

    def run_git(*arguments: str) -> str:
        command = ["git", *arguments, "--", *PRODUCT_DIRECTORIES]
        return subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout.strip()

    if run_git("status", "--porcelain"):
        sys.exit("The product has uncommitted changes. Commit them, because a release is a commit.")
    return run_git("log", "-1", "--format=%H")


def main(arguments: Sequence[str] = ()) -> None:
    parser = argparse.ArgumentParser(description="Record the interfaces as the baseline, unless that hides a break.")
    parser.add_argument("--release", action="store_true", help="also start the upgrade test from the current commit")
    commit, recorded = read_baseline()
    if parser.parse_args(arguments).release:
        commit = find_product_commit()
    current = describe_interfaces()
    if refusals := list(list_refusals(recorded, current)):
        sys.exit("\n  - ".join(["The baseline was not recorded, because these changes are incompatible:", *refusals]))
    if changes := list(find_breaking_changes(recorded, current)):
        print("Running the golden tests, because of these changes:", *changes, sep="\n  - ", flush=True)
        require_golden_tests()
    # One line for each field keeps the differences between two baselines readable.
    lines = ",\n".join(f"{json.dumps(path)}: {json.dumps(facts)}" for path, facts in sorted(current.items()))
    BASELINE_FILE.write_text(f'{{"commit": "{commit}", "interfaces": {{\n{lines}\n}}}}\n')
    print(f"Recorded {BASELINE_FILE.relative_to(ROOT)}. The upgrade test starts from {commit[:8]}.")


if __name__ == "__main__":
    main(sys.argv[1:])
