"""Scenarios for editing a running job and retrying a failed one."""

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_operator.model.status import find_warning
from tests.sim.actions import advance_clock, delete_pod, kill_rank, slot, start_training, wait_until
from tests.sim.cluster import Cluster


def list_images(cluster: Cluster) -> set[str | None]:
    return {cluster.pod_images[uid] for uid, pod in cluster.pods.items() if pod.active}


def wait_for_image(cluster: Cluster, image: str | None) -> None:
    wait_until(cluster, lambda: cluster.status.state is State.RUNNING and list_images(cluster) == {image})


def get_ignored_message(cluster: Cluster) -> str:
    condition = find_warning(cluster.status, Reason.SPEC_IGNORED)
    return condition.cause if condition else ""


@pytest.mark.parametrize("crash", [None, "after-persist", "after-act"])
def test_update_replaces_all_pods_and_loses_no_steps(crash: str | None) -> None:
    cluster = start_training(spare_nodes=1, upload_seconds=20, watchdog={"spares": 1})
    old = slot(cluster, 0).ranks
    cluster.crash_next = crash
    cluster.edit(image="new")
    wait_for_image(cluster, "new")
    assert old is not None and cluster.status.restored is not None
    assert (cluster.status.restored.step, cluster.status.lost_steps) == (old.step, 0)
    assert (cluster.status.attempt, cluster.status.restarts.total, cluster.status.failures_without_progress) == (
        2,
        0,
        0,
    )


def test_update_corrects_an_image_that_cannot_be_pulled() -> None:
    cluster = start_training(spare_nodes=0, upload_seconds=1)
    cluster.image_unavailable = True
    cluster.edit(image="typo")
    wait_until(cluster, lambda: cluster.status.reason == Reason.IMAGE_UNAVAILABLE)
    cluster.edit(image="new")
    cluster.image_unavailable = False
    wait_for_image(cluster, "new")
    assert cluster.status.lost_steps == 0


def test_undoing_an_edit_keeps_the_pods() -> None:
    cluster = start_training(spare_nodes=0)
    pods = set(cluster.pods)
    image = cluster.spec.image
    cluster.edit(image="new")
    wait_until(cluster, lambda: cluster.status.reason == Reason.UPDATING)
    advance_clock(cluster, 10)
    cluster.edit(image=image)
    wait_for_image(cluster, image)
    assert set(cluster.pods) == pods and cluster.status.lost_steps == 0


def test_invalid_edit_neither_stops_training_nor_reaches_a_pod() -> None:
    cluster = start_training(spare_nodes=1, upload_seconds=1)
    pods = set(cluster.pods)
    cluster.spec_error = "podTemplate is wrong"
    cluster.edit(image="wrong", watchdog={"spares": 1})
    kill_rank(cluster, 1)
    advance_clock(cluster, 60)
    assert (cluster.status.state, set(cluster.pods)) == (State.RUNNING, pods)
    assert "podTemplate is wrong" in get_ignored_message(cluster)
    delete_pod(cluster, 1)
    wait_until(cluster, lambda: cluster.status.reason == Reason.INVALID_SPEC)
    assert "wrong" not in cluster.pod_images.values()
    cluster.spec_error = ""
    cluster.edit(image="new")
    wait_for_image(cluster, "new")


@pytest.mark.parametrize("interruption", ["lost pod", "suspension"])
def test_edit_that_is_invalid_outside_the_pod_template_is_never_applied(interruption: str) -> None:
    cluster = start_training(spare_nodes=0, upload_seconds=1)
    training = cluster.spec.to_json()["training"]
    cluster.edit(image="wrong", training=training | {"model": {"preset": "DeepSeek-V3"}})
    if interruption == "lost pod":
        delete_pod(cluster, 1)
    else:
        cluster.suspended = True
        wait_until(cluster, lambda: cluster.status.state is State.SUSPENDED)
        cluster.suspended = False
    wait_until(cluster, lambda: cluster.status.reason == Reason.INVALID_SPEC or "wrong" in list_images(cluster))
    advance_clock(cluster, 5)
    assert "wrong" not in cluster.pod_images.values()
    cluster.edit(image="new", training=training)
    wait_for_image(cluster, "new")


def test_update_waits_until_uploads_work_again() -> None:
    cluster = start_training(spare_nodes=0, upload_seconds=1)
    pods = set(cluster.pods)
    cluster.store.up = False
    cluster.edit(image="new")
    advance_clock(cluster, 600)
    assert (cluster.status.state, set(cluster.pods)) == (State.RUNNING, pods), cluster.format_log()
    assert "uploads are failing" in get_ignored_message(cluster)
    cluster.store.up = True
    wait_for_image(cluster, "new")
    assert cluster.status.lost_steps == 0 and not get_ignored_message(cluster)


@pytest.mark.parametrize("correction", ["image", "limit", "restart"])
def test_failed_job_is_retried_with_its_history(correction: str) -> None:
    cluster = start_training(spare_nodes=0, upload_seconds=5, watchdog={"restarts": {"max": 0}})
    cluster.memory_every = 1
    advance_clock(cluster, 5)
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: cluster.status.state is State.FAILED)
    snapshot = cluster.status.last_checkpoint
    if correction == "image":  # The edit arrives while the last snapshot is still being uploaded.
        cluster.edit(image="new")
    else:
        advance_clock(cluster, 600)
        assert cluster.status.state is State.FAILED
    if correction == "limit":
        cluster.edit(watchdog={"restarts": {"max": 3}})
        advance_clock(cluster, 20)
        assert "does not retry the job" in get_ignored_message(cluster)
    cluster.restart_request = "now"
    wait_for_image(cluster, cluster.spec.image)
    advance_clock(cluster, 20)
    status = cluster.status
    assert (status.attempt, status.completion_time, status.failures_without_progress) == (2, None, 0)
    assert snapshot is not None and status.restored is not None and status.restored.step >= snapshot.step
    assert [entry.reason for entry in status.failure_history] == [Reason.RANK_KILLED]
    assert status.last_failure is not None and float(status.ettr or 0) > 0.5
    assert correction == "image" or status.last_failure.recovered_seconds is None, "a retry is not a recovery"
