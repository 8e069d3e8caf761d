"""Tests that a script restarts early when the link between its ranks fails, although its agents reach each other."""

import subprocess
import time

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.faults import exclude_ports, list_listening_ports
from tests.support.cluster.jobs import script
from tools.localcluster import builds, images
from tools.localcluster.layout import Layout

pytestmark = pytest.mark.suite("pods")

RESTART_SECONDS = 120
TRAIN = """
import os, time, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(60):
    while step == 50 and dist.get_rank() == 0 and not os.path.exists("/tmp/link-has-failed"):
        time.sleep(0.1)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    time.sleep(0.1)
dist.destroy_process_group()
"""


@pytest.fixture
def cpu_image() -> str:
    """Return the CPU image. Only its PyTorch matters here, whose flight recorder is off by default."""
    layout = Layout.from_environment()
    name = builds.IMAGES["cpu-trainer"].name
    if not images.exists(layout, builds.qualify_name(name)):
        builds.build_project_image(layout, "cpu-trainer", {})
    return name


@pytest.mark.timeout(3600)
def test_failed_link_restarts_within_two_minutes(apply: Apply, cpu_image: str) -> None:
    job = apply(script("link", TRAIN, image=cpu_image, launchMode="PerRank"))
    job.wait_step(50)
    ranks = job.ranks(1)
    agent = ranks.agent()
    ports = [*list_listening_ports(job.ranks(0).agent()), *list_listening_ports(agent)]
    # The rule exists only in the network namespace of pod 1, and ends with it.
    iptables = ("nsenter", f"--target={agent}", "--net", "iptables", "--wait")
    rule = ("INPUT", "-s", job.pods()[0]["status"]["podIP"], *exclude_ports(ports), "-j", "DROP")

    subprocess.run([*iptables, "-I", *rule], check=True)
    failed_at = time.monotonic()
    job.execute(0, "touch", "/tmp/link-has-failed")
    status = job.wait("a restart", lambda status: status["attempt"] > 1, 2 * RESTART_SECONDS)
    seconds = time.monotonic() - failed_at
    subprocess.run([*iptables, "-D", *rule], check=True)

    failure = status["failureHistory"][0]
    assert failure["reason"] == "Hang" and "no data moves" in failure["cause"], failure
    assert seconds < RESTART_SECONDS
    job.wait_state("Complete")
