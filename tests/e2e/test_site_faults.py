"""The site fails under a job that trains: its pods stay, and it costs what it must."""

import time

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.bucket import S3
from tests.support.cluster.faults import apart, frozen, image_gone, silent_watches, slow, tagged
from tests.support.cluster.jobs import TrainingJob, script, tiny, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
ENDLESS = 1_000_000
MINUTE = 60.0
QUICK = {"restarts": {"max": 20}, "timeouts": {"stepSeconds": 10, "checkpointSeconds": 10}}
"""A cut may strike in either phase."""
FILLS = """
import pathlib, time
pathlib.Path("/scratch/checkpoint").write_bytes(bytes(40 * 2**20))
time.sleep(600)
"""


def newest(s3: S3, run_name: str) -> int:
    return max((step for step, _ in s3.manifests(run_name)), default=0)


def trained_on(job: TrainingJob, uids: dict[int, str], restarts: int = 0) -> None:
    at = int(job.status()["progress"]["highestStep"])
    status = job.wait_step(at + 10)
    assert (status["state"], status["restarts"]["total"], job.uids()) == ("Running", restarts, uids)


@pytest.mark.soak
def test_an_api_server_that_answers_nothing_for_a_minute(apply: Apply, run_name: str, s3: S3) -> None:
    """Watches show nothing, the operator ends with its Lease, kubelets can not say that they live."""
    job = apply(tiny("tiny", run_name, steps=ENDLESS))
    job.wait_committed(10)
    uids = job.uids()
    with frozen("apiserver"):
        before, until = newest(s3, run_name), time.monotonic() + MINUTE
        wait_until("a minute is over", lambda: time.monotonic() > until)
        assert newest(s3, run_name) > before + 20, "it trains and commits"
    trained_on(job, uids)


@pytest.mark.soak
def test_a_store_that_answers_nothing_for_a_minute(apply: Apply, run_name: str) -> None:
    job = apply(tiny("tiny", run_name, steps=ENDLESS))
    committed = int(job.wait_committed(10)["checkpoints"]["lastCommitted"]["step"])
    uids = job.uids()
    with frozen("s3"):
        at, until = int(job.status()["progress"]["highestStep"]), time.monotonic() + MINUTE
        wait_until("a minute is over", lambda: time.monotonic() > until)
        assert int(job.status()["progress"]["highestStep"]) > at + 20, "nobody waits for it"
    job.wait_committed(committed + 50)
    trained_on(job, uids)


@pytest.mark.soak
def test_a_store_that_is_slow_for_a_minute(apply: Apply, run_name: str, s3: S3) -> None:
    job = apply(tiny("tiny", run_name, steps=ENDLESS))
    job.wait_committed(10)
    uids = job.uids()
    with slow("s3"):
        at, before, until = (
            int(job.status()["progress"]["highestStep"]),
            newest(s3, run_name),
            time.monotonic() + MINUTE,
        )
        wait_until("a minute is over", lambda: time.monotonic() > until)
        assert int(job.status()["progress"]["highestStep"]) > at + 20, "nobody waits for it"
        assert newest(s3, run_name) > before, "and what can be is still committed"
    trained_on(job, uids)


def test_two_pods_that_do_not_reach_each_other(apply: Apply, run_name: str) -> None:
    """The operator hears both. Their ranks wait in a collective, and after a restart for each other."""
    job = apply(tiny("tiny", run_name, steps=ENDLESS, watchdog=QUICK, training={"eval": {"everySteps": 0}}))
    job.wait_step(30)
    uids, addresses = job.uids(), [pod["status"]["podIP"] for _, pod in sorted(job.pods().items())]
    with apart(*addresses):
        status = job.wait("a restart", lambda status: status["restarts"]["total"] == 1)
    assert status["lastFailure"]["reason"] == "NetworkPartition" and "node" not in status["lastFailure"]
    job.wait("it trains again", lambda status: status["state"] == "Running")
    trained_on(job, uids, restarts=1)


@pytest.mark.soak
def test_an_image_that_is_gone_when_a_pod_has_to_be_made_anew(apply: Apply, run_name: str) -> None:
    with tagged("ciuic/deepseek-train:latest", "ciuic/soon-gone:test") as image:
        job = apply(tiny("tiny", run_name, steps=ENDLESS, image=image))
        job.wait_committed(10)
        stays = job.uids()[0]
        with image_gone(image):
            job.delete_pod(1)
            status = job.wait_reason("ImageUnavailable")
            assert image in status["message"]
        job.wait("it trains again", lambda status: status["attempt"] == 2 and status["state"] == "Running")
        assert job.uids()[0] == stays and job.status()["restarts"]["total"] == 1
        job.delete()


@pytest.mark.soak
def test_a_pod_that_is_lost_while_the_watches_say_nothing(apply: Apply, run_name: str) -> None:
    """The hub misses its agent, and whatever the operator believes of its pods by then is asked anew."""
    job = apply(tiny("tiny", run_name, steps=ENDLESS))
    job.wait_committed(10)
    stays, began = job.uids()[0], time.monotonic()
    with silent_watches():
        job.delete_pod(1, grace_seconds=0)
        status = job.wait("it trains again", lambda status: status["attempt"] == 2 and status["state"] == "Running")
    print(f"trains again after {time.monotonic() - began:.0f} s")
    assert job.uids()[0] == stays and status["restarts"]["total"] == 1


@pytest.mark.soak
def test_a_pod_that_writes_more_than_its_volume_may_hold(apply: Apply) -> None:
    """The kubelet ends it, and the next one would fill it again."""
    mounted = {"name": "trainer", "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}]}
    volume = {"name": "scratch", "emptyDir": {"sizeLimit": "20Mi"}}
    template = {"spec": {"containers": [mounted], "volumes": [volume]}}
    job = apply(script("fills", FILLS, nodes=1, podTemplate=template))
    status = job.wait("it is told", lambda status: status.get("lastFailure", {}).get("reason") == "StorageExceeded")
    assert "scratch" in status["lastFailure"]["message"] and "sizeLimit" in status["lastFailure"]["message"]
