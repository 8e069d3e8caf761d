"""A simulated pod that runs the real supervisor with fake ranks, memory tier and uploads."""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import STOPPED_EXIT_CODE, CheckpointId, RestoreFailure, Rollback, Skip
from ciuic_agent import supervisor
from ciuic_agent.supervisor import Facts, SupervisorState
from ciuic_api.names import SPARE
from ciuic_api.wire.lineage import find_fork_steps
from ciuic_api.wire.messages import (
    AGENT_RESTARTED,
    RANKS_REMAIN,
    AgentFailure,
    AgentState,
    CheckpointUse,
    Diagnostics,
    Directive,
    ForkPoint,
    Handoff,
    Listener,
    LoadFailure,
    Owner,
    PeerHealth,
    RankState,
    Report,
    RestoreWait,
    ResumeEvidence,
    RunState,
    Stack,
    Tier,
    UploadState,
)
from ciuic_api.wire.pacing import ReportFilter
from ciuic_api.wire.preflight import Preflight
from tests.sim.uploader import Uploader, is_on_lineage
from tests.support import builders

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

STEP_SECONDS = 0.5
MAX_SNAPSHOTS = 3
CHECK_SECONDS = 0.3
REPLICATION_SECONDS = 0.3
"""The delay before replication to a peer starts, and also its maximum duration."""
COLLECTIVE = "torch/distributed/distributed_c10d.py:2501 all_reduce"
"""The stack frame in which ranks wait for their peers."""
SCAN_SECONDS = (0.05, 0.6)
LOAD_SECONDS = (0.5, 1.5)


class Symptom(enum.Enum):
    EXCEPTION = enum.auto()
    KILL = enum.auto()
    DEADLOCK = enum.auto()


@dataclass(frozen=True)
class Bug:
    """A step that no attempt completes."""

    step: int
    symptom: Symptom


@dataclass
class Ranks:
    """The processes of one attempt in this pod (one rank is enough)."""

    attempt: int
    step: int
    first_step: int = 0
    alive: bool = True
    exit_code: int | None = None
    ready: bool = False
    """Whether the rank has loaded its state and can join collectives."""
    phase: Phase = Phase.COMPILE
    """The phase stays COMPILE until all ranks complete the first step."""
    moved_at: float = 0.0
    skips: frozenset[Skip] = frozenset()
    """The skipped sample ranges. The simulation uses one sample per step."""
    rollback: Rollback | None = None
    hangs_at: str = ""
    """The stack frame in which the rank hangs, or an empty string if it is healthy."""
    has_sigterm: bool = False
    error: str = ""
    load_failure: LoadFailure | None = None


@dataclass
class SimulatedPod:
    cluster: Cluster
    uid: str
    slot: int
    incarnation: int
    local: SupervisorState = field(default_factory=SupervisorState)
    directive: Directive | None = None
    ranks: Ranks | None = None
    leftovers: int = 0
    memory: set[CheckpointId] = field(default_factory=set)
    replicas: set[CheckpointId] = field(default_factory=set)
    """Replicas of the previous slot's snapshots."""
    replicas_to_upload: set[CheckpointId] = field(default_factory=set)
    """Replicas whose upload was still pending when they were made."""
    handoff_slot: int | None = None
    """The slot whose final snapshot this pod began to copy as a spare."""
    directive_at: float = 0.0
    started: int = 0
    """The last started attempt. It is stored in the memory tier and survives container restarts."""
    restored: CheckpointId | None = None
    restore_failed: RestoreFailure | None = None
    restoring: CheckpointId | None = None
    delayed_since: float | None = None
    """When the store first denied this attempt's restore."""
    run: RunState | None = None
    claimed: int = 0
    checked: bool = False
    is_volume_blocked: bool = False
    """Whether every access to the checkpoint volume blocks forever, as on a stale NFS mount. Only uploads report it."""
    broken_boots: float = 0
    """Ranks crash as they start while `boot_count` is at most this. It is infinite if only a new pod helps."""
    sequence: int = 0
    boot_count: int = 0
    gone: bool = False
    peers: dict[int, float] = field(default_factory=dict)
    """The seconds for which each peer, by incarnation, has been unreachable."""
    reports: ReportFilter = field(default_factory=ReportFilter)
    compute_seconds: float = 0.0
    last_reported: tuple[object, ...] = ()
    snapshot_seconds: tuple[float, float] = (0.0, 0.3)
    """The range of snapshot durations. A fault can occur when only some slots have finished."""
    upload_seconds: tuple[float, float] = field(init=False)
    uploader: Uploader = field(init=False)
    nodes: int = field(init=False)
    """The job size for which the snapshots are written."""

    def __post_init__(self) -> None:
        self.upload_seconds = self.cluster.upload_seconds
        self.uploader = Uploader(self)
        self.nodes = self.cluster.spec.nodes

    def boot(self) -> None:
        """Start or restart the agent process."""
        self.boot_count += 1
        self.local = supervisor.boot(self.started, self.cluster.clock.now)
        self.directive = None
        self.ranks = None
        self.run = None
        self.claimed = 0
        self.restored = None
        self.restore_failed = None
        self.restoring = None
        self.sequence = 0
        self.peers = {}
        self.reports = ReportFilter()
        self.uploader.reboot()
        self._check()
        if self.slot == 0:
            self.later(self.cluster.random.uniform(*SCAN_SECONDS), lambda: self._scan_run(self.local.attempt))
        self._tick(self.boot_count)

    @property
    def boot_id(self) -> str:
        return f"{self.uid}/{self.boot_count}"

    def _check(self) -> None:
        """Simulate the preflight checks and snapshot verification."""
        self.checked = False

        def known() -> None:
            self.checked = not self.is_volume_blocked

        self.later(self.cluster.random.uniform(0.1, CHECK_SECONDS), known)

    def later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Schedule a callback that is dropped if the agent exits or restarts first."""
        boot_count = self.boot_count

        def call() -> None:
            if not self.gone and self.boot_count == boot_count:
                callback()
                self.act()

        self.cluster.clock.after(seconds, call)

    def _tick(self, boot_count: int) -> None:
        if self.gone or self.boot_count != boot_count:
            return
        if self.slot == 0 and self.run is not None:
            self._scan_run(self.local.attempt)
        self._ping()
        self.act()
        self.send(is_urgent=False)
        self.cluster.clock.after(1.0, lambda: self._tick(boot_count))

    def _ping(self) -> None:
        reached = {other.incarnation for other in self.cluster.reachable_peers(self)}
        evicted = self.uid in self.cluster.unreachable
        reaches = not evicted and (bool(reached) or self.uid not in self.cluster.network.disconnected)
        self.cluster.invariants.record_reachability(self.uid, reaches, self.cluster.clock.now)
        known = self.peers
        self.peers = {
            peer.incarnation: 0.0 if peer.incarnation in reached else known.get(peer.incarnation, 0.0) + 1.0
            for peer in (self.directive.peers if self.directive is not None else ())
            if peer.listener is not None or peer.incarnation in known
        }

    def _replicate(self) -> None:
        """Replicate the previous slot's newest snapshot if both pods run the same attempt."""
        before = self.cluster.find_peer(self, -1)
        ranks = self.ranks
        directive = self.directive
        if before is None or ranks is None or directive is None or not before.memory:
            return
        if before.incarnation not in {peer.incarnation for peer in directive.peers}:
            return
        newest = max(before.memory)

        def copied() -> None:
            if self.ranks is ranks and self.local.attempt == ranks.attempt and newest in before.memory:
                self.replicas = {*sorted(self.replicas)[-1:], newest}
                if newest in before.uploader.pending:
                    self.replicas_to_upload.add(newest)

        same = before.directive is not None and before.directive.token == directive.token
        if same and ranks.attempt == directive.attempt and newest not in self.replicas:
            self.later(self.cluster.random.uniform(0.0, REPLICATION_SECONDS), copied)

    # --- directives

    def receive_directive(self, directive: Directive) -> None:
        if self.gone or self.slot != SPARE == directive.slot:
            return
        if self.directive is not None and directive.attempt < self.directive.attempt:
            return
        if self.slot != directive.slot == 0:
            self.later(self.cluster.random.uniform(*SCAN_SECONDS), lambda: self._scan_run(self.local.attempt))
        self.slot = directive.slot
        self.directive = directive
        self.directive_at = self.cluster.clock.now
        self._apply_handoff(directive)
        if directive.attempt == self.local.attempt:
            self.uploader.confirm(directive, self.cluster.clock.now)
        if self.boot_count > 1:
            self.uploader.resume(directive, self.local.attempt)
        if directive.save is not None:
            if not directive.run and directive.parent is not None:
                self.uploader.resume(directive, local_attempt=-1)
            self.uploader.save(directive.save)
            if directive.save_replicas:
                self.uploader.save_replica(directive.save)
        self.act()
        if self.reports.follow(directive) and not self.gone:
            self.send()

    def _apply_handoff(self, directive: Directive) -> None:
        handoff = directive.handoff
        slot = handoff.slot if handoff is not None else directive.slot
        if self.handoff_slot is not None and slot not in (SPARE, self.handoff_slot):
            self.memory = set()
            self.handoff_slot = None
        if handoff is not None and handoff.checkpoint not in self.memory:
            self.handoff_slot = handoff.slot
            self.later(REPLICATION_SECONDS, lambda: self._finish_handoff(handoff))

    def _finish_handoff(self, handoff: Handoff) -> None:
        source = self.cluster.actors.get(handoff.source.address)
        directive = self.directive
        if source is None or source.gone or source.directive is None or directive is None:
            return
        is_allowed = directive.handoff == handoff and directive.token == source.directive.token
        if is_allowed and handoff.checkpoint in source.memory and self.cluster.can_communicate((self, source)):
            self.memory = {handoff.checkpoint}
            self.send()

    def act(self) -> None:
        """Step the supervisor and apply its effects until its state is stable."""
        for _ in range(4):
            before = self.local
            facts = Facts(
                ranks_alive=1 if self.ranks is not None and self.ranks.alive else 0,
                leftovers=self.leftovers,
                restored=self.restored,
                restore_failed=self.restore_failed is not None,
                uploads_done=self.uploader.done,
                idle_seconds=self.cluster.clock.now - max(self.directive_at, self.uploader.pending_at or 0.0),
                upload_seconds=self.upload_seconds[1],
                unsaved=self.uploader.unsaved,
                must_restart=self.directive is not None and self.directive.restart_boot == self.boot_id,
            )
            self.local, effects = supervisor.step(self.local, self.directive, facts, self.cluster.clock.now)
            for effect in effects:
                self.apply_effect(effect)
            if self.gone or (self.local == before and not effects):
                break
        if not self.gone and self._urgent_state() != self.last_reported:
            self.last_reported = self._urgent_state()
            self.send()

    def _urgent_state(self) -> tuple[object, ...]:
        """Return the state whose changes are reported immediately rather than with the next heartbeat."""
        exit_code = self.ranks.exit_code if self.ranks is not None else None
        requested = self.directive.diagnostics_request_id if self.directive is not None else 0
        return self.local, exit_code, self.restore_failed, self.checked, self.run, self.uploader.done, requested

    def apply_effect(self, effect: supervisor.Effect) -> None:
        match effect:
            case supervisor.Kill():
                if self.ranks is not None and self.ranks.alive:
                    self.ranks.alive = False
                    self.ranks.exit_code = -9
                self.leftovers = 0
            case supervisor.Terminate():
                requested = self.ranks
                if requested is not None and not requested.has_sigterm:
                    requested.has_sigterm = True
                    self.later(0.4, lambda: self._stop_gracefully(requested))
            case supervisor.Adopt(attempt):
                self.cluster.invariants.check_adoption(self, attempt)
                self.ranks = None
                self.restored = None
                self.restore_failed = None
                self.restoring = None
                self.delayed_since = None
                if self.directive is not None and self.directive.nodes not in (0, self.nodes):
                    self.resize(self.directive.nodes)
                self._check()
                if self.slot == 0:
                    self.later(self.cluster.random.uniform(*SCAN_SECONDS), lambda: self._scan_run(attempt))
            case supervisor.Restore(directive):
                self._adopt_lineage(directive)
                self._restore(directive)
            case supervisor.Start(directive):
                self._adopt_lineage(directive)
                self._start(directive)
            case supervisor.Exit(supervisor.RESTART_EXIT_CODE):
                self.boot()
            case supervisor.Exit():
                self.gone = True
                self.cluster.agent_exits(self.uid)

    def resize(self, nodes: int) -> None:
        self.nodes = nodes
        self.memory = set()
        self.replicas = set()
        self.replicas_to_upload = set()
        self.uploader.reboot()
        self.uploader.saved = set()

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
        can_save = len(together) >= self.nodes and len({ranks.step for _, ranks in together}) == 1
        if self.cluster.is_script and not self.cluster.saves_on_sigterm:
            mine.alive = False
            mine.exit_code = -15
            return
        if self.cluster.is_script and not (
            can_save and all(ranks.has_sigterm and ranks.ready for _, ranks in together)
        ):
            return  # A script does not pass the signal on, so the rank waits for the others until it is killed.
        if not can_save:
            together = [(self, mine)]
        for actor, ranks in together:
            actor._write_snapshot(ranks, persist=True)
            ranks.alive = False
            ranks.exit_code = 0 if self.cluster.is_script else STOPPED_EXIT_CODE
            if self.cluster.replicates:
                actor.later(REPLICATION_SECONDS, actor._replicate)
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

    def _scan_run(self, attempt: int) -> None:
        """Scan the run's checkpoints and owner, as slot 0 does."""
        if attempt != self.local.attempt:
            return
        if self.directive is not None and self.directive.attempt == attempt:
            self.claim()
        if self.local.state is not AgentState.RUNNING or self.run is None:
            self.run = self.cluster.store.scan(attempt, self.claimed)

    def invalidate_scan(self) -> None:
        """Invalidate the last scan of the run after a commit."""
        if self.run is not None:
            self.run = replace(self.run, scanned_attempt=0)

    # --- ranks

    def _adopt_lineage(self, directive: Directive) -> None:
        self.uploader.start_attempt(directive, self.cluster.clock.now)
        limits = find_fork_steps(directive.attempt, directive.lineage)
        self.memory = {checkpoint for checkpoint in self.memory if is_on_lineage(checkpoint, limits)}
        self.replicas = {checkpoint for checkpoint in self.replicas if is_on_lineage(checkpoint, limits)}

    def _restore(self, directive: Directive) -> None:
        assert directive.restore is not None
        wanted = directive.restore.checkpoint
        if self.is_volume_blocked:
            return
        if wanted in self.memory:
            self.restored = wanted
            if self.handoff_slot is not None and not self.started:
                self.uploader.save(wanted)
        elif directive.restore.tier == Tier.PEER and wanted not in self.cluster.store.manifests:
            peer = self.cluster.find_peer(self, 1)  # An unreachable peer is retried.
            if peer is not None and wanted in peer.replicas:
                self.memory.add(wanted)
                self.restored = wanted
                if wanted in peer.replicas_to_upload:
                    self.uploader.add(wanted)
        elif self.restoring != wanted:
            self.restoring = wanted
            self.later(self.cluster.random.uniform(0.3, 2.0), lambda: self._restored_from_store(wanted))

    def _restored_from_store(self, wanted: CheckpointId) -> None:
        store = self.cluster.store
        if self.restoring != wanted:
            return  # another attempt came in between
        if store.denies_reads and self.delayed_since is None:
            self.delayed_since = self.cluster.clock.now
        if not store.up or store.denies_reads:
            self.restoring = None  # tried again with the next step of the supervisor
        elif wanted in store.manifests and wanted not in self.cluster.corrupt:
            self.memory.add(wanted)
            self.restored = wanted
        else:
            self.restore_failed = RestoreFailure(checkpoint=wanted, message="checksum")

    def _start(self, directive: Directive) -> None:
        self.cluster.invariants.check_start(self.cluster, self, directive)
        self.started = directive.attempt
        step = directive.restore.checkpoint.step if directive.restore and self.cluster.resumes else 0
        new_skips = next(link.skipped_samples for link in directive.lineage if link.attempt == directive.attempt)
        known = self.cluster.skips.get(directive.restore.checkpoint, frozenset()) if directive.restore else frozenset()
        self.ranks = ranks = Ranks(
            attempt=directive.attempt,
            step=step,
            first_step=step,
            moved_at=self.cluster.clock.now,
            skips=known.union(new_skips),
        )
        self.leftovers = self.cluster.random.choice((0, 0, 1))

        has_broken_fork = directive.is_warm and self.cluster.is_fork_broken

        def loaded() -> None:
            ranks.ready = True
            ranks.moved_at = self.cluster.clock.now
            if ranks.step >= self.cluster.steps:
                ranks.alive = False
                ranks.exit_code = 0  # restored at the end: nothing is left to do
            elif ranks.alive and directive.restore and directive.restore.checkpoint in self.cluster.unloadable:
                ranks.load_failure = LoadFailure(error="KeyError: 'optimizer'", is_injected=True)
                ranks.alive = False
                ranks.exit_code = 1
                self.cluster.record_fault()
            elif ranks.alive and (self.boot_count <= self.broken_boots or has_broken_fork):
                ranks.alive = False
                ranks.exit_code = 1
                self.cluster.record_fault()

        self.later(self.cluster.random.uniform(*LOAD_SECONDS), loaded)

    def skips_step(self, step: int) -> bool:
        return self.ranks is not None and any(skip.start <= step < skip.end for skip in self.ranks.skips)

    def diverge(self, step: int) -> None:
        """Request a rollback to before the diverged step and exit the rank."""
        ranks = self.ranks
        assert ranks is not None
        message = f"the loss diverged at step {step}"
        ranks.rollback = Rollback(message=message, to_step=max(0, step - 2), skip=Skip(start=step - 1, end=step + 1))
        ranks.alive = False
        ranks.exit_code = 1
        self.act()

    def completed(self, step: int) -> None:
        """Record a step that all ranks completed, and schedule a snapshot if one is due."""
        ranks = self.ranks
        assert ranks is not None
        ranks.step = step
        ranks.phase = Phase.STEP
        ranks.moved_at = self.cluster.clock.now
        last = step >= self.cluster.steps
        persist = step % self.cluster.persist_every == 0 or last
        takes_snapshots = self.cluster.makes_automatic_saves or not self.cluster.has_directory
        if persist and self.is_volume_blocked:
            ranks.hangs_at = "team/train.py:80 save"
        elif persist or (step % self.cluster.memory_every == 0 and takes_snapshots):
            self.later(
                self.cluster.random.uniform(*self.snapshot_seconds), lambda: self._finish_snapshot(ranks, persist, last)
            )

    def _finish_snapshot(self, ranks: Ranks, persist: bool, last: bool) -> None:
        if ranks is self.ranks and ranks.alive:
            self._write_snapshot(ranks, persist)
            if self.cluster.replicates:
                self.later(REPLICATION_SECONDS, self._replicate)
            if last:
                ranks.alive = False
                ranks.exit_code = 0
            if not self.is_volume_blocked:
                self.cluster.on_snapshot(self)

    def _write_snapshot(self, ranks: Ranks, persist: bool) -> None:
        if self.is_volume_blocked:
            return
        checkpoint = CheckpointId(ranks.step, ranks.attempt)
        self.cluster.skips[checkpoint] = ranks.skips
        if checkpoint not in self.memory:
            self.memory = {*sorted(self.memory)[1 - MAX_SNAPSHOTS :], checkpoint}
        if persist:
            self.uploader.add(checkpoint)
        elif self.cluster.is_script:
            self.cluster.store.automatic_saves.add(checkpoint)

    # --- faults

    def kill_rank(self) -> bool:
        if self.ranks is None or not self.ranks.alive:
            return False
        self.ranks.alive = False
        self.ranks.exit_code = -9
        self.act()
        return True

    def hit_bug(self, bug: Bug) -> None:
        ranks = self.ranks
        assert ranks is not None
        self.cluster.record_fault()
        self.cluster.invariants.check_futile_attempt(self.cluster)
        if bug.symptom is Symptom.DEADLOCK:
            ranks.hangs_at = "team/train.py:40 main"
        else:
            ranks.error = "ValueError: bad record" if bug.symptom is Symptom.EXCEPTION else ""
            ranks.alive = False
            ranks.exit_code = 1 if ranks.error else -9
        self.act()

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

    def send(self, is_urgent: bool = True) -> None:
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
                compute_seconds=self.compute_seconds,
                instrumented=self.cluster.is_script,
                first_step=self.ranks.first_step if self.cluster.is_script else None,
            )
            ranks = (state,)
        report = self.reports.select(
            Report(
                boot=self.boot_id,
                sequence=self.sequence,
                incarnation=self.incarnation,
                attempt=self.local.attempt,
                state=self.local.state,
                ranks=ranks,
                failure=self._failure(),
                local_checkpoints=tuple(sorted(self.memory, reverse=True)),
                automatic_checkpoints=tuple(sorted(self.memory & self.cluster.store.automatic_saves)),
                fork_point=ForkPoint() if self.cluster.is_script else None,
                replica_checkpoints=tuple(sorted(self.replicas, reverse=True)),
                nodes=self.nodes if self.cluster.spec.elastic else 0,
                handoff_slot=self.handoff_slot,
                upload_idle_seconds=self.uploader.poll_idle_seconds(),
                run=self.run,
                restore_failed=self.restore_failed,
                restore_wait=self._describe_restore_wait(),
                preflight=Preflight() if self.checked else None,
                listener=Listener(address=self.uid, certificate=self.boot_id),
                peers=tuple(PeerHealth(incarnation=i, unreachable_seconds=s) for i, s in self.peers.items()),
                diagnostics=self._diagnostics(),
                rollback=self.ranks.rollback if self.ranks is not None else None,
                rendezvous=f"{self.uid}:{29500 + self.local.attempt}",
                upload=UploadState(
                    committed=self.uploader.committed,
                    pending=len(self.uploader.pending),
                    size_bytes=int(self.upload_seconds[1]),
                    bytes_per_second=1.0,
                    failing_seconds=self.uploader.failing_seconds,
                ),
                checkpoint_use=self._describe_use(),
                terminating=self.local.terminated_at is not None,
                uploads_done=self.uploader.done and not (self.ranks is not None and self.ranks.alive),
            ),
            self.cluster.clock.now,
            is_urgent=is_urgent,
        )
        if report is not None:
            self.cluster.report(self.uid, report)

    def _describe_restore_wait(self) -> RestoreWait | None:
        if self.delayed_since is None or self.local.state is not AgentState.RESTORING:
            return None
        seconds = self.cluster.clock.now - self.delayed_since
        return RestoreWait(seconds=seconds, message="denied", denied_seconds=seconds * self.cluster.store.denies_reads)

    def _describe_use(self) -> CheckpointUse | None:
        ranks = self.ranks
        restored = self.restored
        if not self.cluster.is_script or ranks is None or restored is None:
            return None
        evidence = ResumeEvidence(
            checkpoint=restored,
            is_confirmed=True,
            was_read=ranks.ready and self.cluster.resumes,
            saved_step=restored.step,
            first_steps={self.slot: ranks.first_step} if ranks.ready else {},
            has_continued=ranks.step > ranks.first_step,
            load_failure=ranks.load_failure,
        )
        return CheckpointUse(detected=True, resume=evidence)

    def _diagnostics(self) -> Diagnostics | None:
        """Return stack traces if the current directive requests diagnostics."""
        directive = self.directive
        ranks = self.ranks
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
        if self.ranks is not None and (error := self.ranks.error):
            return AgentFailure(reason="RankExited", message=error, rank=self.slot, cause=error)
        return None
