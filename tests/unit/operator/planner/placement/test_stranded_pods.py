"""The scheduler can put a replacement pod on a lost node before Kubernetes has noticed the loss."""

from ciuic_api.status.job import JobStatus
from ciuic_operator.model.plan import DeletePod, Plan
from ciuic_operator.model.world import Node
from ciuic_operator.planner import plan
from tests.support.builders import job, pod, quiesced_report, restarting, world


def plan_restart(status: JobStatus, *, is_unreachable: bool) -> Plan:
    nodes = {"node1": Node(name="node1", ready=False, unreachable=is_unreachable)}
    pods = (pod(0), pod(1, 2, phase="Pending"))
    return plan(world(job(status), pods, {0: quiesced_report(0, 2)}, nodes=nodes))


def list_deleted(result: Plan) -> list[str]:
    return [action.name for action in result.actions if isinstance(action, DeletePod)]


def test_pod_that_has_not_started_leaves_as_soon_as_its_node_is_marked() -> None:
    assert list_deleted(plan_restart(restarting(), is_unreachable=False)) == []
    result = plan_restart(restarting(), is_unreachable=True)
    assert list_deleted(result) == ["tiny-1-2"]
    assert "Node node1 is unavailable, so pod tiny-1-2 cannot start" in result.message


def test_pod_that_tolerates_the_mark_is_not_replaced_in_a_loop() -> None:
    first = plan_restart(restarting(), is_unreachable=True)
    assert list_deleted(plan_restart(first.status, is_unreachable=True)) == []
