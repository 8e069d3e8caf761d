"""Fault injection environments. Each context manager yields job spec fields and cleans up on exit."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from benchmarks.cluster import kubectl
from ciuic_api.names import LEASE_NAME, LEASE_NAMESPACE
from ciuic_operator.model.phase_timeouts import MIN_TIMEOUT_SECONDS
from tests.support import ROOT, c_library
from tests.support.cluster import jobs
from tests.support.cluster.faults import LAYOUT, tagged
from tests.support.cluster.gpu_nodes import NODES, advertised_gpus, gpu_job
from tests.support.cluster.training_nodes import FIRST_NODE, OTHER_NODES, training_nodes

SpecFields = dict[str, Any]
OPERATOR = ("deployment/deepseekjob", "-n", "deepseekjob-system")
FAKES_DIR = LAYOUT.run / "fakes"
"""This host directory holds the fake driver and clock libraries and their response files."""
IMAGE = "ciuic/soon-gone:test"


@contextmanager
def two_ranks() -> Iterator[SpecFields]:
    """Use two ranks with a memory limit, so that an OOM does not affect the host."""
    container = {"name": "trainer", "resources": {"limits": {"memory": "4Gi"}}}
    yield {"podTemplate": {"spec": {"containers": [container]}}}


@contextmanager
def two_ranks_for_rollbacks() -> Iterator[SpecFields]:
    """Use short-lived jobs, because repeated rollbacks make a job fail as diverged."""
    yield {}


@contextmanager
def two_ranks_in_new_pods() -> Iterator[SpecFields]:
    """Use a new job for each injection to avoid the kubelet's container restart backoff."""
    yield {}


@contextmanager
def two_ranks_and_a_spare() -> Iterator[SpecFields]:
    yield {"watchdog": {"spares": 1}}


@contextmanager
def three_ranks() -> Iterator[SpecFields]:
    """Use three ranks, because identifying a suspect rank needs a majority."""
    yield {"nodes": 3}


@contextmanager
def three_ranks_with_data_timeout() -> Iterator[SpecFields]:
    """Use three ranks with a short data timeout instead of the ten-minute default."""
    yield {"nodes": 3, "watchdog": {"timeouts": {"dataSeconds": int(MIN_TIMEOUT_SECONDS)}}}


@contextmanager
def two_ranks_for_partitions() -> Iterator[SpecFields]:
    """Use short timeouts for all phases, because a network partition can begin in any of them."""
    yield {"training": {"eval": {"everySteps": 0}}, "watchdog": {"timeouts": {"checkpointSeconds": 30}}}


@contextmanager
def two_ranks_with_removable_image() -> Iterator[SpecFields]:
    """Use an image tag that can be removed from the node."""
    with tagged("ciuic/deepseek-train:dev", IMAGE):
        yield {"image": IMAGE}


@contextmanager
def fake_gpus() -> Iterator[SpecFields]:
    """Give each of three nodes a fake GPU and run the fake trainer, which needs no real one, on two of them."""
    FAKES_DIR.mkdir(exist_ok=True)
    c_library.build(ROOT / "tests/support/fakes/nvml_recording.c", FAKES_DIR / "libnvidia-ml.so.1")
    reset_gpus()
    with training_nodes() as node_fields:
        spec = jobs.counting("target", "", steps=10_000_000, image=node_fields["image"])["spec"]
        pod = spec["podTemplate"]["spec"]
        training_pod = node_fields["podTemplate"]["spec"]
        (container,) = pod["containers"]
        (with_torch,) = training_pod["containers"]
        pod["affinity"] = training_pod["affinity"]
        pod["volumes"] += [*training_pod["volumes"], {"name": "fakes", "hostPath": {"path": str(FAKES_DIR)}}]
        container["volumeMounts"] += [*with_torch["volumeMounts"], {"name": "fakes", "mountPath": "/fakes"}]
        container["resources"] = {"requests": {"cpu": "50m"}}  # The default for a GPU pod would fill a small host.
        container["env"] = [
            *with_torch["env"],
            {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
            {"name": "NVML_RECORDING", "value": "/fakes/$(NODE)"},
            {"name": "LD_LIBRARY_PATH", "value": "/fakes"},
        ]
        with advertised_gpus(NODES):
            yield spec | {"accelerator": "nvidia", "checkpoint": {}}  # The target keeps its own run.


def reset_gpus() -> None:
    for node in (FIRST_NODE, *OTHER_NODES):
        set_gpu_response(node, "0 0")


def set_gpu_response(node: str, response: str) -> None:
    """Set a node's fake NVML response, in the format described in nvml_recording.c."""
    c_library.set_response(FAKES_DIR / node, response)


@contextmanager
def simulated_gpus_without_a_free_node() -> Iterator[SpecFields]:
    with training_nodes() as nodes, gpu_job(nodes, has_free_node=False, has_node_faults=False) as fields:
        yield fields


@contextmanager
def simulated_gpus_with_node_faults() -> Iterator[SpecFields]:
    with training_nodes() as nodes, gpu_job(nodes, has_free_node=True, has_node_faults=True) as fields:
        yield fields


@contextmanager
def two_ranks_and_a_clock() -> Iterator[SpecFields]:
    """Run the operator with a clock that `set_clock` can change."""
    FAKES_DIR.mkdir(exist_ok=True)
    c_library.build(ROOT / "tests/support/fakes/clock_offset.c", FAKES_DIR / "clock_off.so")
    c_library.set_response(FAKES_DIR / "off", "0")
    environment = {"LD_PRELOAD": "/fakes/clock_off.so", "CLOCK_OFF": "/fakes/off"}
    container = {
        "name": "operator",
        "env": [{"name": name, "value": value} for name, value in environment.items()],
        "volumeMounts": [{"name": "fakes", "mountPath": "/fakes"}],
    }
    volume = {"name": "fakes", "hostPath": {"path": str(FAKES_DIR)}}
    body = {"spec": {"template": {"spec": {"containers": [container], "volumes": [volume]}}}}
    kubectl("patch", *OPERATOR, "-p", json.dumps(body))
    try:
        wait_for_operator()
        yield {}
    finally:
        kubectl("rollout", "undo", *OPERATOR)
        wait_for_operator()


def set_clock(seconds_off: int) -> None:
    """Offset the operator's clock and wait until its Lease shows the new time."""
    c_library.set_response(FAKES_DIR / "off", str(seconds_off))

    def is_set() -> bool:
        arguments = ("lease", LEASE_NAME, "-n", LEASE_NAMESPACE, "-o", "jsonpath={.spec.renewTime}")
        renewed = datetime.fromisoformat(kubectl("get", *arguments).stdout)
        return abs((renewed - datetime.now(UTC)).total_seconds() - seconds_off) < 60

    jobs.wait_until(f"the operator's clock is {seconds_off} s off", is_set)


def restart_operator() -> None:
    kubectl("rollout", "restart", *OPERATOR)
    wait_for_operator()


def wait_for_operator() -> None:
    kubectl("rollout", "status", *OPERATOR, "--timeout=120s")
