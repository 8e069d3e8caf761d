"""Tests the CPU and memory requests that the operator estimates for a pod."""

from dataclasses import replace
from typing import Any

import pytest

from ciuic_operator.model.world import Job
from ciuic_operator.pods.agent import Platform
from ciuic_operator.pods.builder import build_rank_pod
from ciuic_operator.pods.default_requests import ANNOTATION, estimate_parameters, remove_default_requests
from tests.support.builders import job

PLATFORM = Platform(server_url="wss://agent-server:8443/v1/agent", server_ca_pem="", cluster="c")
SNAPSHOT_BYTES = 3 * 8 * (12 * 10**9 + 2 * 2**20)


def make_job(resources: dict[str, Any] | None = None, pod: dict[str, Any] | None = None, **changes: Any) -> Job:
    spec: dict[str, Any] = {
        "nodes": 1,
        "ranksPerNode": 8,
        "accelerator": "nvidia",
        "training": {"steps": 10, "model": {"pretrained": "Qwen/Qwen3-8B"}, "data": {"path": "s3://b/chat.jsonl"}},
        "checkpoint": {"path": "s3://ckpt/runs", "secretName": "s3"},
        "podTemplate": {"spec": {"containers": [{"name": "trainer", "resources": resources}], **(pod or {})}},
    }
    return job(**spec | changes)


def read_requests(pod: dict[str, Any]) -> dict[str, str]:
    (init,) = pod["spec"]["initContainers"]
    (trainer,) = pod["spec"]["containers"]
    requests: dict[str, str] = trainer["resources"].get("requests", {})
    assert init["resources"].get("requests", {}) == requests
    return requests


def build_requests(subject: Job) -> dict[str, str]:
    return read_requests(build_rank_pod(subject, 0, 0, PLATFORM))


def test_a_gpu_pod_requests_cpus_and_snapshots_without_limiting_them() -> None:
    pod = build_rank_pod(make_job(), 0, 0, PLATFORM)
    assert read_requests(pod) == {"cpu": "16", "memory": str(SNAPSHOT_BYTES)}
    assert pod["spec"]["containers"][0]["resources"]["limits"] == {"nvidia.com/gpu": "8"}
    (tier,) = [volume for volume in pod["spec"]["volumes"] if volume["name"] == "memory-tier"]
    assert "sizeLimit" not in tier["emptyDir"]


@pytest.mark.parametrize("name", ["cpu", "memory"])
@pytest.mark.parametrize("kind", ["requests", "limits"])
@pytest.mark.parametrize("is_pod_level", [False, True])
def test_an_estimate_gives_way_to_the_template(name: str, kind: str, is_pod_level: bool) -> None:
    resources = {kind: {name: "1"}}
    subject = make_job(pod={"resources": resources}) if is_pod_level else make_job(resources)
    estimated = build_rank_pod(subject, 0, 0, PLATFORM)["metadata"]["annotations"][ANNOTATION]
    assert {estimated} == {"cpu", "memory"} - {name}
    assert build_requests(subject).get(name) != build_requests(make_job())[name]


def test_the_snapshots_of_a_large_model_do_not_make_its_pod_unschedulable() -> None:
    training = {"steps": 10, "model": {"pretrained": "Qwen/Qwen3-32B"}, "data": {"path": "s3://b/chat.jsonl"}}
    assert int(build_requests(make_job(training=training))["memory"]) < 512 * 2**30
    assert int(build_requests(make_job(training=training | {"lora": {}}))["memory"]) < 32 * 2**30


def test_only_whole_devices_get_a_cpu_request() -> None:
    assert "cpu" not in build_requests(make_job(accelerator="cpu"))
    assert "cpu" not in build_requests(make_job({"limits": {"nvidia.com/mig-3g.40gb": 1}}, ranksPerNode=1))


def test_a_queued_job_requests_only_what_its_user_has_stated() -> None:
    assert build_requests(replace(make_job(), labels={"kueue.x-k8s.io/queue-name": "team"})) == {}


def test_only_the_estimates_can_be_removed() -> None:
    reduced = remove_default_requests(build_rank_pod(make_job({"requests": {"cpu": "3"}}), 0, 0, PLATFORM))
    assert reduced is not None and read_requests(reduced) == {"cpu": "3"}
    assert remove_default_requests(reduced) is None


@pytest.mark.parametrize(
    ("pretrained", "expected"),
    [
        ("Qwen/Qwen2.5-0.5B-Instruct", 5e8),
        ("Qwen/Qwen3-30B-A3B", 30e9),
        ("Qwen/Qwen2.5-7B-Instruct-1M", 7e9),
        ("HuggingFaceTB/SmolLM2-135M-Instruct", 135e6),
        ("TinyLlama/TinyLlama-1.1B-Chat-v1.0", 1.1e9),
        ("deepseek-ai/DeepSeek-V2-Lite", None),
        ("mistralai/Mixtral-8x7B-v0.1", None),
        ("team-70b/model-4bit", None),
        ("team/tiny-random-Llama-3-70B", None),
        ("s3://bucket/run-100B", None),
        ("/models/run-100B", None),
    ],
)
def test_the_size_is_read_only_from_a_clear_model_id(pretrained: str, expected: float | None) -> None:
    assert estimate_parameters(pretrained) == expected


@pytest.mark.parametrize(("stated", "expected_gib"), [(None, 384), ("64Gi", 384), ("450Gi", 450)])
def test_the_memory_that_is_added_for_a_known_model_is_capped(stated: str | None, expected_gib: int) -> None:
    """Three snapshots have 527 GiB."""
    resources = {"requests": {"memory": stated}} if stated else None
    subject = make_job(resources, training={"steps": 10, "model": {"preset": "DeepSeek-V2-Lite"}})
    assert int(build_requests(subject)["memory"]) == expected_gib * 2**30
