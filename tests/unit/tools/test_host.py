"""Test what the demo and `make test` do on a host that cannot run everything."""

import platform
import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.needs import require
from tools import demo, python_environment, run_tests
from tools.host import Need
from tools.localcluster import privileges


@pytest.fixture
def unprivileged(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("NO_SKIP", "PODS", "CONTEXT", "REGISTRY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(privileges, "can_mount", lambda: False)
    monkeypatch.setattr(python_environment, "ensure_development_environment", lambda **_: print("installed"))


@pytest.mark.usefixtures("unprivileged")
def test_skips_are_announced_before_the_installation(capsys: pytest.CaptureFixture[str]) -> None:
    run_tests.set_up("default")
    output = capsys.readouterr().out
    assert Need.PODS.value in output and Need.MOUNTS.value in output and output.endswith("installed\n")


@pytest.mark.usefixtures("unprivileged")
@pytest.mark.parametrize(("suite", "no_skip"), [("default", "1"), ("all", "1"), ("pods", "")])
def test_a_run_that_may_not_skip_installs_nothing(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], suite: str, no_skip: str
) -> None:
    monkeypatch.setenv("NO_SKIP", no_skip)
    with pytest.raises(SystemExit, match="1"):
        run_tests.set_up(suite)
    assert capsys.readouterr().out == "0 passed, 1 failed\n"


@pytest.mark.usefixtures("unprivileged")
@pytest.mark.parametrize(("allowed", "pods", "expected"), [(True, "", False), (True, "0", True), (False, "", True)])
def test_demo_uses_processes_if_it_must_or_on_request(
    monkeypatch: pytest.MonkeyPatch, allowed: bool, pods: str, expected: bool
) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(privileges, "can_run_pods", lambda: allowed)
    monkeypatch.setenv("PODS", pods)
    assert demo.uses_processes() is expected


def test_root_without_capabilities_cannot_run_pods() -> None:
    """This is root in an unprivileged container. `-S` also proves that the check needs no installed package."""
    require(Need.PODS)
    code = "from tools import demo, run_tests; run_tests.check_host('default')"
    command = ["setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin", sys.executable, "-S", "-c", code]
    output = subprocess.check_output(["env", "NO_SKIP=", *command], cwd=ROOT, text=True)
    assert Need.PODS.value in output and Need.OTHER_USER.value not in output
