"""Test that network, huge page, shared memory and cache settings take effect inside ranks."""

import json

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import merge, script, wait_until

pytestmark = pytest.mark.suite("pods")

PRINT_SETTINGS = """
import ctypes, json, os, time
facts = {
    "thp": ctypes.CDLL(None).prctl(42, 0, 0, 0, 0),
    "nccl": os.environ.get("NCCL_SOCKET_IFNAME"),
    "gloo": os.environ.get("GLOO_SOCKET_IFNAME"),
    "shm": os.statvfs("/dev/shm").f_blocks * os.statvfs("/dev/shm").f_frsize,
    "cache": os.environ.get("CIUIC_CACHE_DIR"),
    "kernels": [os.readlink(entry)[:7] for entry in os.scandir("/tmp") if entry.name.startswith("torchinductor_")],
    "world": os.environ["WORLD_SIZE"],
    "secret": [name for name in os.environ if name.startswith("AWS_") or name == "CIUIC_AGENT_CONFIG"],
}
open(os.environ["CIUIC_CACHE_DIR"] + "/written", "w").write("x")
print("FACTS " + json.dumps(facts), flush=True)
time.sleep(3600)
"""


def test_pod_settings_reach_the_ranks(apply: Apply, deepseek: Command) -> None:
    job = apply(
        script(
            "look",
            PRINT_SETTINGS,
            network={"interface": "Auto"},
            memory={"shm": "96Mi", "transparentHugePages": "Disabled"},
            cache={"medium": "EmptyDir"},
        )
    )
    job.wait_state("Running")

    def facts() -> dict[str, object]:
        log = job.log(1)
        result = [line.split("FACTS ", 1)[1] for line in log.splitlines() if "FACTS " in line]
        return dict(json.loads(result[0])) if result else {}

    result = wait_until("the rank prints its settings", facts, job.describe)
    assert result == {
        "thp": 1,
        "nccl": "=eth0",
        "gloo": "eth0",
        "shm": 96 * 1024**2,
        "cache": "/cache",
        "kernels": ["/cache/"],
        "world": "2",
        "secret": [],
    }
    doctor = deepseek("doctor", job.name, "-n", job.namespace, check=False)
    assert doctor.returncode == 0 and "the fastest network that connects all pods" in doctor.stdout, doctor


def test_user_env_wins(apply: Apply) -> None:
    env = [{"name": "GLOO_SOCKET_IFNAME", "value": "lo"}]
    job = apply(
        script(
            "mine",
            "import os, time; print('IF', os.environ['GLOO_SOCKET_IFNAME'], flush=True); time.sleep(3600)",
            nodes=1,
            network={"interface": "eth0"},
            podTemplate={"spec": {"containers": [{"name": "trainer", "env": env}]}},
        )
    )
    job.wait_state("Running")
    wait_until("the rank prints the interface", lambda: "IF lo" in job.tail(), job.describe)


def test_job_is_corrected_in_place_and_keeps_its_logs_despite_a_sidecar(apply: Apply, deepseek: Command) -> None:
    sidecar = {
        "name": "proxy",
        "image": "ciuic/deepseek-train:dev",
        "imagePullPolicy": "Never",
        "command": ["sleep", "999"],
    }
    template = {"spec": {"terminationGracePeriodSeconds": 1, "containers": [sidecar]}}
    body = script("edited", "print('result 42')", nodes=1, podTemplate=template)
    body["metadata"]["labels"]["team"] = "moe"
    job = apply(merge(body, {"spec": {"image": "127.0.0.1:1/none:typo"}}))
    job.wait_reason("ImageUnavailable")
    apply(body).wait_state("Complete")
    wait_until(
        "the sidecar is stopped", lambda: job.pods()[0]["status"]["phase"] in ("Succeeded", "Failed"), job.describe
    )
    assert job.pods()[0]["metadata"]["labels"]["team"] == "moe"
    assert "result 42" in deepseek("logs", job.name, "-n", job.namespace).stdout
