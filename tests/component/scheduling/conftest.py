"""Fixtures for tests with schedulers. Each module has its own API server, because it installs cluster-wide objects."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tools.processes import operator_process
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import OperatorProcess


@pytest.fixture(scope="module")
def account(api: ApiServer) -> Path:
    return operator_process.grant(api)


@pytest.fixture
def operator(account: Path, tmp_path: Path) -> Iterator[OperatorProcess]:
    with operator_process.operator_process(account, tmp_path / "operator", CIUIC_LEASE_SECONDS="120") as instance:
        yield instance
        print(instance.log[-6000:])
        assert instance.logged_errors() == []
