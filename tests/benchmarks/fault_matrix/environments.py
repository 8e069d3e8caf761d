"""Fault injection environments. Each context manager yields job spec fields and cleans up on exit."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from ciuic_operator.core.phase_timeouts import MIN_TIMEOUT_SECONDS
from ciuic_operator.core.settings import LEASE_NAME, LEASE_NAMESPACE
from ciuic_trainer.ipc.rank_env import ACCELERATOR
from tests.benchmarks.bench import kubectl
from tests.support import ROOT, c_library
from tests.support.cluster import jobs
from tests.support.cluster.faults import LAYOUT, tagged
from tests.support.cluster.training_nodes import FIRST, OTHERS, training_nodes

Site = dict[str, Any]
OPERATOR = ("deployment/deepseekjob", "-n", "deepseekjob-system")
PLAYED = LAYOUT.run / "fakes"
"""This host directory holds the fake driver and clock libraries and their response files."""
GPUS = ("/status/capacity/nvidia.com~1gpu", "/status/allocatable/nvidia.com~1gpu")
IMAGE = "ciuic/soon-gone:test"


@contextmanager
def two_ranks() -> Iterator[Site]:
    """Use two ranks with a memory limit, so that an OOM does not affect the host."""
    container = {"name": "trainer", "resources": {"limits": {"memory": "4Gi"}}}
    yield {"podTemplate": {"spec": {"containers": [container]}}}


@contextmanager
def two_ranks_afresh() -> Iterator[Site]:
    """Use short-lived jobs, because repeated rollbacks make a job fail as diverged."""
    yield {}


@contextmanager
def two_ranks_in_new_pods() -> Iterator[Site]:
    """Use a new job for each injection to avoid the kubelet's container restart backoff."""
    yield {}


@contextmanager
def two_ranks_and_a_spare() -> Iterator[Site]:
    yield {"watchdog": {"spares": 1}}


@contextmanager
def three_ranks() -> Iterator[Site]:
    """Use three ranks, because identifying a suspect rank needs a majority."""
    yield {"nodes": 3}


@contextmanager
def three_ranks_that_read() -> Iterator[Site]:
    """Use three ranks with a short data timeout instead of the ten-minute default."""
    yield {"nodes": 3, "watchdog": {"timeouts": {"dataSeconds": int(MIN_TIMEOUT_SECONDS)}}}


@contextmanager
def two_ranks_apart() -> Iterator[Site]:
    """Use short timeouts for all phases, because a network partition can begin in any of them."""
    yield {"training": {"eval": {"everySteps": 0}}, "watchdog": {"timeouts": {"checkpointSeconds": 30}}}


@contextmanager
def two_ranks_of_an_image() -> Iterator[Site]:
    """Use an image tag that can be removed from the node."""
    with tagged("ciuic/deepseek-train:latest", IMAGE):
        yield {"image": IMAGE}


@contextmanager
def pretended_gpus() -> Iterator[Site]:
    """Give each of three nodes a fake GPU and run the counting script, which needs no real one, on two of them."""
    PLAYED.mkdir(exist_ok=True)
    c_library.build(ROOT / "tests/support/fakes/nvml_recording.c", PLAYED / "libnvidia-ml.so.1")
    gpus_are_well()
    with training_nodes() as there:
        spec = jobs.counting("target", "", steps=10_000_000, image=there["image"])["spec"]
        spec["command"] = ["env", f"{ACCELERATOR}=cpu", *spec["command"]]  # Keep the state on the CPU.
        pod, trains = spec["podTemplate"]["spec"], there["podTemplate"]["spec"]
        (container,), (with_torch,) = pod["containers"], trains["containers"]
        pod["affinity"] = trains["affinity"]
        pod["volumes"] += [*trains["volumes"], {"name": "fakes", "hostPath": {"path": str(PLAYED)}}]
        container["volumeMounts"] += [*with_torch["volumeMounts"], {"name": "fakes", "mountPath": "/fakes"}]
        container["env"] = [
            {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
            {"name": "NVML_RECORDING", "value": "/fakes/$(NODE)"},
            {"name": "LD_LIBRARY_PATH", "value": "/fakes"},
        ]
        _patch_nodes([{"op": "add", "path": path, "value": "1"} for path in GPUS])
        try:
            yield spec | {"accelerator": "nvidia", "training": None, "checkpoint": {"memory": {"sizeLimit": "16Mi"}}}
        finally:
            _patch_nodes([{"op": "remove", "path": path} for path in GPUS])


def gpus_are_well() -> None:
    for node in (FIRST, *OTHERS):
        gpu_says(node, "0 0")


def gpu_says(node: str, words: str) -> None:
    """Set a node's fake NVML response, in the format described in nvml_recording.c."""
    c_library.answers(PLAYED / node, words)


def _patch_nodes(changes: list[dict[str, str]]) -> None:
    """Patch the status of all nodes, which advertises extended resources without a device plugin."""
    for node in (FIRST, *OTHERS):
        kubectl("patch", "node", node, "--subresource=status", "--type=json", "-p", json.dumps(changes))


@contextmanager
def two_ranks_and_a_clock() -> Iterator[Site]:
    """Run the operator with a clock that `set_clock` can change."""
    PLAYED.mkdir(exist_ok=True)
    c_library.build(ROOT / "tests/support/fakes/clock_offset.c", PLAYED / "clock_off.so")
    c_library.answers(PLAYED / "off", "0")
    environment = {"LD_PRELOAD": "/fakes/clock_off.so", "CLOCK_OFF": "/fakes/off"}
    container = {
        "name": "operator",
        "env": [{"name": name, "value": value} for name, value in environment.items()],
        "volumeMounts": [{"name": "fakes", "mountPath": "/fakes"}],
    }
    volume = {"name": "fakes", "hostPath": {"path": str(PLAYED)}}
    body = {"spec": {"template": {"spec": {"containers": [container], "volumes": [volume]}}}}
    kubectl("patch", *OPERATOR, "-p", json.dumps(body))
    try:
        operator_runs()
        yield {}
    finally:
        kubectl("rollout", "undo", *OPERATOR)
        operator_runs()


def set_clock(seconds_off: int) -> None:
    """Offset the operator's clock and wait until its Lease shows the new time."""
    c_library.answers(PLAYED / "off", str(seconds_off))

    def is_set() -> bool:
        words = ("lease", LEASE_NAME, "-n", LEASE_NAMESPACE, "-o", "jsonpath={.spec.renewTime}")
        renewed = datetime.fromisoformat(kubectl("get", *words).stdout)
        return abs((renewed - datetime.now(UTC)).total_seconds() - seconds_off) < 60

    jobs.wait_until(f"the operator's clock is {seconds_off} s off", is_set)


def operator_anew() -> None:
    kubectl("rollout", "restart", *OPERATOR)
    operator_runs()


def operator_runs() -> None:
    kubectl("rollout", "status", *OPERATOR, "--timeout=120s")
