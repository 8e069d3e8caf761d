"""A pytest plugin that decides which tests run, and on which pytest-xdist worker.

Only the tests of one suite run (see `tests/suites.py`). If the training libraries are not installed, tests that import
them are skipped. Tests that share the cluster or an expensive fixture form a group, which one worker runs in order.
"""

import importlib.util
import os
import sys
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from xdist.scheduler import LoadScopeScheduling

from tests.suites import QUICK, SLOW, STORIES, SUITES, describe_suites
from tests.support.needs import require
from tools.host import Need

GROUPS = ("tests/e2e/", "tests/component/train/")
"""Each of these directories is one group. The first shares the cluster, and the second a fork server with PyTorch.

They take longest, so they start first. Every other module is a group of its own.
"""
TRAINING_LIBRARIES = {
    "accelerate",
    "datasets",
    "deepspeed",
    "huggingface_hub",
    "peft",
    "pyarrow",
    "safetensors",
    "tensorboardX",
    "tokenizers",
    "torch",
    "torchao",
    "tqdm",
    "transformers",
    "trl",
}
LINUX_PATHS = (
    "tests/contract/test_baseline.py",
    "tests/contract/test_examples.py",
    "tests/unit/agent/",
    "tests/unit/api/aio/test_aio.py",
    "tests/unit/api/test_requirement_files.py",
    "tests/unit/cli/deepseekjob/manifests/test_rules.py",
    "tests/unit/cli/local/",
    "tests/unit/localcluster/",
    "tests/unit/operator/pods/test_accelerators.py",
    "tests/unit/operator/watchdog/test_hang_attribution_gpu.py",
    "tests/unit/rank/",
    "tests/unit/store/snapshots/test_snapshot_verification.py",
    "tests/unit/store/test_chunks.py",
    "tests/unit/store/test_claims.py",
    "tests/unit/store/test_golden_store.py",
    "tests/unit/store/test_hostile_store.py",
    "tests/unit/store/test_redaction.py",
    "tests/unit/store/test_required_ranks.py",
    "tests/unit/store/test_retention.py",
    "tests/unit/store/test_versions.py",
    "tests/unit/store/test_volume_watch.py",
    "tests/unit/tools/test_benchmarks.py",
    "tests/unit/tools/test_comparison.py",
    "tests/unit/tools/test_fault_matrix.py",
    "tests/unit/tools/test_host.py",
    "tests/unit/tools/test_release.py",
    "tests/unit/trainer/data/test_data.py",
    "tests/unit/trainer/test_exit_codes.py",
)
"""These modules use /proc, real-time signals or Linux programs. Elsewhere, `make check` does not import them."""
PROCESS_STARTERS = (
    ("tools.processes.api_server", "start"),
    ("tools.processes.launcher", "start_python"),
    ("tools.processes.minio_server", "start"),
    ("tools.processes.s3_server", "S3Server.start"),
    ("multiprocessing.context", "ForkServerProcess._Popen"),
    ("tests.support.c_library", "build"),
)
"""Every server, operator, agent, rank and compiler of a test is started by one of these functions."""
HAS_TORCH = importlib.util.find_spec("torch") is not None


def pytest_addoption(parser: pytest.Parser) -> None:
    choices = ", ".join(SUITES)
    parser.addoption("--suite", help=f"run the tests of this suite: {choices} (default: {QUICK} and {SLOW})")
    parser.addoption("--any-suite", action="store_true", help="run the given tests, whichever suites they belong to")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "suite(*names): the suites in tests/suites.py that the test belongs to")
    config.pluginmanager.register(SkipSummary())
    for name in get_selected_suites(config):
        if name not in SUITES:
            raise pytest.UsageError(f"There is no suite {name!r}. Choose one of these:\n{describe_suites()}")
        for variable, value in SUITES[name].environment.items():
            os.environ.setdefault(variable, value)


def get_selected_suites(config: pytest.Config) -> set[str]:
    name = config.getoption("suite")
    return {QUICK, SLOW} if name is None else {name}


def list_suites(item: pytest.Item) -> tuple[str, ...]:
    """Return the names of a test's suites. Raises UsageError if the test would be missing from one of them."""
    mark = item.get_closest_marker("suite")
    if mark is None:
        return (QUICK,) if _is_in_paths(item, QUICK) else (SLOW,)
    for name in mark.args:
        if name not in SUITES:
            raise pytest.UsageError(f"{item.nodeid} names the unknown suite {name!r}. Add it to tests/suites.py.")
        if not _is_in_paths(item, name):
            raise pytest.UsageError(f"{item.nodeid} is outside the paths of the suite {name!r} in tests/suites.py.")
    return mark.args


def _is_in_paths(item: pytest.Item, suite: str) -> bool:
    paths = SUITES[suite].paths
    return item.nodeid in paths or item.nodeid.startswith(tuple(path for path in paths if "::" not in path))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    wanted = set(SUITES) if config.getoption("any_suite") else get_selected_suites(config)
    config.hook.pytest_deselected(items=[item for item in items if wanted.isdisjoint(list_suites(item))])
    items[:] = [item for item in items if not wanted.isdisjoint(list_suites(item))]
    items.sort(key=lambda item: not item.nodeid.startswith((*GROUPS, *STORIES)))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    deselected = (list_suites(item) for item in terminalreporter.stats.get("deselected", []))
    others = Counter(names[0] for names in deselected if get_selected_suites(config).isdisjoint(names))
    if others:
        counts = ", ".join(f"{name} ({count})" for name, count in sorted(others.items()))
        terminalreporter.line(f"Tests of other suites were left out. Select them with --suite: {counts}.")
    if not HAS_TORCH:
        terminalreporter.line("PyTorch is not installed, so the tests that need training libraries were skipped.")


class SkipSummary:
    """Says what the host could not run, directly above the final counts."""

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> Generator[None, None, None]:
        yield
        reports = terminalreporter.stats.get("skipped", [])
        reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in reports)
        for need in Need:
            if reasons[need.value]:
                terminalreporter.line(f"Skipped on this host ({reasons[need.value]}): {need.value}.")


class GroupScheduling(LoadScopeScheduling):  # type: ignore[misc]
    """Unlike `--dist=loadgroup`, this needs no marks and does not append the group to the test IDs."""

    def _split_scope(self, nodeid: str) -> str:
        for directory in GROUPS:
            if nodeid.startswith(directory):
                return directory
        return nodeid.partition("::")[0]


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> GroupScheduling:
    config.option.loadscopereorder = False  # Keep the order of the suite's paths.
    return GroupScheduling(config, log)


@contextmanager
def skip_without_training_libraries() -> Iterator[None]:
    """Turn a failed import of a training library into a skip. With PyTorch installed, it remains an error."""
    try:
        yield
    except (ModuleNotFoundError, pytest.Collector.CollectError) as error:
        cause = error if isinstance(error, ModuleNotFoundError) else error.__cause__
        if not HAS_TORCH and isinstance(cause, ModuleNotFoundError) and cause.name in TRAINING_LIBRARIES:
            pytest.skip("needs the training libraries", allow_module_level=True)
        raise


class Module(pytest.Module):
    def collect(self) -> Iterable[pytest.Item | pytest.Collector]:
        if self.nodeid.startswith(LINUX_PATHS):
            require(Need.LINUX)
        with skip_without_training_libraries():
            return super().collect()


def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> Module:
    return Module.from_parent(parent, path=module_path)


def _refuse_process(*_arguments: object, **_options: object) -> None:
    pytest.fail(
        "This test starts a server, an agent, a rank or a compiler, which `make test` avoids. Move it to"
        " tests/component, mark it with the suite `slow`, or list it in STORIES in tests/suites.py."
    )


@contextmanager
def forbid_processes_in_quick_tests(item: pytest.Item) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if QUICK in list_suites(item) and item.nodeid not in STORIES:
            for module, name in PROCESS_STARTERS:
                if module in sys.modules:
                    patch.setattr(f"{module}.{name}", _refuse_process)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, None, None]:
    with skip_without_training_libraries(), forbid_processes_in_quick_tests(item):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    with skip_without_training_libraries(), forbid_processes_in_quick_tests(item):
        return (yield)
