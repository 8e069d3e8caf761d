"""Tests of the conditions that GitOps tools read, and of the health check for Argo CD."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, State
from ciuic_operator.model.status import set_state
from tests.support.builders import NOW
from tools.crd import UNOBSERVED_STATUS

HEALTH_CHECK = Path(__file__).parents[2] / "deploy/argocd-health.yaml"
EXPECTED = {
    State.PENDING: ({"Reconciling"}, "Progressing"),
    State.STARTING: ({"Reconciling"}, "Progressing"),
    State.RUNNING: ({"Running"}, "Healthy"),
    State.RESTARTING: ({"Reconciling"}, "Progressing"),
    State.SUSPENDING: ({"Reconciling"}, "Progressing"),
    State.SUSPENDED: ({"Suspended"}, "Suspended"),
    State.COMPLETE: ({"Complete"}, "Healthy"),
    State.FAILED: ({"Failed", "Stalled"}, "Degraded"),
}
LUA = shutil.which("lua5.1")


def build_status(state: State) -> JobStatus:
    return set_state(JobStatus(), state, Reason.UNKNOWN, "A message.", NOW, generation=1)


def to_lua(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"[{json.dumps(key)}] = {to_lua(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "{" + ", ".join(map(to_lua, value)) + "}"
    return json.dumps(value)


def run_health_check(status: dict[str, Any], generation: int = 1) -> str:
    (script,) = yaml.safe_load(HEALTH_CHECK.read_text())["data"].values()
    job = to_lua({"metadata": {"generation": generation}, "status": status})
    program = f"obj = {job}\nlocal function check()\n{script}\nend\nio.write(check().status)"
    return subprocess.run([str(LUA), "-"], input=program, capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize("state", State)
def test_conditions_follow_the_state(state: State) -> None:
    conditions = build_status(state).conditions
    assert {condition.type for condition in conditions if condition.status == "True"} == EXPECTED[state][0]


@pytest.mark.skipif(LUA is None, reason="needs the Debian package lua5.1")
def test_argo_cd_sees_the_health_of_each_state() -> None:
    for state, (_, health) in EXPECTED.items():
        assert run_health_check(build_status(state).to_json()) == health
    assert run_health_check(UNOBSERVED_STATUS) == "Progressing"
    assert run_health_check(build_status(State.FAILED).to_json(), generation=2) == "Progressing"
