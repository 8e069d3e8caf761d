"""Where `make failures` hurts jobs: each gives the fields of `spec` of a job there, and clears away what it needed."""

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
PLAYED = LAYOUT.run / "played"
"""On the node, for pods: libraries that play a driver or a clock, and what they are to say."""
GPUS = ("/status/capacity/nvidia.com~1gpu", "/status/allocatable/nvidia.com~1gpu")
IMAGE = "ciuic/soon-gone:test"


@contextmanager
def two_ranks() -> Iterator[Site]:
    """Whose memory can be exhausted without that of the machine."""
    container = {"name": "trainer", "resources": {"limits": {"memory": "4Gi"}}}
    yield {"podTemplate": {"spec": {"containers": [container]}}}


@contextmanager
def two_ranks_afresh() -> Iterator[Site]:
    """Of a job that soon goes back again and again the operator says that it diverges, and ends it."""
    yield {}


@contextmanager
def two_ranks_in_new_pods() -> Iterator[Site]:
    """A container that ends again within minutes is restarted later each time."""
    yield {}


@contextmanager
def two_ranks_and_a_spare() -> Iterator[Site]:
    yield {"watchdog": {"spares": 1}}


@contextmanager
def three_ranks() -> Iterator[Site]:
    """Of two that wait for each other nobody can say who is wrong."""
    yield {"nodes": 3}


@contextmanager
def three_ranks_that_read() -> Iterator[Site]:
    """Without a limit that is given, storage has ten minutes to come back."""
    yield {"nodes": 3, "watchdog": {"timeouts": {"dataSeconds": int(MIN_TIMEOUT_SECONDS)}}}


@contextmanager
def two_ranks_apart() -> Iterator[Site]:
    """A cut strikes in any phase: none has half an hour, as those have that the job has not learned yet. One that is cut again
    waits for a minute before it restarts: the site is at fault."""
    yield {"training": {"eval": {"everySteps": 0}}, "watchdog": {"timeouts": {"checkpointSeconds": 30}}}


@contextmanager
def two_ranks_of_an_image() -> Iterator[Site]:
    """Which can be taken away from the node."""
    with tagged("ciuic/deepseek-train:latest", IMAGE):
        yield {"image": IMAGE}


@contextmanager
def pretended_gpus() -> Iterator[Site]:
    """One on each of three nodes, and two are taken. NVIDIA's library is played, from a file for each node. The trainer would want
    a real GPU: a script counts steps."""
    PLAYED.mkdir(exist_ok=True)
    c_library.build(ROOT / "tests/support/fakes/nvml_recording.c", PLAYED / "libnvidia-ml.so.1")
    gpus_are_well()
    with training_nodes() as there:
        spec = jobs.counting("hurt", "", steps=10_000_000, image=there["image"])["spec"]
        spec["command"] = ["env", f"{ACCELERATOR}=cpu", *spec["command"]]  # else its state would be looked for on a GPU
        pod, trains = spec["podTemplate"]["spec"], there["podTemplate"]["spec"]
        (container,), (with_torch,) = pod["containers"], trains["containers"]
        pod["affinity"] = trains["affinity"]
        pod["volumes"] += [*trains["volumes"], {"name": "played", "hostPath": {"path": str(PLAYED)}}]
        container["volumeMounts"] += [*with_torch["volumeMounts"], {"name": "played", "mountPath": "/played"}]
        container["env"] = [
            {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
            {"name": "NVML_RECORDING", "value": "/played/$(NODE)"},
            {"name": "LD_LIBRARY_PATH", "value": "/played"},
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
    """As tests/support/fakes/nvml_recording.c reads them."""
    c_library.answers(PLAYED / node, words)


def _patch_nodes(changes: list[dict[str, str]]) -> None:
    """Kubernetes' own way to have a resource without a device plugin."""
    for node in (FIRST, *OTHERS):
        kubectl("patch", "node", node, "--subresource=status", "--type=json", "-p", json.dumps(changes))


@contextmanager
def two_ranks_and_a_clock() -> Iterator[Site]:
    """That of the operator, which `set_clock` sets."""
    PLAYED.mkdir(exist_ok=True)
    c_library.build(ROOT / "tests/support/fakes/clock_offset.c", PLAYED / "clock_off.so")
    c_library.answers(PLAYED / "off", "0")
    environment = {"LD_PRELOAD": "/played/clock_off.so", "CLOCK_OFF": "/played/off"}
    container = {
        "name": "operator",
        "env": [{"name": name, "value": value} for name, value in environment.items()],
        "volumeMounts": [{"name": "played", "mountPath": "/played"}],
    }
    volume = {"name": "played", "hostPath": {"path": str(PLAYED)}}
    body = {"spec": {"template": {"spec": {"containers": [container], "volumes": [volume]}}}}
    kubectl("patch", *OPERATOR, "-p", json.dumps(body))
    try:
        operator_runs()
        yield {}
    finally:
        kubectl("rollout", "undo", *OPERATOR)
        operator_runs()


def set_clock(seconds_off: int) -> None:
    """Until the operator writes the new time into its Lease."""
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
