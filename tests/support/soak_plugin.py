"""`make soak` goes on where it was broken off, as long as the product's code is the same. A plugin of pytest: `-p tests.support.soak_plugin`.

What has passed is left out, until a run came to its end without a failure.
"""

from collections.abc import Iterator

import pytest

from tests.support.benchmark_report import code

PASSED = "resuming/passed"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    passed = _passed(config)
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
    items[:] = [item for item in items if item.nodeid not in passed]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report: pytest.TestReport = yield  # type: ignore[assignment]
    if report.when == "call" and report.passed:
        _cache(item.config).set(PASSED, {code(): [*_passed(item.config), item.nodeid]})
    return report  # type: ignore[return-value]


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    if exitstatus == pytest.ExitCode.OK:
        _cache(session.config).set(PASSED, {})


def _passed(config: pytest.Config) -> list[str]:
    found: dict[str, list[str]] = _cache(config).get(PASSED, {})
    return found.get(code(), [])


def _cache(config: pytest.Config) -> pytest.Cache:
    assert config.cache is not None
    return config.cache
