"""Replacements and spares of a job whose slices must each stay in one rack.

The job has two slices of two pods and a spare. The quota indexes 0 to 2 are in the first rack, and 3 to 5 in the
second.
"""

from dataclasses import replace

from ciuic_api.names import SPARE
from ciuic_api.status.job import JobStatus
from ciuic_operator import planner
from ciuic_operator.model.plan import CreatePod, DeletePod, PromoteSpare
from ciuic_operator.model.world import Agent, Node, Pod, World
from ciuic_operator.planner.placement import spares
from tests.support.builders import job, pod, quiesced_report, restarting, status, training_report, world
from tests.unit.operator.planner_cases.admission import queued, with_group
from tests.unit.operator.planner_cases.fixtures import NEW_STATUS
from tests.unit.operator.scheduled_jobs import make_slices

RANKS = tuple(pod(slot, quota_index=index) for slot, index in enumerate((0, 1, 3, 4)))
FIRST_SPARE, SECOND_SPARE = (pod(SPARE, 10 + index, node=f"spare{index}", quota_index=index) for index in (2, 5))


def build_world(job_status: JobStatus, *pods: Pod) -> World:
    sliced = job(job_status, {"spares": 2}, nodes=4, podTemplate=make_slices("2"))
    nodes = {item.node: Node(name=item.node, ready=True, unreachable=False) for item in pods if item.node}
    reports = {
        item.slot: training_report(item.slot) for item in pods if item.slot != SPARE and job_status.ranks_started
    }
    return with_group(queued(world(sliced, pods, reports, nodes=nodes)), size=6)


def list_creations(state: World) -> list[tuple[int, int | None]]:
    return [(item.slot, item.quota_index) for item in planner.plan(state).actions if isinstance(item, CreatePod)]


def test_each_slice_gets_its_ranks_and_then_a_spare() -> None:
    assert list_creations(build_world(NEW_STATUS)) == [(0, 0), (1, 1), (2, 3), (3, 4)]
    assert list_creations(build_world(status(), *RANKS)) == [(SPARE, 2), (SPARE, 5)]


def test_only_the_spare_of_the_same_slice_is_promoted() -> None:
    actions = planner.plan(build_world(restarting(), *RANKS[:3], FIRST_SPARE, SECOND_SPARE)).actions
    assert [(item.name, item.slot) for item in actions if isinstance(item, PromoteSpare)] == [(SECOND_SPARE.name, 3)]
    assert list_creations(build_world(restarting(), *RANKS[:3], FIRST_SPARE)) == [(3, 4)]


def test_replacement_takes_another_index_only_in_its_slice() -> None:
    terminating = replace(RANKS[3], deleting=True)
    assert list_creations(build_world(restarting(), *RANKS[:3], terminating)) == [(3, 5)]
    state = build_world(restarting(), *RANKS[:3], terminating, replace(SECOND_SPARE, deleting=True))
    assert not list_creations(state) and "Waiting for pod tiny-3-3 to terminate" in planner.plan(state).message


def test_unusable_spare_gives_its_quota_to_a_rank_of_its_slice() -> None:
    promoted = replace(RANKS[2], quota_index=4)
    blocker = pod(SPARE, 20, node="spare3", quota_index=3)
    state = build_world(restarting(), *RANKS[:2], promoted, blocker, SECOND_SPARE, replace(FIRST_SPARE, incarnation=30))
    silent = Agent(pod_uid="", report=quiesced_report(SPARE, 2), connected=False, heartbeat_age_seconds=60.0)
    actions = planner.plan(replace(state, agents=dict.fromkeys((blocker.uid, SECOND_SPARE.uid), silent))).actions
    assert [item.name for item in actions if isinstance(item, DeletePod)] == [blocker.name]


def test_planned_move_does_not_count_on_the_spare_of_another_slice() -> None:
    state = build_world(status(), *RANKS, FIRST_SPARE)
    assert spares.can_replace_all(state, RANKS[:1], state.spares)
    assert not spares.can_replace_all(state, RANKS[3:], state.spares)
