"""Generation, execution and shrinking of seeded fault scenarios for jobs of one to four pods.

One generator draws all scenarios. Each has a job and some of the common faults, and then gets a random subset of
FEATURES, so that every combination of features occurs. A feature has its own random numbers: adding one does not change
what the others draw. Tests that rely on a particular seed name its features, which keeps that scenario the same.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, fields, replace
from functools import partial
from random import Random

from ciuic_api.reasons import Reason
from ciuic_api.spec.job import CleanPodPolicy
from ciuic_api.spec.scheduling import DEFAULT_RELEASE_AFTER_SECONDS
from ciuic_api.spec.watchdog import Watchdog
from ciuic_api.status.job import TERMINAL, State
from ciuic_api.wire.messages import Tier
from tests.sim.cluster import Cluster, Workload, make_spec
from tests.sim.faults import (
    EXTERNAL_EVENTS,
    FAULTS,
    Fault,
    block_all_volumes,
    block_volume,
    break_container,
    break_forks,
    break_load,
    change_image,
    change_resources,
    delete_pod,
    fail_node,
    fill_store,
    flag_node,
    inject_fault,
    long_store_outage,
    make_invalid_edit,
    plant_bug,
    stick_pod,
    store_outage,
    suspend,
)
from tests.sim.invariants import Violation
from tests.sim.kueue import EVICTION_SECONDS, QueuedCluster, delete_workload, preempt_and_fill_queue, preempt_job

LIMIT_SECONDS = 900.0
STEPS = 60
LONG_STEPS = 800
"""A job of this length still trains when its uploads have been failing for five minutes."""
EVICTIONS = (preempt_job, preempt_and_fill_queue, delete_workload)
MAX_FAULTS = 7
FAULTS_UNTIL_SECONDS = 40.0
TIMEOUTS = {"stepSeconds": 5, "compileSeconds": 100}
"""The compile timeout is long because some faults block the rendezvous for a minute."""


@dataclass(frozen=True)
class Scenario:
    """A job configuration and a fault schedule. Each fault picks its target when it is injected."""

    seed: int
    nodes: int
    workload: Workload = Workload.TRAINER
    saves_on_sigterm: bool = True
    makes_automatic_saves: bool = False
    max_restarts: int = Watchdog().restarts.max
    peers: int = 0
    spares: int = 0
    spare_nodes: int = 0
    too_small: bool = False
    memory_every: int = 1
    upload_seconds: tuple[float, float] = (0.1, 0.6)
    earlier_run: bool = False
    steps: int = STEPS
    has_queue: bool = False
    has_gang: bool = False
    keeps_finished_pods: bool = False
    honors_grace_period: bool = False
    min_nodes: int | None = None
    release_after_seconds: int = DEFAULT_RELEASE_AFTER_SECONDS
    faults: tuple[tuple[float, Fault], ...] = ()
    """The faults, each with its injection time in seconds."""

    def __str__(self) -> str:
        settings = ", ".join(
            f"{item.name} {getattr(self, item.name)}" for item in fields(self) if item.name != "faults"
        )
        return "\n".join([settings, *(f"{at:8.2f} {fault.__name__}" for at, fault in self.faults)])

    def add_faults(self, rng: Random, *faults: Fault) -> "Scenario":
        """Return the scenario with more faults at random times."""
        return replace(
            self, faults=(*self.faults, *((rng.uniform(1, FAULTS_UNTIL_SECONDS), fault) for fault in faults))
        )

    def start(self) -> Cluster:
        watchdog = {"spares": self.spares, "timeouts": TIMEOUTS, "restarts": {"max": self.max_restarts}}
        elastic = {"minNodes": self.min_nodes, "shrinkAfterSeconds": 5, "growAfterSeconds": 3}
        spec = make_spec(
            nodes=self.nodes,
            steps=self.steps * (2 if self.min_nodes else 1),
            peers=self.peers,
            workload=self.workload,
            watchdog=watchdog,
            elastic=elastic if self.min_nodes else None,
            scheduling={
                "releaseAfterSeconds": self.release_after_seconds,
                "gangScheduler": "Volcano" if self.has_gang else None,
            },
            runPolicy={"cleanPodPolicy": "None" if self.keeps_finished_pods else "Running"},
        )
        if self.has_queue or self.has_gang:
            cluster: Cluster = QueuedCluster(seed=self.seed, spec=spec, queue="team" if self.has_queue else None)
        else:
            cluster = Cluster(seed=self.seed, spec=spec)
        cluster.script_steps = self.steps
        cluster.saves_on_sigterm = self.saves_on_sigterm
        cluster.makes_automatic_saves = self.makes_automatic_saves
        cluster.honors_grace_period = self.honors_grace_period
        cluster.spare_nodes = self.spare_nodes
        cluster.too_small = self.too_small
        cluster.memory_every = self.memory_every
        cluster.upload_seconds = self.upload_seconds
        if self.earlier_run:
            cluster.add_previous_run(steps=(6, 12, 18))
        for at, fault in self.faults:
            cluster.clock.after(at, partial(inject_fault, cluster, fault))
        return cluster


def _draw_common_scenario(seed: int) -> Scenario:
    rng = Random(seed)
    faults: list[tuple[float, Fault]] = [(rng.uniform(0, 6), store_outage)] if rng.random() < 0.25 else []
    faults += [(rng.uniform(1, FAULTS_UNTIL_SECONDS), rng.choice(FAULTS)) for _ in range(rng.randint(0, MAX_FAULTS))]
    return Scenario(
        seed=seed,
        nodes=1 if seed % 8 == 7 else 2 + seed % 3,
        peers=seed // 2 % 2,
        spares=seed // 7 % 3,
        spare_nodes=seed // 3 % 3,
        too_small=seed % 5 == 0,
        memory_every=rng.choice((1, 2, 6, 6)),
        upload_seconds=rng.choice(((0.1, 0.6), (0.3, 2.5))),
        earlier_run=rng.random() < 0.25,
        faults=tuple(sorted((*faults, *_draw_external_events(rng, seed % 2 * 3)), key=lambda item: item[0])),
    )


def add_script(scenario: Scenario, rng: Random) -> Scenario:
    """Run a custom script, and drain one of its pods."""
    scenario = replace(scenario, workload=Workload.DIRECTORY_SCRIPT, saves_on_sigterm=rng.random() < 0.7)
    return scenario.add_faults(rng, rng.choice((delete_pod, suspend)))


def add_queue(scenario: Scenario, rng: Random) -> Scenario:
    evictions = rng.choices(EVICTIONS, k=rng.randint(0, 2))
    return replace(scenario, has_queue=True, keeps_finished_pods=rng.random() < 0.3).add_faults(rng, *evictions)


def add_gang(scenario: Scenario, _rng: Random) -> Scenario:
    return replace(scenario, has_gang=True)


def add_shortage(scenario: Scenario, rng: Random) -> Scenario:
    """Fail nodes while no other is free, so that the job must wait, shrink or release its pods."""
    nodes = max(2, scenario.nodes)
    is_elastic = scenario.workload is Workload.TRAINER and rng.random() < 0.7
    scenario = replace(scenario, nodes=nodes, spare_nodes=0, min_nodes=rng.randrange(1, nodes) if is_elastic else None)
    if not scenario.has_queue and not scenario.has_gang:
        scenario = replace(scenario, release_after_seconds=rng.choice((8, 20)))
    return scenario.add_faults(rng, *[fail_node] * rng.randint(1, 2))


def add_edits(scenario: Scenario, rng: Random) -> Scenario:
    return scenario.add_faults(rng, *rng.choices((change_resources, make_invalid_edit), k=rng.randint(1, 2)))


def add_bad_hardware(scenario: Scenario, rng: Random) -> Scenario:
    return scenario.add_faults(rng, *rng.choices((flag_node, break_container), k=rng.randint(1, 2)))


def add_grace_periods(scenario: Scenario, _rng: Random) -> Scenario:
    return replace(scenario, honors_grace_period=True)


def add_permanent_fault(scenario: Scenario, rng: Random) -> Scenario:
    """Add a fault that never ends by itself.

    An update makes a stuck pod matter, because it needs all pods to be gone.
    """
    faults = rng.choice(((block_volume,), (block_all_volumes,), (stick_pod,), (stick_pod, change_image)))
    return scenario.add_faults(rng, *faults)


def add_long_store_fault(scenario: Scenario, rng: Random) -> Scenario:
    """Make the store unreachable or full for minutes.

    Sometimes the job trains throughout, and the faults are spread out.
    """
    if rng.random() < 0.3:
        stretch = LONG_STEPS / STEPS
        scenario = replace(scenario, steps=LONG_STEPS, faults=tuple((at * stretch, f) for at, f in scenario.faults))
    return scenario.add_faults(rng, rng.choice((long_store_outage, long_store_outage, fill_store)))


def add_bug(scenario: Scenario, rng: Random) -> Scenario:
    """Make the job reach its limit. The limit is usually low, because long waits are expensive to simulate."""
    return replace(scenario, max_restarts=rng.choice((3, 3, 4, 6))).add_faults(rng, plant_bug)


def add_automatic_saves(scenario: Scenario, _rng: Random) -> Scenario:
    return replace(scenario, makes_automatic_saves=scenario.workload is not Workload.TRAINER)


def add_failed_resumes(scenario: Scenario, rng: Random) -> Scenario:
    if scenario.workload is Workload.TRAINER:
        return scenario
    return scenario.add_faults(rng, *rng.choices((break_load, break_forks), k=rng.randint(1, 2)))


Feature = Callable[[Scenario, Random], Scenario]
FEATURES: dict[Feature, float] = {
    add_script: 0.35,
    add_queue: 0.35,
    add_gang: 0.2,
    add_shortage: 0.3,
    add_edits: 0.3,
    add_bad_hardware: 0.3,
    add_grace_periods: 0.4,
    add_permanent_fault: 0.12,
    add_long_store_fault: 0.2,
    add_bug: 0.15,
    add_automatic_saves: 0.5,
    add_failed_resumes: 0.5,
}
"""The probability of each feature. They are applied in this order."""


def draw_features(seed: int) -> list[Feature]:
    rng = Random(f"{seed} features")
    return [feature for feature, probability in FEATURES.items() if rng.random() < probability]


def generate_scenario(seed: int, features: Sequence[Feature] | None = None) -> Scenario:
    """Draw a scenario with the given features, or with random ones."""
    scenario = _draw_common_scenario(seed)
    for feature in draw_features(seed) if features is None else features:
        scenario = feature(scenario, Random(f"{seed} {feature.__name__}"))
    return scenario


def _draw_external_events(rng: Random, at_most: int) -> Iterator[tuple[float, Fault]]:
    for _ in range(rng.randint(0, at_most)):
        yield rng.uniform(1, FAULTS_UNTIL_SECONDS), rng.choice(EXTERNAL_EVENTS)


def run_to_completion(cluster: Cluster) -> None:
    """Run until the job finishes.

    Raise Violation unless it completes, fails for a valid reason or needs help and says so.
    """

    def has_ended() -> bool:
        return cluster.status.state in TERMINAL or is_beyond_help(cluster)

    cluster.clock.run(LIMIT_SECONDS, has_ended)
    if cluster.has_lasting_fault or cluster.bug is not None or cluster.status.failures_without_progress > 3:
        cluster.clock.run(4 * LIMIT_SECONDS, has_ended)
    if cluster.status.state is not State.COMPLETE and not is_failure_justified(cluster) and not is_beyond_help(cluster):
        raise Violation(f"ended as {cluster.status.state}: {cluster.status.reason} {cluster.status.message}")


def check_quota_is_returned(cluster: Cluster) -> None:
    """Check that a finished job gives back its quota.

    If it keeps its pods on purpose, it must do so after an eviction.
    """
    if cluster.status.state not in TERMINAL or not cluster.holds_quota:
        return
    if cluster.spec.run_policy.clean_pod_policy is CleanPodPolicy.NONE:
        inject_fault(cluster, cluster.random.choice((preempt_job, delete_workload)))
    cluster.clock.run(
        cluster.clock.now + 2 * EVICTION_SECONDS,
        lambda: not cluster.holds_quota or cluster.status.state not in TERMINAL,
    )
    if cluster.holds_quota and cluster.status.state in TERMINAL:
        raise Violation("the job has finished, but keeps its quota")


def is_beyond_help(cluster: Cluster) -> bool:
    """Return whether the job has alerted about a blocked volume, and replacing its pod is useless or would lose
    progress."""
    if not cluster.alerts.get(Reason.WAIT_OVERDUE):
        return False
    newest = cluster.status.last_checkpoint
    is_unsaved = newest is not None and newest.tier != Tier.STORE
    is_blocked = any(
        actor.is_volume_blocked and not cluster.pods[uid].deleting for uid, actor in cluster.actors.items()
    )
    return is_blocked and (bool(cluster.blocked_nodes) or is_unsaved)


def is_failure_justified(cluster: Cluster) -> bool:
    """Return whether enough faults were injected to justify the job's failure."""
    if cluster.status.reason == Reason.DIVERGED:
        return len(cluster.poisoned) >= 3
    if cluster.status.reason == Reason.RESTART_LIMIT_EXCEEDED:
        return len(cluster.invariants.causes) > (cluster.spec.watchdog or Watchdog()).restarts.max
    return False


def find_violation(cluster: Cluster) -> str | None:
    """Run a scenario and return its invariant violation with the event log, or None if it passes."""
    try:
        run_to_completion(cluster)
        check_quota_is_returned(cluster)
    except Violation as violation:
        return f"seed {cluster.seed}: {violation}\n{cluster.format_log()}"
    return None


def shrink(scenario: Scenario) -> Scenario:
    """Shrink a failing scenario until any further simplification makes it pass."""
    for simpler in _simplify(scenario):
        if find_violation(simpler.start()) is not None:
            return shrink(simpler)
    return scenario


def _simplify(scenario: Scenario) -> Iterator[Scenario]:
    for number in range(len(scenario.faults)):
        yield replace(scenario, faults=scenario.faults[:number] + scenario.faults[number + 1 :])
    has_evictions = any(fault in EVICTIONS for _, fault in scenario.faults)
    plain = Scenario(seed=scenario.seed, nodes=2, has_queue=has_evictions)
    for item in fields(Scenario):
        simple = getattr(plain, item.name)
        if item.name == "nodes" and (scenario.min_nodes or 0) >= simple:
            continue
        if item.name != "faults" and getattr(scenario, item.name) != simple:
            yield replace(scenario, **{item.name: simple})


def describe_minimal_failure(scenario: Scenario) -> str | None:
    """Run a scenario and describe its simplest failing variant, or return None if it passes."""
    if find_violation(scenario.start()) is None:
        return None
    scenario = shrink(scenario)
    return f"{scenario}\n{find_violation(scenario.start())}"
