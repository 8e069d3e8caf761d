"""Test that infrastructure outages cause no unnecessary restarts or pod replacements."""

import time

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.bucket import S3
from tests.support.cluster.faults import frozen, image_unavailable, partition_pods, stall_watches, tagged, throttled
from tests.support.cluster.jobs import TrainingJob, script, tiny, wait_until

pytestmark = [pytest.mark.suite("pods"), pytest.mark.timeout(900)]
ENDLESS = 1_000_000
MINUTE = 60.0
SHORT_TIMEOUTS = {"restarts": {"max": 20}, "timeouts": {"stepSeconds": 10, "checkpointSeconds": 10}}
"""A network partition can begin in either phase, so both timeouts are short."""
FILL_VOLUME = """
import pathlib, time
pathlib.Path("/scratch/checkpoint").write_bytes(bytes(40 * 2**20))
time.sleep(600)
"""


def get_latest_committed_step(s3: S3, run_name: str) -> int:
    return max((step for step, _ in s3.manifests(run_name)), default=0)


def assert_training_continues(job: TrainingJob, uids: dict[int, str], restarts: int = 0) -> None:
    at = int(job.status()["internal"].get("highestStep", 0))
    status = job.wait_step(at + 10)
    assert (status["state"], status["restarts"]["total"], job.uids()) == ("Running", restarts, uids)


@pytest.mark.suite("soak")
def test_training_continues_during_api_server_outage(apply: Apply, run_name: str, s3: S3) -> None:
    """Watches stall, the operator's Lease lapses and kubelets cannot send heartbeats."""
    job = apply(tiny("tiny", run_name, steps=ENDLESS))
    job.wait_committed(10)
    uids = job.uids()
    with frozen("apiserver"):
        before = get_latest_committed_step(s3, run_name)
        until = time.monotonic() + MINUTE
        wait_until("a minute is over", lambda: time.monotonic() > until)
        assert get_latest_committed_step(s3, run_name) > before + 20, "it trains and commits"
    assert_training_continues(job, uids)


@pytest.mark.suite("soak")
def test_training_continues_during_s3_outage(apply: Apply, run_name: str) -> None:
    job = apply(tiny("tiny", run_name, steps=ENDLESS))
    committed = int(job.wait_committed(10)["checkpoints"]["lastCommitted"]["step"])
    uids = job.uids()
    with frozen("s3"):
        at = int(job.status()["internal"].get("highestStep", 0))
        until = time.monotonic() + MINUTE
        wait_until("a minute is over", lambda: time.monotonic() > until)
        assert int(job.status()["internal"].get("highestStep", 0)) > at + 20, "training must not wait for S3"
    job.wait_committed(committed + 50)
    assert_training_continues(job, uids)


@pytest.mark.suite("soak")
def test_training_continues_while_s3_is_slow(apply: Apply, run_name: str, s3: S3) -> None:
    job = apply(tiny("tiny", run_name, steps=ENDLESS))
    job.wait_committed(10)
    uids = job.uids()
    with throttled("s3"):
        at = int(job.status()["internal"].get("highestStep", 0))
        before = get_latest_committed_step(s3, run_name)
        until = time.monotonic() + MINUTE
        wait_until("a minute is over", lambda: time.monotonic() > until)
        assert int(job.status()["internal"].get("highestStep", 0)) > at + 20, "training must not wait for S3"
        assert get_latest_committed_step(s3, run_name) > before, "checkpoints are still committed"
    assert_training_continues(job, uids)


def test_network_partition_causes_one_restart(apply: Apply, run_name: str) -> None:
    """Both agents stay connected, while their ranks block in a collective and then in the rendezvous."""
    job = apply(tiny("tiny", run_name, steps=ENDLESS, watchdog=SHORT_TIMEOUTS, training={"eval": {"everySteps": 0}}))
    job.wait_step(30)
    uids = job.uids()
    addresses = [pod["status"]["podIP"] for _, pod in sorted(job.pods().items())]
    with partition_pods(*addresses):
        status = job.wait("a restart", lambda status: status["restarts"]["total"] == 1)
    assert status["failureHistory"][-1]["reason"] == "NetworkPartition" and "node" not in status["failureHistory"][-1]
    job.wait("training resumes", lambda status: status["state"] == "Running")
    assert_training_continues(job, uids, restarts=1)


@pytest.mark.suite("soak")
def test_replacement_pod_waits_for_missing_image(apply: Apply, run_name: str) -> None:
    with tagged("ciuic/deepseek-train:dev", "ciuic/soon-gone:test") as image:
        job = apply(tiny("tiny", run_name, steps=ENDLESS, image=image))
        job.wait_committed(10)
        stays = job.uids()[0]
        with image_unavailable(image):
            job.delete_pod(1)
            status = job.wait_reason("ImageUnavailable")
            assert image in status["message"]
        job.wait("training resumes", lambda status: status["attempt"] == 2 and status["state"] == "Running")
        assert job.uids()[0] == stays and job.status()["restarts"]["total"] == 1
        job.delete()


@pytest.mark.suite("soak")
def test_lost_pod_is_replaced_while_watches_are_stalled(apply: Apply, run_name: str) -> None:
    """Missed heartbeats make the operator read its pods from the API server again."""
    job = apply(tiny("tiny", run_name, steps=ENDLESS))
    job.wait_committed(10)
    stays = job.uids()[0]
    started_at = time.monotonic()
    with stall_watches():
        job.delete_pod(1, grace_seconds=0)
        status = job.wait("training resumes", lambda status: status["attempt"] == 2 and status["state"] == "Running")
    print(f"trains again after {time.monotonic() - started_at:.0f} s")
    assert job.uids()[0] == stays and status["restarts"]["total"] == 1


@pytest.mark.suite("soak")
def test_exceeded_volume_limit_is_reported(apply: Apply) -> None:
    """The kubelet evicts the pod, and a replacement would fill the volume again."""
    mounted = {"name": "trainer", "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}]}
    volume = {"name": "scratch", "emptyDir": {"sizeLimit": "20Mi"}}
    template = {"spec": {"containers": [mounted], "volumes": [volume]}}
    job = apply(script("fills", FILL_VOLUME, nodes=1, podTemplate=template))
    status = job.wait(
        "the eviction is reported",
        lambda status: (status.get("failureHistory") or [{}])[-1].get("reason") == "ResourcesExceeded",
    )
    assert "scratch" in status["failureHistory"][-1]["cause"] and "sizeLimit" in status["failureHistory"][-1]["remedy"]
