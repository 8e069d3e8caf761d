"""What the controller adds to a Workload before the planner sees it."""

import json
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

from ciuic_api.schedulers.kueue import HOSTNAME_LABEL, KUEUE, Workload
from ciuic_operator.connections.errors import Forbidden
from ciuic_operator.connections.kube.objects import parse_node
from ciuic_operator.controller.scheduling import GroupController
from tests.unit.operator.scheduled_jobs import admit, make_job


def make_controller(**hostnames: str) -> GroupController:
    records = []
    for name, hostname in hostnames.items():
        metadata = {"name": name, "uid": name, "resourceVersion": "1", "labels": {HOSTNAME_LABEL: hostname}}
        records.append(parse_node(json.dumps({"metadata": metadata}).encode()))
    kube: Any = Mock(**{"pages.side_effect": Forbidden("no rule")})
    return GroupController(
        kube=kube,
        render=Mock(),
        wake=Mock(),
        now=Mock(),
        find_nodes=lambda hostname: [record.node.name for record in records if record.hostname == hostname],
    )


async def test_avoided_node_is_recognized_by_its_hostname_label() -> None:
    job = make_job("team")
    workload = replace(await admit(job), reserved=True, assigned_nodes=frozenset({"ip-1", "gone"}))
    group = await make_controller(node1="ip-1", node2="ip-2")._complete_group(KUEUE, workload)
    assert isinstance(group, Workload) and group.assigned_nodes == {"node1", "gone"}
    assert KUEUE.is_outdated(replace(job, avoid_nodes=("node1",)).scheduler_request, group)


async def test_waiting_workload_keeps_its_class_if_the_classes_cannot_be_listed() -> None:
    workload = replace(await admit(make_job("team")), priority_class="default", default_class="default")
    assert await make_controller()._complete_group(KUEUE, workload) == workload
