"""Invariants checked against the simulation's ground truth.

They run on every persisted plan, rank start and checkpoint deletion. The one about waits runs on a timer, because it
has to notice that nothing happens.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING

from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Watchdog
from ciuic_api.status.job import MAX_FAILURE_HISTORY, TERMINAL, JobStatus, State
from ciuic_api.status.waits import WaitKind
from ciuic_api.wire.messages import Directive, RetentionPolicy, RunState, StoreState, Tier
from ciuic_operator.model.plan import EmitEvent, Plan
from ciuic_operator.model.status import seconds_since
from ciuic_operator.model.world import World
from ciuic_operator.planner.recovery.warm_restart import is_warm
from tests.support.internal_terms import find_internal_term

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster
    from tests.sim.pod import SimulatedPod

MIN_UNREACHABLE_SECONDS = 5.0
"""A pod that was reachable within this period must not be declared lost."""
RECONNECT_SECONDS = 3.0
"""A heartbeat from a reconnected pod arrives within this period, even with message loss."""
OBSERVATION_LAG_SECONDS = 1.0
"""The planner may not yet know about events that are this recent."""
MIN_RETAINED = 2
"""This many of the newest checkpoints on the lineage must never be deleted."""
ALERT_LAG_SECONDS = 65.0
"""An alert may be this late, because an operator that has just started gives its jobs a minute."""
MAX_SILENT_SECONDS = 3600.0
"""Whatever deadlines the status declares, a job is not outside Running for longer than this without an alert."""


class Violation(AssertionError):
    """The simulation violated an invariant."""


@dataclass
class Cause:
    """A fault that justifies one restart."""

    at: float
    attempt: int
    """The attempt during which the fault occurred."""
    reasons: frozenset[Reason]
    """The restart reasons that the fault explains in any attempt. If empty, it affects only its own attempt."""
    is_spent: bool = False


def identity(reference: CheckpointId | None) -> CheckpointId | None:
    return None if reference is None else CheckpointId(reference.step, reference.attempt)


def _list_slot_snapshots(actors: list[SimulatedPod], slot: int, size: int) -> set[CheckpointId]:
    actors = [actor for actor in actors if actor.nodes == size]
    local = {snapshot for actor in actors if actor.slot == slot for snapshot in actor.memory}
    return local | {snapshot for actor in actors if actor.slot == (slot + 1) % size for snapshot in actor.replicas}


@dataclass
class InvariantChecker:
    starts: list[tuple[int, CheckpointId | None]] = field(default_factory=list)
    """The attempts that started their ranks, in order, each with the checkpoint it restored."""
    last_reachable_at: dict[str, float] = field(default_factory=dict)
    """The last time each pod, by UID, could deliver a heartbeat to the operator or a peer."""
    reached_since: dict[str, float] = field(default_factory=dict)
    causes: list[Cause] = field(default_factory=list)
    futile_attempts: int = 0
    """The attempts that have run into the job's bug."""
    started_at: float = 0.0
    explained_at: float = 0.0
    """The last time at which the job was running, finished, queued or suspended, had an alert, or had no operator."""

    def record_reachability(self, uid: str, reaches: bool, now: float) -> None:
        if not reaches:
            self.reached_since.pop(uid, None)
        elif now - self.reached_since.setdefault(uid, now) >= RECONNECT_SECONDS:
            self.last_reachable_at[uid] = now

    def is_on_lineage(self, checkpoint: CheckpointId) -> bool:
        """Return whether a checkpoint is on the current lineage."""
        limit: int | None = None
        for attempt, restored in reversed(self.starts):
            if attempt == checkpoint.attempt:
                return limit is None or checkpoint.step <= limit
            if restored is None:
                return False
            limit = restored.step if limit is None else min(limit, restored.step)
        return False

    def check_futile_attempt(self, cluster: Cluster) -> None:
        """Check that a job that makes no saved progress ends. Each attempt that ended otherwise may renew its limit."""
        self.futile_attempts += 1
        limit = (cluster.spec.watchdog or Watchdog()).restarts.max
        # The first attempt saves progress, and a save that it could not finish may be progress in the second.
        if self.futile_attempts > (limit + 2) * (1 + len(self.starts) - self.futile_attempts):
            raise Violation(f"{self.futile_attempts} attempts have ended at {cluster.bug}, and the job goes on")

    # --- waits

    def check_wait(self, cluster: Cluster) -> None:
        """Check that a job outside Running says why, and alerts after its deadline unless it is queued or suspended."""
        status = cluster.status
        now = cluster.clock.now
        wait = cluster.status.wait
        if cluster.operator is None or not status.reason or status.state in (State.RUNNING, *TERMINAL):
            self.explained_at = now
            return
        if wait is None or not status.message:
            raise Violation(f"the job is {status.state} without saying what it waits for: {status.reason}")
        is_expected = (wait.kind is WaitKind.RESUMPTION and cluster.suspended) or (
            wait.kind is WaitKind.QUEUE and cluster.is_queued
        )
        is_retrying = status.release is not None and status.release.blocker is not None
        if is_expected and cluster.has_wait_alert and not is_retrying:
            raise Violation(f"a job that waits for {wait.kind} has an alert: {cluster.alerts}")
        if is_expected or cluster.has_wait_alert:
            self.explained_at = now
            return
        operator_time = cluster.clock.datetime + timedelta(seconds=cluster.clock_offset_seconds)
        late_seconds = seconds_since(wait.deadline or wait.since, operator_time)
        silent_seconds = now - self.explained_at
        if (
            min(late_seconds, silent_seconds) > ALERT_LAG_SECONDS
            or silent_seconds > MAX_SILENT_SECONDS + ALERT_LAG_SECONDS
        ):
            raise Violation(f"no alert after {silent_seconds:.0f} s outside Running: {wait} {status.message}")

    # --- plans

    def check(self, cluster: Cluster, world: World, plan: Plan) -> None:
        before = cluster.status
        after = plan.status
        if after.attempt < before.attempt or after.next_incarnation < before.next_incarnation:
            raise Violation(f"a counter decreased: {before.attempt}->{after.attempt}")
        if after.message != before.message and (term := find_internal_term(after.message)):
            raise Violation(f"a message has the internal term {term}: {after.message}")
        is_retry = before.state is State.FAILED and plan.reason is Reason.RESUMED
        if before.state in TERMINAL and after.state is not before.state and not is_retry:
            raise Violation(f"the job left terminal state {before.state} for {after.state}")
        if after.restarts.total > before.restarts.total:
            self._check_restart(before.attempt, plan)
        if after.quarantined != before.quarantined:
            self._check_blame(cluster, before, plan)
        if plan.reason is Reason.POD_LOST:
            self._check_loss(cluster, world, plan)
        self._check_goodput(before, after)
        self._check_size(cluster, world, plan)
        if after.state is State.FAILED and plan.reason is Reason.CHECKPOINTS_LOST:
            good = [c for c in cluster.store.manifests - cluster.corrupt - cluster.unloadable if self.is_on_lineage(c)]
            if good:
                raise Violation(f"failed although {max(good)} can be restored: {plan.message}")
        if after.ranks_started and not before.ranks_started:
            self._check_selection(cluster, world, plan)
            if len(images := {cluster.pod_images[pod.uid] for pod in world.active_pods}) > 1:
                raise Violation(f"attempt {after.attempt} starts with pods of different specs: {images}")
            flagged = (name for name, signals in cluster.flagged_nodes.items() if signals)
            leaving = {*cluster.terminating_nodes, *flagged, *world.job.excluded_nodes}
            if any(pod.node in leaving for pod in world.current_pods.values()):
                # The job restores this pod's snapshot and then drains it, which takes another restart.
                self.causes.append(Cause(cluster.clock.now, after.attempt, frozenset()))
            self.starts.append((after.attempt, identity(after.restored)))
            self.started_at = cluster.clock.now

    def _check_restart(self, attempt: int, plan: Plan) -> None:
        """Check that a restart is explained by a fault that has not explained an earlier one."""

        def explains(cause: Cause) -> bool:
            if cause.reasons:
                return plan.reason in cause.reasons
            return cause.attempt == attempt and cause.at > self.started_at - OBSERVATION_LAG_SECONDS

        explanation = next((cause for cause in self.causes if not cause.is_spent and explains(cause)), None)
        if explanation is None:
            raise Violation(f"attempt {attempt} ends without a cause of its own: {plan.reason} {plan.message}")
        explanation.is_spent = True

    def _check_blame(self, cluster: Cluster, before: JobStatus, plan: Plan) -> None:
        """Check that a job passes over checkpoints only if the one that it has restored is really unusable."""
        is_usable = before.restored in cluster.store.manifests - cluster.corrupt - cluster.unloadable
        if is_usable and not {*plan.status.quarantined} <= {*before.quarantined}:
            raise Violation(f"{before.restored} is passed over, although it is good: {plan.message}")

    def _check_loss(self, cluster: Cluster, world: World, plan: Plan) -> None:
        """Check that a pod declared lost was unreachable and that most other pods were connected."""
        named = [pod for pod in world.pods if pod.name in plan.message]  # the watch may lag behind
        if (
            any(cluster.clock.now - self.last_reachable_at.get(pod.uid, 0.0) < MIN_UNREACHABLE_SECONDS for pod in named)
            or not named
        ):
            raise Violation(f"a reachable pod was declared lost: {plan.message}")
        silent = [
            agent for agent in world.slot_agents.values() if agent.heartbeat_age_seconds > MIN_UNREACHABLE_SECONDS
        ]
        if 2 * len(silent) > cluster.size:
            raise Violation(f"{len(silent)} of {cluster.size} pods are silent, and one is blamed: {plan.message}")

    def _check_size(self, cluster: Cluster, world: World, plan: Plan) -> None:
        """Check the conditions under which a job changes its size or releases its pods."""
        before = cluster.status
        after = plan.status
        spec = cluster.spec
        size = after.nodes or spec.nodes
        if not (spec.elastic.min_nodes if spec.elastic else spec.nodes) <= size <= spec.nodes:
            raise Violation(f"the size {size} is out of range: {plan.message}")
        if size != cluster.size and (after.ranks_started or 0 < before.attempt == after.attempt):
            raise Violation(f"attempt {after.attempt} changes its size to {size}")
        is_release = after.release is not None and after.release.count > (before.release.count if before.release else 0)
        if not is_release and size == cluster.size:
            return
        actors = [
            actor
            for uid, actor in cluster.actors.items()
            if not actor.gone and not cluster.pods[uid].deleting and uid in world.agents and world.agents[uid].fresh
        ]
        is_denied = cluster.store.denies_reads and any(
            actor.delayed_since is not None and actor.ranks is None for actor in actors
        )
        if not is_denied and any(actor.ranks is not None and actor.ranks.alive for actor in actors):
            raise Violation(f"ranks are still running: {plan.message}")
        pulling = [pod.name for pod in world.active_pods if pod.node is not None and pod.phase == "Pending"]
        if is_release and pulling and not cluster.image_unavailable:
            raise Violation(f"{pulling} are released while they pull their image")
        snapshots = set.intersection(
            *(_list_slot_snapshots(actors, slot, cluster.size) for slot in range(cluster.size))
        )
        snapshots -= {CheckpointId(known.step, known.attempt) for known in before.quarantined}
        stored = max((c.step for c in cluster.store.manifests if self.is_on_lineage(c)), default=0)
        unsaved = [snapshot for snapshot in snapshots if snapshot.step > stored and self.is_on_lineage(snapshot)]
        if unsaved and before.rollback is None:
            raise Violation(f"snapshot {max(unsaved)} is discarded: {plan.message}")

    def _check_goodput(self, before: JobStatus, after: JobStatus) -> None:
        """Check that goodput stays within elapsed time, lost steps never decrease and lists stay bounded."""
        goodput = after.goodput
        if goodput is None:
            return
        for share in (after.ettr, after.ettr_last_hour):
            if share is not None and not 0 <= float(share) <= 1:
                raise Violation(f"ETTR {share} is out of range: {goodput}")
        pairs = list(zip(goodput.marks, goodput.marks[1:], strict=False))
        if any(
            b.productive_milliseconds < a.productive_milliseconds
            or b.step < a.step
            or b.productive_milliseconds - a.productive_milliseconds > b.elapsed_milliseconds - a.elapsed_milliseconds
            for a, b in pairs
        ):
            raise Violation(f"productive time decreased or exceeds elapsed time: {goodput}")
        if (
            after.lost_steps < before.lost_steps
            or len(after.failure_history) > MAX_FAILURE_HISTORY
            or len(goodput.marks) > 24
        ):
            raise Violation(
                f"lost steps decreased or a list is too long: {before.lost_steps} {after.lost_steps} {goodput}"
            )

    def _check_selection(self, cluster: Cluster, world: World, plan: Plan) -> None:
        """Check that the selected checkpoint is the newest complete, reachable one on the lineage."""
        status = plan.status
        run = world.reports[0].run
        if run is None or run.scanned_attempt != status.attempt:
            raise Violation(f"attempt {status.attempt} starts on a stale scan of the run: {run}")
        chosen = identity(status.restored)
        slots = sorted(directive.slot for directive in plan.directives.values() if directive.run)
        if slots != list(range(cluster.size)):
            raise Violation(f"only slots {slots} are started")
        newest = self._newest_known(world)
        if status.failures_without_progress > 1 and cluster.is_script and is_warm(status):
            raise Violation(f"restart {status.failures_without_progress} is warm")
        if plan.reason is Reason.RESUME_ABANDONED:
            latest = next(restored for _, restored in reversed(self.starts) if restored is not None)
            if latest not in cluster.unloadable or (self.starts[-1][1] is None and newest):
                raise Violation(f"starts without a resume after {self.starts}, although step {newest} is known")
            return
        if chosen is None:
            self._check_step_0(plan, run, newest)
            return
        if world.job.status.rollback is not None:
            limit = world.job.status.rollback.to_step
            newest = self._newest_known(world, limit)
            if newest and chosen.step > limit:
                raise Violation(f"restored {chosen}, which is suspect beyond {limit}, although there is {newest}")
        if not self.is_on_lineage(chosen):
            raise Violation(f"restored {chosen}, which is on an abandoned branch: {self.starts}")
        self._check_complete(cluster, plan, chosen, run)
        if chosen.step < newest:
            raise Violation(
                f"restored {chosen} although step {newest} is known: {run} {world.job.status.last_committed}"
            )

    def _check_step_0(self, plan: Plan, run: RunState, newest: int) -> None:
        if run.store is not StoreState.OK:
            raise Violation("started at step 0 while S3 was unavailable")
        if newest or plan.status.last_committed is not None:
            raise Violation(f"started at step 0 despite {run.manifests}, {plan.status.last_committed}")
        warned = any(isinstance(action, EmitEvent) and action.warning for action in plan.actions)
        if self.starts and (plan.reason is not Reason.NO_CHECKPOINT_YET or not warned):
            raise Violation(f"started at step 0 again without a warning: {plan.reason} {plan.actions}")

    def _newest_known(self, world: World, limit: int | None = None) -> int:
        """Return the newest restorable step. During an S3 outage, the last commit is assumed to exist."""
        status = world.job.status
        run = world.reports[0].run
        nodes = len(world.reports)
        reports = world.reports
        candidates = set.intersection(
            *({*reports[n].local_checkpoints, *reports[(n + 1) % nodes].replica_checkpoints} for n in range(nodes))
        )
        if run is not None and run.store is StoreState.OK:
            candidates.update(run.manifests)
        elif status.last_committed is not None:
            candidates.add(CheckpointId(status.last_committed.step, status.last_committed.attempt))
        bad = {CheckpointId(known.step, known.attempt) for known in status.quarantined}
        steps = [checkpoint.step for checkpoint in candidates - bad if self.is_on_lineage(checkpoint)]
        return max((step for step in steps if limit is None or step <= limit), default=0)

    def _check_complete(self, cluster: Cluster, plan: Plan, chosen: CheckpointId, run: RunState) -> None:
        for uid, directive in plan.directives.items():
            if not directive.run:
                continue  # a spare
            restore = directive.restore
            actor = cluster.actors.get(uid)
            if restore is None or restore.checkpoint != chosen:
                raise Violation(f"{uid} is directed to a checkpoint other than {chosen}: {restore}")
            if restore.tier == Tier.STORE and run.store is not StoreState.OK:
                raise Violation(f"{uid} is directed to restore from S3 during an outage")
            in_memory = restore.tier == Tier.MEMORY and (actor is None or chosen in actor.memory)
            if restore.tier == Tier.PEER and actor is not None:
                slot = (directive.slot + 1) % cluster.size  # A spare may not know its slot yet.
                in_memory = any(chosen in other.replicas for other in cluster.actors.values() if other.slot == slot)
            if not in_memory and chosen not in cluster.store.manifests:
                raise Violation(f"{uid} cannot get its shard of {chosen} from {restore.tier}")

    # --- agents

    def check_adoption(self, actor: SimulatedPod, attempt: int) -> None:
        if actor.leftovers or (actor.ranks is not None and actor.ranks.alive):
            raise Violation(f"{actor.uid} is ready for attempt {attempt} while processes of {actor.ranks} remain")

    def check_start(self, cluster: Cluster, actor: SimulatedPod, directive: Directive) -> None:
        """Check that a pod starts an attempt once, has its checkpoint and overlaps with no older attempt."""
        wanted = directive.restore.checkpoint if directive.restore else None
        if actor.started >= directive.attempt:
            raise Violation(f"attempt {directive.attempt} is started twice in {actor.uid}")
        if wanted is not None and wanted not in actor.memory:
            raise Violation(f"{actor.uid} starts from {wanted}, which it does not have")
        if actor.handoff_slot not in (None, directive.slot):
            raise Violation(f"{actor.uid} starts slot {directive.slot} with the shards of slot {actor.handoff_slot}")
        if actor.nodes != cluster.get_size(directive.attempt) or directive.slot >= actor.nodes:
            raise Violation(f"{actor.uid} starts attempt {directive.attempt} as slot {directive.slot} of {actor.nodes}")
        if (directive.attempt, wanted) not in self.starts:
            raise Violation(f"{actor.uid} starts {directive.attempt} from {wanted}, released were {self.starts}")
        if actor.uid in cluster.unreachable:
            return  # An unreachable pod cannot know about newer attempts.
        if cluster.status.ranks_started and cluster.status.attempt != directive.attempt:
            raise Violation(f"{actor.uid} starts attempt {directive.attempt}, the job is at {cluster.status.attempt}")
        for uid, other in cluster.actors.items():
            reachable = uid not in cluster.network.disconnected and not cluster.pods[uid].deleting and not other.gone
            if reachable and other.ranks is not None and other.ranks.alive and other.ranks.attempt < directive.attempt:
                raise Violation(f"{uid} still runs attempt {other.ranks.attempt} when {directive.attempt} starts")

    def check_commit(self, cluster: Cluster, actor: SimulatedPod, checkpoint: CheckpointId) -> None:
        if actor.nodes != cluster.get_size(checkpoint.attempt):
            raise Violation(f"{actor.uid} commits {checkpoint} with the {actor.nodes} shards of another size")

    def check_deletion(self, cluster: Cluster, uid: str, checkpoint: CheckpointId) -> None:
        """Check that a deleted checkpoint is not needed by the newest attempt."""
        counting = sorted((c for c in cluster.store.manifests if self.is_on_lineage(c)), reverse=True)
        attempt, restored = self.starts[-1]
        has_moved_on = sum(c.attempt == attempt for c in counting) >= MIN_RETAINED
        if checkpoint in counting[:MIN_RETAINED] or (checkpoint == restored and not has_moved_on):
            raise Violation(f"{uid} deletes {checkpoint}, which attempt {self.starts[-1][0]} needs")
        cluster.deleted.append((uid, checkpoint))

    def check_storage(self, cluster: Cluster, keep: RetentionPolicy) -> None:
        """Check after retention that the stored checkpoints on the lineage are bounded, however often the job
        restarts."""
        stored = sorted(c for c in cluster.store.manifests if self.is_on_lineage(c))
        milestones = stored[-1].step // keep.every_steps if stored and keep.every_steps else 0
        if len(stored) > keep.last + milestones + 1:  # A failed attempt may have restored an older one.
            raise Violation(f"{len(stored)} checkpoints remain with {keep}: {stored}")
