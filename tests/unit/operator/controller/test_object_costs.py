"""A fuzzer that bounds the CPU time and the memory that one pod or job can cost, whatever it contains."""

import asyncio
import json
import pickle
import time
import tracemalloc
from collections.abc import Callable, Iterator
from typing import Any, TypeVar
from unittest.mock import AsyncMock

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ciuic_api import names
from ciuic_api.spec.validation import MAX_METADATA_BYTES, MAX_METADATA_ENTRIES
from ciuic_operator.connections.errors import ResponseTooLarge
from ciuic_operator.connections.kube.client import MAX_PAGE_BYTES, PODS, Kube
from ciuic_operator.connections.kube.objects import ASCEND_DEVICES_ANNOTATION, parse_pod
from ciuic_operator.connections.kube.transport import Query
from ciuic_operator.controller.parse_job import parse
from tests.support.attacks.objects import CASE_FOLDING_PATTERN, JOB_BUILDERS, OBJECT_BYTES
from tests.support.kube_objects import job_body, pod_body

Result = TypeVar("Result")
Location = tuple[str | int, ...]
MAX_CPU_SECONDS = 2.0
"""The worst known input takes 0.1 s. Quadratic work on these sizes would take minutes."""
FUZZ = settings(max_examples=40, deadline=None, suppress_health_check=list(HealthCheck))

JOB = job_body(
    meta={
        "labels": {"team": "a", names.LABEL_WATCHDOG: "true"},
        "annotations": dict.fromkeys((names.ANNOTATION_AVOID, names.ANNOTATION_TAKE_OVER, names.ANNOTATION_SAVE), "a")
        | {names.ANNOTATION_CHECKPOINT_PATH: "s3://bucket/a"},
    },
    args=["a"],
    watchdog={"logRules": [{"name": "a", "pattern": "a"}]},
    podTemplate={
        "metadata": {"labels": {"a": "b"}},
        "spec": {"containers": [{"name": "trainer", "env": [{"name": "A", "value": "b"}]}], "tolerations": [{}]},
    },
)
TRAINING_JOB = job_body(training={"steps": 1, "model": {"config": {"a": 1}}, "deepspeed": {"optimizer": {"type": "a"}}})
del TRAINING_JOB["spec"]["command"]
POD_ANNOTATIONS = (names.ANNOTATION_AVOID, names.ANNOTATION_AGENT_SERVER, ASCEND_DEVICES_ANNOTATION)
POD = pod_body(
    "p",
    metadata={"annotations": dict.fromkeys(POD_ANNOTATIONS, "a")},
    spec={"schedulingGates": [{"name": "a"}], "containers": [{"image": "a"}]},
    status={
        "message": "a",
        "conditions": [{"type": "PodScheduled", "status": "False", "message": "a"}],
        "containerStatuses": [
            {"name": "trainer", "state": {"waiting": {"message": "a"}, "terminated": {"message": "a"}}}
        ],
    },
)
SHORT_FIELDS = {"name", "namespace", "uid", "resourceVersion", "creationTimestamp", names.LABEL_JOB}
SHORT_FIELDS |= {names.LABEL_SLOT, names.LABEL_INCARNATION}
"""The API server limits these fields of the metadata, and the names in a pod."""


def list_locations(value: Any, location: Location = ()) -> Iterator[Location]:
    """Yield the location of every string, list and map that a tenant can enlarge."""
    if location and isinstance(value, str | list | dict) and location[-1] not in SHORT_FIELDS:
        yield location
    if isinstance(value, list | dict):
        for key, child in value.items() if isinstance(value, dict) else enumerate(value):
            yield from list_locations(child, (*location, key))


def enlarge(body: dict[str, Any], location: Location, size: int, text: str) -> dict[str, Any]:
    """Return a copy of an object in which one value has about `size` bytes and keeps its type."""
    parent = copy = json.loads(json.dumps(body))
    for key in location[:-1]:
        parent = parent[key]
    value = parent[location[-1]]
    if isinstance(value, str):
        parent[location[-1]] = "".join(text.replace("#", str(number)) for number in range(size // len(text)))[:size]
    elif isinstance(value, list):
        value *= size // len(json.dumps(value))
    else:
        value |= {f"k{number}": "v" for number in range(size // 12)}
    return dict(copy)


def enlargements(body: dict[str, Any]) -> st.SearchStrategy[dict[str, Any]]:
    sizes = st.sampled_from([500, 8_000, 30_000, 90_000, 250_000])
    texts = st.sampled_from(["<", "n#,", "\U0001e942", "9", "(", "s3://a.", CASE_FOLDING_PATTERN])
    return st.builds(lambda *choice: enlarge(body, *choice), st.sampled_from(list(list_locations(body))), sizes, texts)


def run_within_cpu_limit(work: Callable[[], Result]) -> Result:
    started_at = time.thread_time()
    result = work()
    assert time.thread_time() - started_at < MAX_CPU_SECONDS
    return result


def check_job(body: dict[str, Any]) -> None:
    job = run_within_cpu_limit(lambda: parse(body, "image")).job
    assert len(pickle.dumps(job)) < 512 * 1024
    copied = {**job.labels, **job.scheduler_annotations}
    assert len(copied) <= MAX_METADATA_ENTRIES
    assert sum(len(key) + len(text) for key, text in copied.items()) <= MAX_METADATA_BYTES


@FUZZ
@given(enlargements(JOB) | enlargements(TRAINING_JOB))
def test_any_job_is_cheap_to_parse_and_to_keep(body: dict[str, Any]) -> None:
    check_job(body)


@pytest.mark.parametrize("build", JOB_BUILDERS)
def test_worst_known_jobs_are_cheap_to_parse_and_to_keep(build: Callable[[str], dict[str, Any]]) -> None:
    body = build("tiny")
    check_job(body | {"metadata": job_body()["metadata"] | body["metadata"]})


def test_excess_labels_are_reported_and_do_not_displace_settings() -> None:
    labels = {f"a{number}": "b" for number in range(1000)} | {names.LABEL_WATCHDOG: "true"}
    job = parse(job_body(meta={"labels": labels}), "image").job
    assert job.watchdog and not job.pod_error
    assert "have 1001 entries" in job.problems[0][1]


@pytest.mark.parametrize("text", ["<", "n#,"])
def test_every_pod_is_cheap_to_parse_and_to_keep(text: str) -> None:
    for location in list_locations(POD):
        content = msgspec.json.encode(enlarge(POD, location, 100_000, text))
        record = run_within_cpu_limit(lambda: parse_pod(content))  # noqa: B023 - called at once
        assert len(pickle.dumps(record)) < 48 * 1024, location


async def test_large_jobs_slow_only_their_own_namespace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())
    kube = Kube(AsyncMock(call=AsyncMock(return_value=b"{}".ljust(OBJECT_BYTES))), lambda: True)
    for namespace in (*["hostile"] * 20, "team"):
        await kube.get_job(namespace, "large")
    hostile, team = (call.args[0] for call in sleep.call_args_list[-2:])
    assert hostile > 5 and team == 0


class SizedList:
    """This fake transport serves a list of objects with the given sizes, and enforces each request's limit."""

    def __init__(self, sizes: list[int]) -> None:
        self.sizes = sizes
        self.transferred_bytes = 0

    async def call(self, method: str, path: str, query: Query, *, max_bytes: int, **_: Any) -> bytes:
        start = int(dict(query).get("continue", 0))
        end = min(len(self.sizes), start + int(dict(query)["limit"]))
        size = sum(self.sizes[start:end])
        self.transferred_bytes += min(size, max_bytes)
        if size > max_bytes:
            raise ResponseTooLarge(path)
        metadata = {"continue": str(end) if end < len(self.sizes) else ""}
        return msgspec.json.encode({"metadata": metadata, "items": list(range(start, end))}).ljust(size)


@pytest.mark.parametrize("period", [1, 9, 70, 600])
async def test_list_returns_every_object_in_bounded_memory(period: int) -> None:
    sizes = [*([6 * OBJECT_BYTES] + [5000] * (period - 1)) * 12, *[5000] * 1000]
    transport: Any = SizedList(sizes)
    tracemalloc.start()
    try:
        items: list[int] = []
        async for page in Kube(transport, lambda: True).pages(PODS):
            items += map(int, map(bytes, page.items or ()))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert items == list(range(len(sizes)))
    assert peak_bytes < 2 * max(*sizes, MAX_PAGE_BYTES) and transport.transferred_bytes < 4 * sum(sizes)
