"""Quiet agents save most reports and passes, and every fault is found as early as with reports at the full rate."""

from collections.abc import Callable

import pytest

from ciuic_api.status.job import State
from ciuic_operator.planner.lifecycle import running
from tests.sim.cluster import Cluster, make_spec
from tests.sim.pod import SimulatedPod

TOLERANCE_SECONDS = 1.0
"""The two runs differ in their random delays, and in the phase of the agents' ticks."""


def start_training(seed: int = 1) -> Cluster:
    spec = make_spec(4, 100_000, watchdog={"timeouts": {"stepSeconds": 20}})
    cluster = Cluster(seed=seed, spec=spec, memory_every=10_000, persist_every=10_000)
    cluster.clock.run(60, lambda: cluster.status.state is State.RUNNING)
    for actor in cluster.actors.values():
        actor.compute_seconds = 0.4
    cluster.clock.run(cluster.clock.now + 35 + 7 * seed, lambda: False)
    return cluster


def lose(cluster: Cluster, actor: SimulatedPod) -> None:
    actor.kill()


def hang(cluster: Cluster, actor: SimulatedPod) -> None:
    assert actor.ranks is not None
    actor.ranks.hangs_at = "team/train.py:40 main"


def crash(cluster: Cluster, actor: SimulatedPod) -> None:
    actor.kill_rank()


def slow_down(cluster: Cluster, actor: SimulatedPod) -> None:
    actor.compute_seconds *= 1.4


def measure_detection_seconds(seed: int, fault: Callable[[Cluster, SimulatedPod], None]) -> float:
    cluster = start_training(seed)
    started_at = cluster.clock.now
    cluster.record_fault()
    fault(cluster, max(cluster.actors.values(), key=lambda actor: actor.slot))
    cluster.clock.run(started_at + 100, lambda: cluster.status.attempt > 1 or cluster.status.slow_rank is not None)
    return cluster.clock.now - started_at


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("fault", [lose, hang, crash, slow_down])
def test_fault_is_found_as_early_as_at_the_full_rate(
    monkeypatch: pytest.MonkeyPatch, seed: int, fault: Callable[[Cluster, SimulatedPod], None]
) -> None:
    quiet_seconds = measure_detection_seconds(seed, fault)
    monkeypatch.setattr(running, "find_idle_limit", lambda world, status: 0.0)
    # At the full rate, the simulation plans at once what the operator polls for every 5 s.
    allowed_seconds = running.RECHECK_SECONDS if fault is slow_down else TOLERANCE_SECONDS
    assert quiet_seconds <= measure_detection_seconds(seed, fault) + allowed_seconds < 50


def test_healthy_job_costs_few_reports_and_passes() -> None:
    cluster = start_training()
    cluster.received_reports = cluster.passes = 0
    step = cluster.status.highest_step
    cluster.clock.run(cluster.clock.now + 300, lambda: False)
    assert cluster.passes <= 6 and cluster.received_reports <= 300 / 4 + 3 * 300 / 30 + 4
    assert cluster.status.attempt == 1 and cluster.status.highest_step > step + 400 and not cluster.status.warnings
