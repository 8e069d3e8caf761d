"""Run `kubectl deepseek selftest` on a chart installation that sets only its images."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.conftest import RELEASE, RELEASE_NAMESPACE, VALUES, Operator
from tests.support import CHART
from tests.support.cluster import jobs
from tests.support.cluster.commands import Command
from tools.localcluster.builds import list_chart_values

pytestmark = pytest.mark.suite("pods")


@pytest.fixture
def default_chart(helm: Command, operator: Operator) -> Iterator[None]:
    upgrade = ("upgrade", RELEASE, str(CHART), "--namespace", RELEASE_NAMESPACE, "--reset-values")
    helm(*upgrade, "--set", ",".join(list_chart_values()))
    operator.wait()
    yield
    helm(*upgrade, "--set", VALUES)
    operator.wait()


@pytest.mark.usefixtures("default_chart", "apply")
def test_selftest_passes_with_s3(deepseek: Command, namespace: str, tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    file.write_text(json.dumps(jobs.tiny("real", "real-run")))
    result = deepseek("selftest", "-n", namespace, "--image", "ciuic/deepseek-train:dev", "--from", str(file))
    print(result.stderr, result.stdout)
    assert "0 failed, 0 skipped" in result.stdout
