"""Test suite selection, the summary and resumption by running pytest on a small project."""

import csv
import os
import subprocess
import sys
import textwrap
from pathlib import Path

from tests.suites import STORIES, SUITES
from tests.support import ROOT
from tests.support.plugins.summary import format_failures


def write_module(project: Path, path: str, code: str) -> None:
    file = project / "tests" / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"import pytest\n{textwrap.dedent(code)}")


def run_pytest(project: Path, *options: str, prelude: str = "") -> str:
    program = f"import sys, pytest\n{prelude}\nsys.exit(pytest.main())"
    plugins = ["-pxdist.plugin", "-ptests.support.plugins.selection", "-ptests.support.plugins.summary"]
    command = [sys.executable, "-Pc", program, "-q", *plugins, f"--rootdir={project}", *options, str(project)]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True)
    return result.stdout + result.stderr


def get_counts(output: str) -> str:
    return output.splitlines()[-1].partition(" in ")[0]


def test_closest_mark_decides_the_suite(tmp_path: Path) -> None:
    code = """
        pytestmark = pytest.mark.suite("pods")
        def test_first(): pass
        def test_second(): pass
        @pytest.mark.suite("slow", "soak")
        def test_promise(): pass
    """
    write_module(tmp_path, "e2e/test_pods.py", code)
    output = run_pytest(tmp_path)
    assert get_counts(output) == "1 passed, 2 deselected" and "pods (2)" in output
    assert get_counts(run_pytest(tmp_path, "--suite=pods")) == "2 passed, 1 deselected"
    unknown = run_pytest(tmp_path, "--suite=pod")
    assert all(suite.description in unknown for suite in SUITES.values())


def test_slow_test_joins_the_quick_suite_only_if_it_is_listed(tmp_path: Path) -> None:
    module, _, story = STORIES[0].removeprefix("tests/").partition("::")
    write_module(tmp_path, module, f"def {story}(): pass\ndef {story}_twice(): pass")
    write_module(tmp_path, "component/agent/test_new.py", "def test_new(): pass")
    assert get_counts(run_pytest(tmp_path, "--suite=quick")) == "1 passed, 2 deselected"
    assert get_counts(run_pytest(tmp_path, "--suite=slow")) == "2 passed, 1 deselected"
    code = "from tools.processes import launcher\ndef test_agent(): launcher.start_python(())"
    write_module(tmp_path, "unit/test_agent.py", code)
    assert "Move it to tests/component" in run_pytest(tmp_path, "--suite=quick")


def test_test_that_no_suite_would_run_is_an_error(tmp_path: Path) -> None:
    write_module(tmp_path, "unit/test_lost.py", "@pytest.mark.suite('integrations')\ndef test_lost(): pass")
    assert "test_lost is outside the paths of the suite 'integrations'" in run_pytest(tmp_path)


def test_every_test_module_is_collected_by_a_suite() -> None:
    paths = tuple(path for suite in SUITES.values() for path in suite.paths)
    assert all((ROOT / path.partition("::")[0]).exists() for path in paths)
    for file in (ROOT / "tests").rglob("test_*.py"):
        assert str(file.relative_to(ROOT)).startswith(paths)


def test_only_missing_training_libraries_cause_skips(tmp_path: Path) -> None:
    write_module(tmp_path, "unit/test_top.py", "import torch\ndef test_top(): pass")
    write_module(tmp_path, "unit/test_inner.py", "def test_lazy(): import torch\ndef test_typo(): import trch")
    output = run_pytest(tmp_path, prelude="sys.modules['torch'] = None")
    assert get_counts(output) == "1 failed, 2 skipped" and "PyTorch is not installed" in output


def test_unmet_need_is_reported_last_or_fails(tmp_path: Path) -> None:
    code = """
        from tests.support.needs import require
        from tools.host import Need
        def test_pod(): require(Need.PODS)
    """
    write_module(tmp_path, "e2e/test_pods.py", code)
    prelude = "import os; os.environ.update(PODS='0', NO_SKIP='{}')"
    output = run_pytest(tmp_path, "-ra", "-n1", prelude=prelude.format(0))
    assert output.splitlines()[-2].startswith("Skipped on this host (1): tests with real pods")
    assert get_counts(run_pytest(tmp_path, prelude=prelude.format(1))) == "1 failed"


def test_parallel_run_ends_with_timings_failures_and_counts(tmp_path: Path) -> None:
    code = """
        import subprocess, sys
        def test_child():
            subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.3: pass"])
        def test_broken():
            print("noise")
            raise ValueError("first line\\nsecond line")
    """
    write_module(tmp_path, "unit/test_work.py", code)
    output = run_pytest(tmp_path, "-n1", "--timings=timings.csv")
    assert get_counts(output) == "1 failed, 1 passed"
    assert "second line" in output.rpartition("failure messages")[2]
    child, _ = csv.DictReader((tmp_path / "timings.csv").read_text().splitlines())
    assert child["test"].endswith("test_child") and float(child["cpu_seconds"]) > 0.25


def test_shared_failure_message_is_printed_once() -> None:
    text = format_failures([("first", "no result"), ("third", "assert 1 == 2"), ("second", "no result")])
    assert text == "FAILED first\nFAILED second\n    no result\nFAILED third\n    assert 1 == 2"


def test_passed_tests_are_skipped_until_all_pass(tmp_path: Path) -> None:
    code = """
        import os
        def test_first(): pass
        def test_second(): assert os.path.exists("fixed")
    """
    write_module(tmp_path, "unit/test_both.py", code)
    option = "-ptests.support.plugins.resumption"
    assert get_counts(run_pytest(tmp_path, option)) == "1 failed, 1 passed"
    (tmp_path / "fixed").touch()
    assert get_counts(run_pytest(tmp_path, option)) == "1 passed, 1 deselected"
    assert get_counts(run_pytest(tmp_path, option)) == "2 passed"
