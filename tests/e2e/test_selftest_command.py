"""Run `kubectl deepseek selftest` on a chart installation with default values."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.conftest import CHART, RELEASE, RELEASE_NAMESPACE, VALUES, Operator
from tests.support.cluster import jobs
from tests.support.cluster.commands import Command

pytestmark = [pytest.mark.e2e, pytest.mark.soak]


@pytest.fixture
def default_chart(helm: Command, operator: Operator) -> Iterator[None]:
    upgrade = ("upgrade", RELEASE, str(CHART), "--namespace", RELEASE_NAMESPACE, "--reset-values")
    helm(*upgrade)
    operator.wait()
    yield
    helm(*upgrade, "--set", VALUES)
    operator.wait()


@pytest.mark.usefixtures("default_chart", "apply")
@pytest.mark.parametrize("store", ["s3", "none"])
def test_selftest_passes(deepseek: Command, namespace: str, tmp_path: Path, store: str) -> None:
    file = tmp_path / "job.yaml"
    file.write_text(json.dumps(jobs.tiny("real", "real-run")))
    options = ("--from", str(file)) if store == "s3" else ("--accelerator", "cpu")
    result = deepseek("selftest", "-n", namespace, "--image", "ciuic/deepseek-train:latest", *options)
    print(result.stderr, result.stdout)
    assert f"0 failed, {int(store == 'none')} skipped" in result.stdout
