"""Test that the unmodified custom script examples resume after a rank is killed."""

import re
from typing import Any

import pytest
import yaml

from tests.e2e.conftest import Apply
from tests.support import ROOT
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import STORE, merge, wait_until

pytestmark = pytest.mark.suite("pods")


def example(name: str, kubectl: Command, namespace: str) -> dict[str, Any]:
    """Apply an example's ConfigMap, and return its job manifest with a store."""
    config, job = yaml.safe_load_all((ROOT / f"deploy/examples/{name}.yaml").read_text())
    kubectl("apply", "-n", namespace, "-f", "-", stdin=config)
    return merge(job, {"spec": {"checkpoint": STORE}})


def test_torchrun_example_resumes(apply: Apply, kubectl: Command, namespace: str) -> None:
    body = example("custom-script", kubectl, namespace)
    body["spec"]["env"][0] = {"name": "STEPS", "value": "300"}
    job = apply(body)
    job.wait_state("Running")
    job.wait_committed(50)
    job.signal_ranks(1)
    status = job.wait_state("Complete")
    assert (status["attempt"], status["restarts"]["total"]) == (2, 1)
    wait_until("its last line", lambda: "step 300 loss" in job.log(), job.describe)
    first, second = map(int, re.findall(r"starting at step (\d+)", job.log()))
    assert first == 0 and second >= 50


@pytest.mark.suite("soak")
@pytest.mark.parametrize("name", ["accelerate", "hf-trainer"])
def test_library_example_resumes(apply: Apply, kubectl: Command, namespace: str, name: str) -> None:
    job = apply(example(name, kubectl, namespace))
    job.wait_committed(50)
    job.signal_ranks(1)
    status = job.wait_state("Complete")
    assert (status["attempt"], status["restarts"]["total"]) == (2, 1)
