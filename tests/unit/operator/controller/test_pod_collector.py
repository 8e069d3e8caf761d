"""Which pods the collector removes."""

from dataclasses import replace
from typing import Any

import pytest

from ciuic_operator.connections.kube.objects import PodRecord
from ciuic_operator.controller import pod_collector
from ciuic_operator.controller.pod_collector import Removal, decide_removal
from tests.support.builders import NOW, pod


@pytest.mark.parametrize(
    ("state", "facts", "removal"),
    [
        ({}, {"exited", "lost"}, None),
        ({"deleting": True}, set(), None),
        ({"deleting": True, "has_sidecars": False}, {"exited"}, None),
        ({"deleting": True}, {"exited"}, pod_collector.HELD_BY_SIDECAR),
        ({"deleting": True, "running_since": None}, set(), pod_collector.HELD_BY_SIDECAR),
        ({"stop_requested": True, "running_since": None}, set(), pod_collector.NOT_STOPPING),
        ({"stop_requested": True, "running_since": None, "has_sidecars": False}, set(), None),
        ({"deleting": True}, {"lost"}, pod_collector.ON_LOST_NODE),
        ({}, {"orphan"}, pod_collector.ORPHANED),
        ({"phase": "Succeeded", "has_sidecars": False}, {"orphan"}, None),
    ],
)
def test_removal(state: dict[str, Any], facts: set[str], removal: Removal | None) -> None:
    subject = replace(pod(0, has_sidecars=True, running_since=NOW), **state)
    owner = "" if "orphan" in facts else "job"
    record = PodRecord(uid=subject.uid, version=1, namespace="team", job="tiny", owner=owner, pod=subject)
    assert decide_removal(record, has_agent_exited="exited" in facts, is_node_lost="lost" in facts) == removal
