"""Test the summary line and the suite selection of `make test`."""

import re
from pathlib import Path

from tests.support import ROOT
from tools.junit_summary import describe_failures, main, totals

TEST_PATH = r"(?<= )tests/[a-z0-9_./]+"
RESULTS = '<testsuites><testsuite tests="{}" failures="{}" errors="{}" skipped="{}"/></testsuites>'


def test_runs_are_added() -> None:
    assert totals([RESULTS.format(10, 1, 0, 2), RESULTS.format(5, 0, 1, 0)]) == (
        "all levels: 1 failed, 1 errors, 11 passed, 2 skipped"
    )


def test_shared_failure_message_is_printed_once() -> None:
    document = """<testsuite>
      <testcase classname="vm" name="first"><error message="no result"/></testcase>
      <testcase classname="vm" name="passing"/>
      <testcase classname="vm" name="second"><error message="no result"/></testcase>
      <testcase classname="api" name="third"><failure message="assert 1 == 2"/></testcase>
    </testsuite>"""
    assert describe_failures([document]) == [
        "FAILED vm::first\nFAILED vm::second\n    no result",
        "FAILED api::third\n    assert 1 == 2",
    ]


def test_missing_results_count_as_failure(tmp_path: Path) -> None:
    (tmp_path / "light.xml").write_text(RESULTS.format(3, 0, 0, 0))
    assert main([tmp_path / "light.xml"]) == 0
    assert main([tmp_path / "light.xml", tmp_path / "heavy.xml"]) == 1


def test_every_test_belongs_to_exactly_one_suite() -> None:
    named = re.findall(TEST_PATH, (ROOT / "tools/test").read_text())
    optional = re.findall(TEST_PATH, (ROOT / "Makefile").read_text())
    files = list((ROOT / "tests").rglob("test_*.py"))
    assert len(named) == len(set(named))
    for file in files:
        homes = [name for name in named if file.is_relative_to(ROOT / name)]
        has_own_target = any(file.is_relative_to(ROOT / name) for name in optional)
        assert len(homes) == 1 or (not homes and has_own_target), f"{file} is in {homes}"
