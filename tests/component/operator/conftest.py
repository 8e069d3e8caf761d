"""Fixtures for the operator's component tests."""

import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.live_job import LiveJob
from tools.processes import api_server, operator_process
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import OperatorProcess


@pytest.fixture(scope="session")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """Start one real API server without controllers for all tests. Each test uses its own namespace."""
    with api_server.running(tmp_path_factory.mktemp("api")) as server:
        yield server


@pytest.fixture(scope="session")
def account(api: ApiServer) -> Path:
    """Return the path of a kubeconfig for the operator's service account."""
    return operator_process.grant(api)


@pytest.fixture
def operator(account: Path, tmp_path: Path) -> Iterator[OperatorProcess]:
    with operator_process.operator_process(account, tmp_path / "operator") as instance:
        yield instance


@pytest.fixture
def job(api: ApiServer) -> Iterator[LiveJob]:
    """Prepare a two-pod custom script job in a new namespace, without applying it."""
    instance = LiveJob(api, f"test-{uuid.uuid4().hex[:8]}")
    api.create_namespace(instance.namespace)
    yield instance
    api.kubectl("delete", "dsj,pods", "--all", "-n", instance.namespace, "--grace-period=0", "--force")
