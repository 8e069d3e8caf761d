"""Test that the injected agent runs in any image and environment, and that its startup errors appear in the status."""

from typing import Any

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import script, wait_until
from tools.localcluster import images
from tools.localcluster.configs import PAUSE_IMAGE

pytestmark = pytest.mark.suite("pods")

USER_ENV = {
    "PATH": "/broken",
    "PYTHONPATH": "/broken",
    "PYTHONHOME": "/usr",
    "LD_LIBRARY_PATH": "/broken",
    "LD_PRELOAD": "libresolv.so.2",
    "OPENSSL_CONF": "/broken/openssl.cnf",
    "SSL_CERT_FILE": "/missing",
    "SSLKEYLOGFILE": "/missing/keys",
}
BROKEN_FILES = dict.fromkeys(("libssl.so.3", "libgcc_s.so.1", "msgspec.py", "openssl.cnf"), "[broken")
CHECK_ENVIRONMENT = f"""
import os, time
os.environ["PYTHONPATH"] = os.environ["PYTHONPATH"].rpartition(":")[2]
assert os.environ.items() >= {USER_ENV}.items() and not {{"LC_ALL", "TMPDIR"}} & set(os.environ), os.environ
def wait_forever():
    print("checked as", os.getuid())
    time.sleep(3600)
wait_forever()
"""
RESTRICTED = {
    "runAsNonRoot": True,
    "runAsUser": 12345,
    "readOnlyRootFilesystem": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


def test_stock_image_runs_with_conflicting_settings_in_a_restricted_namespace(
    apply: Apply, kubectl: Command, deepseek: Command, namespace: str
) -> None:
    kubectl("label", "namespace", namespace, "pod-security.kubernetes.io/enforce=restricted")
    kubectl("create", "quota", "compute", "-n", namespace, "--hard=requests.cpu=200m,limits.memory=2Gi")
    apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "broken"}, "data": BROKEN_FILES})
    trainer = {
        "name": "trainer",
        "env": [{"name": name, "value": value} for name, value in USER_ENV.items()],
        "securityContext": RESTRICTED,
        "resources": {"requests": {"cpu": "200m"}, "limits": {"memory": "1Gi"}},
        "volumeMounts": [{"name": "broken", "mountPath": "/broken"}],
    }
    template = {"spec": {"containers": [trainer], "volumes": [{"name": "broken", "configMap": {"name": "broken"}}]}}
    command = ["/usr/bin/python3", "-c", CHECK_ENVIRONMENT]
    job = apply(script("stock", "", nodes=1, image=images.base_name(), command=command, podTemplate=template))
    job.wait_state("Running")
    wait_until("the rank checks its environment", lambda: "checked as 12345" in job.tail(), job.describe)
    pid = job.execute(0, "/ciuic/bin/python", "-m", "ciuic_agent.chaos", "stop", "0").split()[-1]
    assert "wait_forever" in job.execute(0, "/ciuic/bin/py-spy", "dump", "--nonblocking", "--pid", pid)
    deepseek("chaos", "kill", "stock", "-n", namespace)
    job.wait("the next attempt runs", lambda status: (status["attempt"], status["state"]) == (2, "Running"))
    wait_until(
        "the operator has recorded the diagnostics",
        lambda: "checked as 12345" in deepseek("diagnostics", "stock", "-n", namespace, check=False).stdout,
        job.describe,
    )


def test_startup_hook_loads_although_the_command_overwrites_pythonpath(apply: Apply) -> None:
    check = 'import sys; assert "ciuic.hook.startup" in sys.modules'
    command = ["sh", "-c", f"export PYTHONPATH=.; python3 -c '{check}'"]
    apply(script("path", "", nodes=1, image=images.base_name(), command=command)).wait_state("Complete")


def test_agent_needs_nothing_from_the_image(apply: Apply) -> None:
    apply(script("empty", "", nodes=1, image=PAUSE_IMAGE, command=["/pause"])).wait_state("Running")


STARTUP_ERRORS: dict[str, tuple[dict[str, Any], str]] = {
    "no-image": (
        {"initContainers": [{"name": "ciuic-agent", "image": "localhost/no-agent:1"}]},
        "chart value agentImage",
    ),
    "no-copy": ({"initContainers": [{"name": "ciuic-agent", "args": ["/read-only"]}]}, "Read-only file system"),
    "no-scratch": (
        {"containers": [{"name": "trainer", "env": [{"name": "CIUIC_SCRATCH_PATH", "value": "/dev/null/x"}]}]},
        "NotADirectoryError: [Errno 20] Not a directory: '/dev/null/x'",
    ),
}


def test_startup_errors_appear_in_the_status(apply: Apply) -> None:
    jobs = {
        error: apply(script(name, "pass", nodes=1, podTemplate={"spec": spec}))
        for name, (spec, error) in STARTUP_ERRORS.items()
    }
    for error, job in jobs.items():
        job.wait(error, lambda status: error in status["message"])  # noqa: B023
