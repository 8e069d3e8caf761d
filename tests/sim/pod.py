"""A simulated pod that runs the real supervisor with fake ranks, memory tier and uploads."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ciuic_api.names import SPARE
from ciuic_api.wire.lineage import CheckpointId, Skip, find_fork_steps
from ciuic_api.wire.messages import (
    AGENT_RESTARTED,
    RANKS_REMAIN,
    AgentFailure,
    AgentState,
    Diagnostics,
    Directive,
    Listener,
    Owner,
    PeerHealth,
    Preflight,
    RankState,
    Report,
    RestoreFailure,
    Rollback,
    RunState,
    Stack,
    Tier,
    UploadState,
)
from ciuic_api.wire.phases import Phase
from ciuic_trainer.agent import supervisor
from ciuic_trainer.agent.supervisor import Facts, SupervisorState
from tests.sim.uploader import Uploading, within
from tests.support import builders

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

STEP_SECONDS = 0.5
MEMORY_COPIES = 3
CHECK_SECONDS = 0.3
COPY_SECONDS = 0.3
"""The delay before replication to a peer starts, and also its maximum duration."""
COLLECTIVE = "torch/distributed/distributed_c10d.py:2501 all_reduce"
"""The stack frame in which ranks wait for their peers."""
LOOK_SECONDS = (0.05, 0.6)
LOAD_SECONDS = (0.5, 1.5)


@dataclass
class Ranks:
    """The processes of one attempt in this pod (one rank is enough)."""

    attempt: int
    step: int
    alive: bool = True
    exit_code: int | None = None
    ready: bool = False
    """Whether the rank has loaded its state and can join collectives."""
    phase: Phase = Phase.COMPILE
    """The phase stays COMPILE until all ranks complete the first step."""
    moved_at: float = 0.0
    left_out: frozenset[Skip] = frozenset()
    """The skipped sample ranges. The simulation uses one sample per step."""
    rollback: Rollback | None = None
    hangs_at: str = ""
    """The stack frame in which the rank hangs, or an empty string if it is healthy."""


@dataclass
class Actor:
    cluster: Cluster
    uid: str
    slot: int
    incarnation: int
    local: SupervisorState = field(default_factory=SupervisorState)
    directive: Directive | None = None
    ranks: Ranks | None = None
    leftovers: int = 0
    memory: set[CheckpointId] = field(default_factory=set)
    kept: set[CheckpointId] = field(default_factory=set)
    """Replicas of the previous slot's snapshots."""
    kept_due: set[CheckpointId] = field(default_factory=set)
    """Replicas whose upload was still pending when they were made."""
    started: int = 0
    """The last started attempt. It is stored in the memory tier and survives container restarts."""
    restored: CheckpointId | None = None
    restore_failed: RestoreFailure | None = None
    restoring: CheckpointId | None = None
    run: RunState | None = None
    claimed: int = 0
    checked: bool = False
    sequence: int = 0
    life: int = 0
    gone: bool = False
    neighbours: dict[int, float] = field(default_factory=dict)
    """The seconds for which each peer, by incarnation, has been unreachable."""
    told: tuple[object, ...] = ()
    copy_seconds: tuple[float, float] = (0.0, 0.3)
    """The range of snapshot durations. A fault can occur when only some slots have finished."""
    upload_seconds: tuple[float, float] = field(init=False)
    uploading: Uploading = field(init=False)

    def __post_init__(self) -> None:
        self.upload_seconds = self.cluster.upload_seconds
        self.uploading = Uploading(self)

    def boot(self) -> None:
        """Start or restart the agent process."""
        self.life += 1
        self.local = supervisor.boot(self.started, self.cluster.clock.now)
        self.directive, self.ranks, self.run, self.claimed = None, None, None, 0
        self.restored, self.restore_failed, self.restoring, self.sequence = None, None, None, 0
        self.neighbours = {}
        self.uploading.reboot()
        self._check()
        if self.slot == 0:
            self.later(self.cluster.random.uniform(*LOOK_SECONDS), lambda: self._look(self.local.attempt))
        self._tick(self.life)

    @property
    def boot_id(self) -> str:
        return f"{self.uid}/{self.life}"

    def _check(self) -> None:
        """Simulate the preflight checks and snapshot verification."""
        self.checked = False

        def known() -> None:
            self.checked = True

        self.later(self.cluster.random.uniform(0.1, CHECK_SECONDS), known)

    def later(self, seconds: float, what: Callable[[], None]) -> None:
        """Schedule a callback that is dropped if the agent exits or restarts first."""
        life = self.life

        def call() -> None:
            if not self.gone and self.life == life:
                what()
                self.act()

        self.cluster.clock.after(seconds, call)

    def _tick(self, life: int) -> None:
        if self.gone or self.life != life:
            return
        if self.slot == 0 and self.run is not None:
            self._look(self.local.attempt)
        self._ping()
        self.act()
        self.send()
        self.cluster.clock.after(1.0, lambda: self._tick(life))

    def _ping(self) -> None:
        reached = {other.incarnation for other in self.cluster.neighbours(self)}
        given_up = self.uid in self.cluster.unreachable
        reaches = not given_up and (bool(reached) or self.uid not in self.cluster.network.cut)
        self.cluster.truth.reach(self.uid, reaches, self.cluster.clock.now)
        known = self.neighbours
        self.neighbours = {
            one.incarnation: 0.0 if one.incarnation in reached else known.get(one.incarnation, 0.0) + 1.0
            for one in (self.directive.peers if self.directive is not None else ())
            if one.listener is not None or one.incarnation in known
        }

    def _keep_copies(self) -> None:
        """Replicate the previous slot's newest snapshot if both pods run the same attempt."""
        before, ranks, directive = self.cluster.beside(self, -1), self.ranks, self.directive
        if before is None or ranks is None or directive is None or not before.memory:
            return
        newest = max(before.memory)

        def copied() -> None:
            if self.ranks is ranks and self.local.attempt == ranks.attempt and newest in before.memory:
                self.kept = {*sorted(self.kept)[-1:], newest}
                if newest in before.uploading.pending:
                    self.kept_due.add(newest)

        same = before.directive is not None and before.directive.token == directive.token
        if same and ranks.attempt == directive.attempt and newest not in self.kept:
            self.later(self.cluster.random.uniform(0.0, COPY_SECONDS), copied)

    # --- directives

    def hear(self, directive: Directive) -> None:
        if self.gone or self.slot != SPARE == directive.slot:
            return
        if self.slot != directive.slot == 0:
            self.later(self.cluster.random.uniform(*LOOK_SECONDS), lambda: self._look(self.local.attempt))
        self.slot = directive.slot
        if self.directive is None or directive.attempt >= self.directive.attempt:
            self.directive = directive
            if directive.attempt == self.local.attempt:
                self.uploading.confirm(directive, self.cluster.clock.now)
            if self.life > 1:
                self.uploading.resume(directive, self.local.attempt)
            if directive.save is not None:
                self.uploading.save(directive.save)
        self.act()

    def act(self) -> None:
        """Step the supervisor and apply its effects until its state is stable."""
        for _ in range(4):
            before = self.local
            facts = Facts(
                ranks_alive=1 if self.ranks is not None and self.ranks.alive else 0,
                leftovers=self.leftovers,
                restored=self.restored,
                restore_failed=self.restore_failed is not None,
                uploads_done=self.uploading.done,
                unsaved=self.uploading.unsaved,
            )
            self.local, effects = supervisor.step(self.local, self.directive, facts, self.cluster.clock.now)
            for effect in effects:
                self.carry_out(effect)
            if self.gone or (self.local == before and not effects):
                break
        if not self.gone and self._worth_telling() != self.told:
            self.told = self._worth_telling()
            self.send()

    def _worth_telling(self) -> tuple[object, ...]:
        """Return the state whose changes are reported immediately rather than with the next heartbeat."""
        exit_code = self.ranks.exit_code if self.ranks is not None else None
        asked = self.directive.diagnostics_request_id if self.directive is not None else 0
        return self.local, exit_code, self.restore_failed, self.checked, self.run, self.uploading.done, asked

    def carry_out(self, effect: supervisor.Effect) -> None:
        match effect:
            case supervisor.Kill():
                if self.ranks is not None and self.ranks.alive:
                    self.ranks.alive, self.ranks.exit_code = False, -9
                self.leftovers = 0
            case supervisor.Terminate():
                asked = self.ranks
                self.later(0.4, lambda: self._stop_gracefully(asked))
            case supervisor.Adopt(attempt):
                self.cluster.truth.check_adoption(self, attempt)
                self.ranks, self.restored, self.restore_failed, self.restoring = None, None, None, None
                self._check()
                if self.slot == 0:
                    self.later(self.cluster.random.uniform(*LOOK_SECONDS), lambda: self._look(attempt))
            case supervisor.Restore(directive):
                self._release(directive)
                self._restore(directive)
            case supervisor.Start(directive):
                self._release(directive)
                self._start(directive)
            case supervisor.Exit():
                self.gone = True
                self.cluster.agent_exits(self.uid)

    def _stop_gracefully(self, mine: Ranks | None) -> None:
        """Stop all ranks after the same step if possible, and otherwise only this pod's rank."""
        if mine is None or not mine.alive or mine is not self.ranks:
            return
        actors = [actor for actor in self.cluster.actors.values() if not actor.gone]
        together = [
            (actor, ranks)
            for actor in actors
            if (ranks := actor.ranks) is not None
            and ranks.alive
            and ranks.attempt == mine.attempt
            and not ranks.hangs_at
        ]
        if len(together) < self.cluster.spec.nodes or len({ranks.step for _, ranks in together}) > 1:
            together = [(self, mine)]
        for actor, ranks in together:
            actor._copy(ranks, persist=True)
            ranks.alive, ranks.exit_code = False, 75
        for actor, _ in together:
            if actor is not self:
                actor.act()

    def claim(self) -> bool:
        """Claim the run in S3 if the directive requests it, and return whether this attempt owns it."""
        directive = self.directive
        if directive is None or not directive.claim:
            return False
        if self.claimed < directive.attempt:
            mine = Owner(uid=builders.UID, cluster=builders.CLUSTER, attempt=directive.attempt)
            if not self.cluster.store.claim(mine, directive.take_over):
                return False
            self.claimed = directive.attempt
        return True

    def _look(self, attempt: int) -> None:
        """Scan the run's checkpoints and owner, as slot 0 does."""
        if attempt != self.local.attempt:
            return
        if self.directive is not None and self.directive.attempt == attempt:
            self.claim()
        if self.local.state is not AgentState.RUNNING or self.run is None:
            self.run = self.cluster.store.look(attempt, self.claimed)

    def outdate(self) -> None:
        """Invalidate the last scan of the run after a commit."""
        if self.run is not None:
            self.run = replace(self.run, scanned_attempt=0)

    # --- ranks

    def _release(self, directive: Directive) -> None:
        self.uploading.release(directive, self.cluster.clock.now)
        limits = find_fork_steps(directive.attempt, directive.lineage)
        self.memory = {checkpoint for checkpoint in self.memory if within(checkpoint, limits)}
        self.kept = {checkpoint for checkpoint in self.kept if within(checkpoint, limits)}

    def _restore(self, directive: Directive) -> None:
        assert directive.restore is not None
        wanted = directive.restore.checkpoint
        if wanted in self.memory:
            self.restored = wanted
        elif directive.restore.tier == Tier.PEER and wanted not in self.cluster.store.manifests:
            keeper = self.cluster.beside(self, 1)  # An unreachable peer is retried.
            if keeper is not None and wanted in keeper.kept:
                self.memory.add(wanted)
                self.restored = wanted
                if wanted in keeper.kept_due:
                    self.uploading.add(wanted)
        elif self.restoring != wanted:
            self.restoring = wanted
            self.later(self.cluster.random.uniform(0.3, 2.0), lambda: self._restored_from_store(wanted))

    def _restored_from_store(self, wanted: CheckpointId) -> None:
        store = self.cluster.store
        if self.restoring != wanted:
            return  # another attempt came in between
        if not store.up:
            self.restoring = None  # tried again with the next step of the supervisor
        elif wanted in store.manifests and wanted not in self.cluster.corrupt:
            self.memory.add(wanted)
            self.restored = wanted
        else:
            self.restore_failed = RestoreFailure(checkpoint=wanted, message="checksum")

    def _start(self, directive: Directive) -> None:
        self.cluster.truth.check_start(self.cluster, self, directive)
        self.started = directive.attempt
        step = directive.restore.checkpoint.step if directive.restore else 0
        told = next(link.skips for link in directive.lineage if link.attempt == directive.attempt)
        known = (
            self.cluster.left_out.get(directive.restore.checkpoint, frozenset()) if directive.restore else frozenset()
        )
        self.ranks = ranks = Ranks(
            attempt=directive.attempt, step=step, moved_at=self.cluster.clock.now, left_out=known.union(told)
        )
        self.leftovers = self.cluster.random.choice((0, 0, 1))

        def loaded() -> None:
            ranks.ready, ranks.moved_at = True, self.cluster.clock.now
            if ranks.step >= self.cluster.steps:
                ranks.alive, ranks.exit_code = False, 0  # restored at the end: nothing is left to do

        self.later(self.cluster.random.uniform(*LOAD_SECONDS), loaded)

    def leaves_out(self, step: int) -> bool:
        return self.ranks is not None and any(skip.first <= step < skip.end for skip in self.ranks.left_out)

    def diverge(self, step: int) -> None:
        """Request a rollback to before the diverged step and exit the rank."""
        ranks = self.ranks
        assert ranks is not None
        why = f"the loss diverged at step {step}"
        ranks.rollback = Rollback(message=why, to_step=max(0, step - 2), skip=Skip(first=step - 1, end=step + 1))
        ranks.alive, ranks.exit_code = False, 1
        self.act()

    def completed(self, step: int) -> None:
        """Record a step that all ranks completed, and schedule a snapshot if one is due."""
        ranks = self.ranks
        assert ranks is not None
        ranks.step, ranks.phase, ranks.moved_at = step, Phase.STEP, self.cluster.clock.now
        last = step >= self.cluster.steps
        persist = step % self.cluster.persist_every == 0 or last
        if persist or step % self.cluster.memory_every == 0:
            self.later(self.cluster.random.uniform(*self.copy_seconds), lambda: self._copied(ranks, persist, last))

    def _copied(self, ranks: Ranks, persist: bool, last: bool) -> None:
        if ranks is self.ranks and ranks.alive:
            self._copy(ranks, persist)
            if self.directive is not None and self.directive.token:
                self.later(COPY_SECONDS, self._keep_copies)
            if last:
                ranks.alive, ranks.exit_code = False, 0
            self.cluster.copied(self)

    def _copy(self, ranks: Ranks, persist: bool) -> None:
        checkpoint = CheckpointId(ranks.step, ranks.attempt)
        self.cluster.left_out[checkpoint] = ranks.left_out
        if checkpoint not in self.memory:
            self.memory = {*sorted(self.memory)[1 - MEMORY_COPIES :], checkpoint}
        if persist:
            self.uploading.add(checkpoint)

    # --- faults

    def kill_rank(self) -> bool:
        if self.ranks is None or not self.ranks.alive:
            return False
        self.ranks.alive, self.ranks.exit_code = False, -9
        self.act()
        return True

    def restart_container(self) -> None:
        """Restart the container, which kills the agent and ranks but keeps the memory tier."""
        self.leftovers = 0
        self.boot()

    def terminate(self) -> None:
        if not self.gone:
            self.local = supervisor.terminate(self.local, self.cluster.clock.now)
            self.act()

    def kill(self) -> None:
        self.gone = True
        if self.ranks is not None:
            self.ranks.alive = False

    # --- reports

    def send(self) -> None:
        self.sequence += 1
        if self.uid in self.cluster.unreachable:
            return
        ranks: tuple[RankState, ...] = ()
        if self.ranks is not None:
            state = RankState(
                rank=self.slot,
                phase=self.ranks.phase,
                step=self.ranks.step,
                exit_code=self.ranks.exit_code,
                stalled_seconds=self.cluster.clock.now - self.ranks.moved_at,
            )
            ranks = (state,)
        self.cluster.report(
            self.uid,
            Report(
                boot=self.boot_id,
                sequence=self.sequence,
                incarnation=self.incarnation,
                attempt=self.local.attempt,
                state=self.local.state,
                ranks=ranks,
                failure=self._failure(),
                local_checkpoints=tuple(sorted(self.memory, reverse=True)),
                replica_checkpoints=tuple(sorted(self.kept, reverse=True)),
                run=self.run,
                restore_failed=self.restore_failed,
                preflight=Preflight() if self.checked else None,
                listener=Listener(address=self.uid, certificate=self.boot_id),
                peers=tuple(PeerHealth(incarnation=i, unreachable_seconds=s) for i, s in self.neighbours.items()),
                diagnostics=self._evidence(),
                rollback=self.ranks.rollback if self.ranks is not None else None,
                rendezvous=f"{self.uid}:{29500 + self.local.attempt}",
                upload=UploadState(committed=self.uploading.committed),
                uploads_done=self.uploading.done,
            ),
        )

    def _evidence(self) -> Diagnostics | None:
        """Return stack traces if the current directive requests diagnostics."""
        directive, ranks = self.directive, self.ranks
        if (
            directive is None
            or ranks is None
            or not directive.diagnostics_request_id
            or directive.attempt != ranks.attempt
        ):
            return None
        stack = Stack(rank=self.slot, process_state="S", frames=(ranks.hangs_at or COLLECTIVE,))
        return Diagnostics(attempt=ranks.attempt, request_id=directive.diagnostics_request_id, stacks=(stack,))

    def _failure(self) -> AgentFailure | None:
        if self.local.ranks_remain:
            return AgentFailure(reason=RANKS_REMAIN, message="")
        if self.local.state is AgentState.EXITED and self.ranks is None:
            return AgentFailure(reason=AGENT_RESTARTED, message="the container restarted")
        return None
