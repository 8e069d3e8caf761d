"""Tests of what a namespace that is over its limits means for its jobs."""

from dataclasses import replace

from ciuic_operator import planner
from ciuic_operator.watchdog.heartbeats import find_lost_pods
from tests.support.builders import get_warning_text
from tests.unit.operator.planner_cases.catalog import CASES
from tests.unit.operator.planner_cases.fixtures import HEALTHY


def test_slowed_job_has_a_warning() -> None:
    assert "operator's CPU" in get_warning_text(
        planner.plan(replace(HEALTHY, is_slowed=True)).status, "NamespaceThrottled"
    )
    assert not get_warning_text(planner.plan(HEALTHY).status, "NamespaceThrottled")


def test_late_reports_of_a_slowed_job_lose_no_pod() -> None:
    worlds = [case.world for case in CASES if find_lost_pods(case.world)]
    assert worlds and not any(find_lost_pods(replace(world, is_slowed=True)) for world in worlds)
