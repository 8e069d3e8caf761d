"""Generation, execution and shrinking of seeded fault scenarios for jobs of one to four pods."""

from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from functools import partial
from random import Random

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from tests.sim.cluster import Cluster, make_spec
from tests.sim.faults import FAULTS, FROM_OUTSIDE, Fault, store_outage, strike
from tests.sim.invariants import Violation

LIMIT_SECONDS = 900.0
STEPS = 60
FAULTS_AT_MOST = 7
FAULTS_UNTIL_SECONDS = 40.0
TIMEOUTS = {"stepSeconds": 5, "compileSeconds": 100}
"""The compile timeout is long because some faults block the rendezvous for a minute."""


@dataclass(frozen=True)
class Story:
    """A job configuration and a fault schedule. Each fault picks its target when it is injected."""

    seed: int
    nodes: int
    peers: int = 0
    spares: int = 0
    spare_nodes: int = 0
    too_small: bool = False
    memory_every: int = 1
    upload_seconds: tuple[float, float] = (0.1, 0.6)
    earlier_run: bool = False
    faults: tuple[tuple[float, Fault], ...] = ()
    """The faults, each with its injection time in seconds."""

    def __str__(self) -> str:
        settings = ", ".join(f"{one.name} {getattr(self, one.name)}" for one in fields(self) if one.name != "faults")
        return "\n".join([settings, *(f"{at:8.2f} {fault.__name__}" for at, fault in self.faults)])

    def begin(self) -> Cluster:
        watchdog = {"spares": self.spares, "timeouts": TIMEOUTS}
        spec = make_spec(nodes=self.nodes, steps=STEPS, peers=self.peers, watchdog=watchdog)
        cluster = Cluster(seed=self.seed, spec=spec)
        cluster.spare_nodes, cluster.too_small = self.spare_nodes, self.too_small
        cluster.memory_every, cluster.upload_seconds = self.memory_every, self.upload_seconds
        if self.earlier_run:
            cluster.hold_an_earlier_run(steps=(6, 12, 18))
        for at, fault in self.faults:
            cluster.clock.after(at, partial(strike, cluster, fault))
        return cluster


def drawn(seed: int) -> Story:
    chance = Random(seed)
    faults: list[tuple[float, Fault]] = [(chance.uniform(0, 6), store_outage)] if chance.random() < 0.25 else []
    faults += [
        (chance.uniform(1, FAULTS_UNTIL_SECONDS), chance.choice(FAULTS))
        for _ in range(chance.randint(0, FAULTS_AT_MOST))
    ]
    return Story(
        seed=seed,
        nodes=1 if seed % 8 == 7 else 2 + seed % 3,
        peers=seed // 2 % 2,
        spares=seed // 7 % 3,
        spare_nodes=seed // 3 % 3,
        too_small=seed % 5 == 0,
        memory_every=chance.choice((1, 2, 6, 6)),
        upload_seconds=chance.choice(((0.1, 0.6), (0.3, 2.5))),
        earlier_run=chance.random() < 0.25,
        faults=tuple(sorted((*faults, *_from_outside(chance, seed % 2 * 3)), key=lambda one: one[0])),
    )


def _from_outside(chance: Random, at_most: int) -> Iterator[tuple[float, Fault]]:
    for _ in range(chance.randint(0, at_most)):
        yield chance.uniform(1, FAULTS_UNTIL_SECONDS), chance.choice(FROM_OUTSIDE)


def begin(seed: int) -> Cluster:
    return drawn(seed).begin()


def go_on(cluster: Cluster) -> None:
    """Run until the job finishes. Raise Violation unless it completes or fails for a valid reason."""
    cluster.clock.run(LIMIT_SECONDS, lambda: cluster.status.state in (State.COMPLETE, State.FAILED))
    if cluster.status.state is not State.COMPLETE and not is_right_to_fail(cluster):
        raise Violation(f"ended as {cluster.status.state}: {cluster.status.reason} {cluster.status.message}")


def is_right_to_fail(cluster: Cluster) -> bool:
    """Return whether enough faults were injected to justify a CrashLoop or Diverged failure."""
    if cluster.status.reason == Reason.DIVERGED:
        return len(cluster.poisoned) >= 3
    return cluster.status.reason == Reason.CRASH_LOOP and len(cluster.truth.causes) >= 3


def what_is_wrong(cluster: Cluster) -> str | None:
    """Run a scenario and return its invariant violation with the event log, or None if it passes."""
    try:
        go_on(cluster)
    except Violation as violation:
        return f"seed {cluster.seed}: {violation}\n{cluster.tell_story()}"
    return None


def shortest(story: Story) -> Story:
    """Shrink a failing scenario until any further simplification makes it pass."""
    for simpler in _simpler(story):
        if what_is_wrong(simpler.begin()) is not None:
            return shortest(simpler)
    return story


def _simpler(story: Story) -> Iterator[Story]:
    for number in range(len(story.faults)):
        yield replace(story, faults=story.faults[:number] + story.faults[number + 1 :])
    plain = Story(seed=story.seed, nodes=2)
    for one in fields(Story):
        simple = getattr(plain, one.name)
        if one.name != "faults" and getattr(story, one.name) != simple:
            yield replace(story, **{one.name: simple})


def told_short(seed: int) -> str | None:
    """Run a seed and describe its minimal failing scenario, or return None if it passes."""
    if what_is_wrong(begin(seed)) is None:
        return None
    story = shortest(drawn(seed))
    return f"{story}\n{what_is_wrong(story.begin())}"
