"""Gang scheduling by the real kube-scheduler of the newest Kubernetes. Run with `make test SUITE=integrations`."""

from collections.abc import Iterator

import pytest

from tests.component.scheduling.placement import TEMPLATE, list_nodes
from tests.support.processes.live_job import LiveJob
from tests.support.processes.schedulers import RACK, add_node, run_kube_scheduler
from tools.processes import api_server
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("integrations")

GATES = "--feature-gates=GenericWorkload=true,TopologyAwareWorkloadScheduling=true"


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    directory = tmp_path_factory.mktemp("newest")
    flags = (GATES, "--runtime-config=scheduling.k8s.io/v1beta1=true")
    with api_server.running(directory, "newest", flags=flags) as api, run_kube_scheduler(api, directory, GATES):
        yield api


async def test_all_pods_are_scheduled_together_in_one_rack(api: ApiServer, operator: OperatorProcess) -> None:
    for name in ("a-1", "b-1", "b-2"):
        add_node(api, name, rack=name[0])
    await operator.start()
    first = LiveJob(api, "default", "first")
    second = LiveJob(api, "default", "second")
    first.apply(podTemplate=TEMPLATE, scheduling={"gangScheduler": "Kubernetes", "topology": {"key": RACK}})
    await eventually("it is in one rack", lambda: list_nodes(first) == {"b-1", "b-2"}, pause=0.2)

    second.apply(podTemplate=TEMPLATE, scheduling={"gangScheduler": "Kubernetes"})
    await eventually("it waits", lambda: "all 2 pods together" in second.status().get("message", ""), pause=0.2)
    print(second.status()["message"])
    assert list_nodes(second) == set(), "no pod takes the free node"

    first.kubectl("delete", "pod", "first-1-1", "--grace-period=0", "--force")
    add_node(api, "a-2", rack="a")
    add_node(api, "b-3", rack="b")
    add_node(api, "b-4", rack="b")
    await eventually("both jobs have nodes", lambda: len(list_nodes(first) | list_nodes(second)) == 4, pause=0.2)
    assert {node[0] for node in list_nodes(first)} == {"b"}
