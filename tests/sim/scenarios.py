"""Generation, execution and shrinking of seeded fault scenarios for jobs of one to four pods."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace
from functools import partial
from random import Random

from ciuic_api.reasons import Reason
from ciuic_api.spec.scheduling import DEFAULT_RELEASE_AFTER_SECONDS
from ciuic_api.status.job import TERMINAL, State
from ciuic_api.wire.messages import Tier
from tests.sim.cluster import Cluster, Workload, make_spec
from tests.sim.faults import (
    EXTERNAL_EVENTS,
    FAULTS,
    Fault,
    block_all_volumes,
    block_volume,
    change_image,
    delete_pod,
    fail_node,
    inject_fault,
    stick_pod,
    store_outage,
    suspend,
)
from tests.sim.invariants import Violation

LIMIT_SECONDS = 900.0
STEPS = 60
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
    peers: int = 0
    spares: int = 0
    spare_nodes: int = 0
    too_small: bool = False
    memory_every: int = 1
    upload_seconds: tuple[float, float] = (0.1, 0.6)
    earlier_run: bool = False
    cluster_type: type[Cluster] = Cluster
    min_nodes: int | None = None
    release_after_seconds: int = DEFAULT_RELEASE_AFTER_SECONDS
    faults: tuple[tuple[float, Fault], ...] = ()
    """The faults, each with its injection time in seconds."""

    def __str__(self) -> str:
        settings = ", ".join(
            f"{item.name} {getattr(self, item.name)}" for item in fields(self) if item.name != "faults"
        )
        return "\n".join([settings, *(f"{at:8.2f} {fault.__name__}" for at, fault in self.faults)])

    def start(self) -> Cluster:
        watchdog = {"spares": self.spares, "timeouts": TIMEOUTS}
        elastic = {"minNodes": self.min_nodes, "shrinkAfterSeconds": 5, "growAfterSeconds": 3}
        spec = make_spec(
            nodes=self.nodes,
            steps=STEPS * (2 if self.min_nodes else 1),
            peers=self.peers,
            workload=self.workload,
            watchdog=watchdog,
            elastic=elastic if self.min_nodes else None,
            scheduling={"releaseAfterSeconds": self.release_after_seconds},
        )
        cluster = self.cluster_type(
            seed=self.seed, spec=spec, script_steps=STEPS, saves_on_sigterm=self.saves_on_sigterm
        )
        cluster.spare_nodes, cluster.too_small = self.spare_nodes, self.too_small
        cluster.memory_every, cluster.upload_seconds = self.memory_every, self.upload_seconds
        if self.earlier_run:
            cluster.add_previous_run(steps=(6, 12, 18))
        for at, fault in self.faults:
            cluster.clock.after(at, partial(inject_fault, cluster, fault))
        return cluster


def generate_scenario(seed: int) -> Scenario:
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


def generate_shortage_scenario(seed: int) -> Scenario:
    """Add node failures to a scenario. No node is free, so the job must shrink or release its pods."""
    scenario, rng = generate_scenario(seed), Random(-seed)
    nodes = max(2, scenario.nodes)
    failures = [(rng.uniform(0, FAULTS_UNTIL_SECONDS), fail_node) for _ in range(rng.randint(1, 2))]
    return replace(
        scenario,
        nodes=nodes,
        spare_nodes=0,
        min_nodes=rng.randrange(1, nodes) if rng.random() < 0.7 else None,
        release_after_seconds=rng.choice((8, 20)),
        faults=tuple(sorted((*scenario.faults, *failures), key=lambda item: item[0])),
    )


def generate_script_scenario(seed: int) -> Scenario:
    """Run a custom script in a scenario, and drain one of its pods."""
    scenario, rng = generate_scenario(seed), Random(-seed)
    return replace(
        scenario,
        workload=rng.choice((Workload.SNAPSHOT_SCRIPT, Workload.DIRECTORY_SCRIPT, Workload.DIRECTORY_SCRIPT)),
        saves_on_sigterm=rng.random() < 0.7,
        faults=(*scenario.faults, (rng.uniform(1, FAULTS_UNTIL_SECONDS), rng.choice((delete_pod, suspend)))),
    )


def generate_blocked_scenario(seed: int) -> Scenario:
    """Add a fault that never ends by itself to a scenario of any workload."""
    scenario, rng = generate_scenario(seed), Random(-seed)
    fault = (block_volume, stick_pod, block_all_volumes, stick_pod)[seed % 4]
    at = rng.uniform(8, FAULTS_UNTIL_SECONDS / 2)
    faults = [*scenario.faults, (at, fault)]
    if fault is stick_pod:  # An update needs all old pods to be gone.
        faults.append((at + rng.uniform(0, 10), change_image))
    return replace(scenario, workload=rng.choice(list(Workload)), faults=tuple(faults))


def _draw_external_events(rng: Random, at_most: int) -> Iterator[tuple[float, Fault]]:
    for _ in range(rng.randint(0, at_most)):
        yield rng.uniform(1, FAULTS_UNTIL_SECONDS), rng.choice(EXTERNAL_EVENTS)


def start_scenario(seed: int) -> Cluster:
    return generate_scenario(seed).start()


def run_to_completion(cluster: Cluster) -> None:
    """Run until the job finishes. Raise Violation unless it completes, fails for a valid reason or needs help and says so."""
    limit_seconds = LIMIT_SECONDS * (4 if cluster.has_permanent_fault else 1)
    cluster.clock.run(limit_seconds, lambda: cluster.status.state in TERMINAL or is_beyond_help(cluster))
    if cluster.status.state is not State.COMPLETE and not is_failure_justified(cluster) and not is_beyond_help(cluster):
        raise Violation(f"ended as {cluster.status.state}: {cluster.status.reason} {cluster.status.message}")


def is_beyond_help(cluster: Cluster) -> bool:
    """Return whether the job has alerted about a blocked volume, and replacing its pod is useless or would lose progress."""
    if not cluster.alerts.get(Reason.WAIT_OVERDUE):
        return False
    newest = cluster.status.last_checkpoint
    is_unsaved = newest is not None and newest.tier != Tier.STORE
    is_blocked = any(
        actor.is_volume_blocked and not cluster.pods[uid].deleting for uid, actor in cluster.actors.items()
    )
    return is_blocked and (bool(cluster.blocked_nodes) or is_unsaved)


def is_failure_justified(cluster: Cluster) -> bool:
    """Return whether enough faults were injected to justify a CrashLoop or Diverged failure."""
    if cluster.status.reason == Reason.DIVERGED:
        return len(cluster.poisoned) >= 3
    return cluster.status.reason == Reason.CRASH_LOOP and len(cluster.invariants.causes) >= 3


def find_violation(cluster: Cluster) -> str | None:
    """Run a scenario and return its invariant violation with the event log, or None if it passes."""
    try:
        run_to_completion(cluster)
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
    plain = Scenario(seed=scenario.seed, nodes=2, cluster_type=scenario.cluster_type)
    for item in fields(Scenario):
        simple = getattr(plain, item.name)
        if item.name != "faults" and getattr(scenario, item.name) != simple:
            yield replace(scenario, **{item.name: simple})


def describe_minimal_failure(seed: int, generate: Callable[[int], Scenario] = generate_scenario) -> str | None:
    """Run a seed and describe its minimal failing scenario, or return None if it passes."""
    if find_violation(generate(seed).start()) is None:
        return None
    scenario = shrink(generate(seed))
    return f"{scenario}\n{find_violation(scenario.start())}"
