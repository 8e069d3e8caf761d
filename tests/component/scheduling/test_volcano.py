"""Gang scheduling, queues and topology with the real Volcano scheduler. Run with `make test SUITE=integrations`."""

import json
from collections.abc import Iterator

import pytest

from tests.component.scheduling.placement import TEMPLATE, list_nodes
from tests.support.processes.live_job import LiveJob
from tests.support.processes.schedulers import add_node, create_objects, run_volcano
from tools.processes import api_server
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("integrations")

VOLCANO = {"gangScheduler": "Volcano", "queue": "research"}


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    directory = tmp_path_factory.mktemp("volcano")
    with api_server.running(directory) as api, run_volcano(api, directory):
        yield api


def add_rack(api: ApiServer, rack: str, size: int) -> None:
    names = [f"{rack}-{number}" for number in range(size)]
    for name in names:
        add_node(api, name, rack)
    members = [{"type": "Node", "selector": {"exactMatch": {"name": name}}} for name in names]
    kind = {"apiVersion": "topology.volcano.sh/v1alpha1", "kind": "HyperNode"}
    create_objects(
        api, kind | {"metadata": {"name": rack}, "spec": {"tier": 1, "tierName": "rack", "members": members}}
    )


def set_queue_capability(api: ApiServer, gpus: int) -> None:
    kind = {"apiVersion": "scheduling.volcano.sh/v1beta1", "kind": "Queue", "metadata": {"name": VOLCANO["queue"]}}
    api.kubectl("apply", "-f", "-", stdin=kind | {"spec": {"weight": 1, "capability": {"example.com/gpu": gpus}}})
    # Volcano's controller, which is not running, would open the queue.
    status = json.dumps({"status": {"state": "Open"}})
    api.kubectl("patch", "queue", VOLCANO["queue"], "--subresource=status", "--type=merge", "-p", status)


async def wait_for_message(job: LiveJob, text: str) -> None:
    await eventually(f"the status has {text!r}", lambda: text in job.status().get("message", ""), 60, pause=0.2)
    print(job.status()["message"])


async def test_gang_waits_for_its_queue_and_stays_in_one_rack(api: ApiServer, operator: OperatorProcess) -> None:
    add_rack(api, "a", 1)
    add_rack(api, "b", 2)
    set_queue_capability(api, 1)
    await operator.start()
    first = LiveJob(api, "default", "first")
    second = LiveJob(api, "default", "second")
    first.apply(podTemplate=TEMPLATE, scheduling=VOLCANO | {"topology": {"key": "rak"}})
    await wait_for_message(first, "topology.key is rak, but no HyperNode has that tierName; use one of rack")
    assert first.pods() == {}

    first.apply(podTemplate=TEMPLATE, scheduling=VOLCANO | {"topology": {"key": "rack"}})
    await wait_for_message(first, "all 2 pods together")
    assert list_nodes(first) == set(), "the queue has room for only one pod"

    set_queue_capability(api, 4)
    await eventually("it is in one rack", lambda: list_nodes(first) == {"b-0", "b-1"}, 60, pause=0.2)
    second.apply(podTemplate=TEMPLATE, scheduling=VOLCANO)
    await wait_for_message(second, "all 2 pods together")
    assert list_nodes(second) == set(), "no pod takes the free node"

    add_rack(api, "c", 2)
    await eventually("the second job has nodes", lambda: len(list_nodes(second)) == 2, 60, pause=0.2)
    first.kubectl("delete", "pod", "first-1-1", "--grace-period=0", "--force")
    await eventually("the replacement is in the same rack", lambda: list_nodes(first) == {"b-0", "b-1"}, 60, pause=0.2)
    assert "first-1-1" not in first.pods()
