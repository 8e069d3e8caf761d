"""A pytest plugin that resumes an interrupted `make test SUITE=soak`.

Tests that passed are skipped until a run succeeds or the product code changes.
"""

from collections.abc import Iterator

import pytest

from tests.support.benchmark_report import get_code_hash

PASSED = "resuming/passed"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    passed = _passed(config)
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
    items[:] = [item for item in items if item.nodeid not in passed]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report: pytest.TestReport = yield  # type: ignore[assignment]
    if report.when == "call" and report.passed:
        _cache(item.config).set(PASSED, {get_code_hash(): [*_passed(item.config), item.nodeid]})
    return report  # type: ignore[return-value]


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    if exitstatus == pytest.ExitCode.OK:
        _cache(session.config).set(PASSED, {})


def _passed(config: pytest.Config) -> list[str]:
    passed_by_version: dict[str, list[str]] = _cache(config).get(PASSED, {})
    return passed_by_version.get(get_code_hash(), [])


def _cache(config: pytest.Config) -> pytest.Cache:
    assert config.cache is not None
    return config.cache
