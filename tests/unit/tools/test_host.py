"""Test what the demo and `make test` do on a host that cannot run everything."""

import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.needs import require
from tools import demo, host, python_environment, run_tests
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
    run_tests.set_up("slow")
    output = capsys.readouterr().out
    assert Need.PODS.value in output and Need.MOUNTS.value in output and output.endswith("installed\n")


@pytest.mark.usefixtures("unprivileged")
@pytest.mark.parametrize(("suite", "no_skip"), [("slow", "1"), ("all", "1"), ("pods", "")])
def test_a_run_that_may_not_skip_installs_nothing(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], suite: str, no_skip: str
) -> None:
    monkeypatch.setenv("NO_SKIP", no_skip)
    with pytest.raises(SystemExit, match="1"):
        run_tests.set_up(suite)
    assert capsys.readouterr().out == "0 passed, 1 failed\n"


@pytest.mark.usefixtures("unprivileged")
@pytest.mark.parametrize("is_root", [False, True])
@pytest.mark.parametrize(("pods", "context", "expected"), [("", "", False), ("1", "", True), ("", "kind", True)])
def test_demo_uses_real_pods_only_on_request(
    monkeypatch: pytest.MonkeyPatch, is_root: bool, pods: str, context: str, expected: bool
) -> None:
    monkeypatch.setattr(privileges, "can_run_pods", lambda: is_root)
    monkeypatch.setenv("PODS", pods)
    monkeypatch.setenv("CONTEXT", context)
    assert demo.wants_pods() is expected


@pytest.mark.usefixtures("unprivileged")
def test_quick_suite_needs_no_privilege(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("NO_SKIP", "1")
    monkeypatch.setattr(host, "has_prebuilt_programs", lambda: True)
    run_tests.check_host("quick")
    assert capsys.readouterr().out == ""


@pytest.mark.suite("slow")
def test_root_without_capabilities_cannot_run_pods() -> None:
    """This is root in an unprivileged container. `-S` also proves that the check needs no installed package."""
    require(Need.PODS)
    code = "from tools import demo, run_tests; run_tests.check_host('slow')"
    command = ["setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin", sys.executable, "-S", "-c", code]
    output = subprocess.check_output(["env", "NO_SKIP=", *command], cwd=ROOT, text=True)
    assert Need.PODS.value in output and Need.OTHER_USER.value not in output
