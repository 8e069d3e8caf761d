"""Calculates the effective training time ratio (ETTR) of three large jobs. This is arithmetic, not a measurement.

ETTR is the share of the time that goes into steps that are kept. Sizes are in GB, rates in GB/s and times in seconds.
`Rates` are measured. The constants here are assumptions, which docs/measurements/comparison.md explains.
"""

import math
import statistics
from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.comparison.results import Rates
from ciuic.hook.saves.schedule import OWN_SAVE_GAP, WARMUP_SAVES, choose_interval_seconds
from ciuic_api.spec.checkpoint import AutomaticSaves
from ciuic_operator.planner.checkpoints.requests import GPU_SECONDS_PER_FAILURE

OWN_INTERVALS_SECONDS = (*range(60, 2 * 3600, 60), *range(2 * 3600, 12 * 3600 + 1, 900))
"""Each scheme gets the best of these intervals for the script's own saves."""
LOAD_RATE = 1.0
"""The speed at which each rank loads its state, from the shared volume or from memory."""
NEW_POD_SECONDS = 30
CRASH_DETECTION_SECONDS = 5
OUR_NODE_DETECTION_SECONDS = 12
PEER_NODE_DETECTION_SECONDS = 60
PEER_PLANNING_SHARE = 0.2
"""The best peer reuses the plan of its last save. All schemes have the same hardware, and so the same rates."""
SUDDEN_SHARE = 2 / 3
"""Crashes, lost nodes and drains are equally frequent, and only a drain leaves time to save."""


@dataclass(frozen=True, kw_only=True)
class Job:
    name: str
    framework: str
    file_format: str
    pods: int
    rank_gb: float
    gathered_gb: float = 0
    """The weights that rank 0 also writes in the script's own save."""
    foreign_gb: float = 0
    """The part of other pods' files that a pod loads."""
    assumed_planning_seconds: float | None = None
    """The part of a save that does not depend on the speed of the copy, unless it is measured."""
    is_rank_local: bool = False
    reuses_plan: bool = False
    import_seconds: float
    setup_seconds: float
    """The time for NCCL, the model, the data and the first step."""
    ranks_per_pod: int = 8

    @property
    def gpus(self) -> int:
        return self.pods * self.ranks_per_pod

    @property
    def pod_gb(self) -> float:
        return self.rank_gb * self.ranks_per_pod

    @property
    def published_failure_seconds(self) -> float:
        return GPU_SECONDS_PER_FAILURE / self.gpus

    @property
    def warm_start_seconds(self) -> float:
        return self.setup_seconds + self.rank_gb / LOAD_RATE

    def get_planning_seconds(self, rates: Rates) -> float:
        return self.assumed_planning_seconds or rates.planning.common_seconds

    def get_periodic_planning_seconds(self, rates: Rates) -> float:
        if self.is_rank_local:
            return rates.planning.rank_local_seconds
        if self.reuses_plan:
            return self.get_planning_seconds(rates) * rates.planning.reused_seconds / rates.planning.common_seconds
        return self.get_planning_seconds(rates)

    def get_own_pause_seconds(self, rates: Rates) -> float:
        return (
            self.get_planning_seconds(rates)
            + (self.rank_gb + self.gathered_gb) / rates.saves[self.file_format].ordinary
        )

    def get_pooled_pause_seconds(self, rates: Rates) -> float:
        """Return the pause of a periodic automatic save, in which each rank writes once."""
        return self.get_periodic_planning_seconds(rates) + self.rank_gb / rates.saves[self.file_format].pooled


JOBS = (
    Job(
        name="8B",
        framework="Trainer with ZeRO-3",
        file_format="torch.save",
        pods=2,
        rank_gb=6,
        gathered_gb=16,
        assumed_planning_seconds=1,
        import_seconds=30,
        setup_seconds=45,
    ),
    Job(
        name="70B",
        framework="Trainer with sharded FSDP",
        file_format="torch.distributed.checkpoint",
        pods=8,
        rank_gb=13.2,
        is_rank_local=True,
        import_seconds=30,
        setup_seconds=150,
    ),
    Job(
        name="671B",
        framework="Megatron",
        file_format="torch.distributed.checkpoint",
        pods=128,
        rank_gb=9.2,
        foreign_gb=15,
        assumed_planning_seconds=30,
        reuses_plan=True,
        import_seconds=60,
        setup_seconds=180,
    ),
)


@dataclass(frozen=True)
class Outcome:
    save_fraction: float
    """The pauses of all saves, as a share of the training time."""
    lost_seconds: float
    """The mean time that a failure costs."""
    failure_seconds: float
    own_interval_seconds: float

    @property
    def ettr(self) -> float:
        return 1 / (1 + self.save_fraction + self.lost_seconds / self.failure_seconds)


Model = Callable[[Job, Rates, float, float], Outcome]
"""The last two arguments are the time between failures and that between the script's own saves."""


def find_best_outcome(model: Model, job: Job, rates: Rates, failure_seconds: float) -> Outcome:
    outcomes = [model(job, rates, failure_seconds, seconds) for seconds in OWN_INTERVALS_SECONDS]
    return max(outcomes, key=lambda outcome: outcome.ettr)


@dataclass(frozen=True)
class MemorySaves:
    """Saves between the script's own. The interval starts again after each of those."""

    pause_seconds: float
    interval_seconds: float
    gap_seconds: float
    """A save is left out if the script's next one is no further away than this."""
    own_interval_seconds: float

    @property
    def count(self) -> int:
        """The number of saves between two of the script's own."""
        return max(0, math.ceil((self.own_interval_seconds - self.gap_seconds) / self.interval_seconds) - 1)

    @property
    def newest_share(self) -> float:
        """The share of the time in which the newest save is one of these."""
        return 1 - self.interval_seconds / self.own_interval_seconds if self.count else 0.0

    @property
    def repeated_seconds(self) -> float:
        """The mean age of the newest save of any kind."""
        rest_seconds = self.own_interval_seconds - self.count * self.interval_seconds
        return (self.count * self.interval_seconds**2 + rest_seconds**2) / (2 * self.own_interval_seconds)

    def get_save_fraction(self, own_pause_seconds: float) -> float:
        return (own_pause_seconds + self.count * self.pause_seconds) / self.own_interval_seconds


def model_torchrun(job: Job, rates: Rates, failure_seconds: float, own_interval_seconds: float) -> Outcome:
    """Every failure restarts all workers from the script's last save."""
    restart = job.import_seconds + job.warm_start_seconds + own_interval_seconds / 2
    crash = CRASH_DETECTION_SECONDS + restart
    lost_node = PEER_NODE_DETECTION_SECONDS + NEW_POD_SECONDS + restart
    drain = NEW_POD_SECONDS + restart
    save_fraction = job.get_own_pause_seconds(rates) / own_interval_seconds
    return Outcome(save_fraction, statistics.fmean((crash, lost_node, drain)), failure_seconds, own_interval_seconds)


def model_best_peer(job: Job, rates: Rates, failure_seconds: float, own_interval_seconds: float) -> Outcome:
    """A changed script saves to memory at the optimal interval and before a drain. A spare node is ready."""
    planning = min(PEER_PLANNING_SHARE * job.get_planning_seconds(rates), job.get_periodic_planning_seconds(rates))
    pause = planning + job.rank_gb / rates.saves[job.file_format].pooled
    interval = math.sqrt(2 * pause * failure_seconds / SUDDEN_SHARE)
    saves = MemorySaves(pause, interval, OWN_SAVE_GAP * interval, own_interval_seconds)
    copy = job.pod_gb / rates.peer
    foreign = job.foreign_gb / rates.peer
    start = job.import_seconds + job.warm_start_seconds
    resume = start + saves.repeated_seconds + saves.newest_share * foreign
    crash = CRASH_DETECTION_SECONDS + resume
    # The replica is one copy behind, and the new pod fetches it.
    lost_node = PEER_NODE_DETECTION_SECONDS + resume + saves.newest_share * 2 * copy
    drain = pause + copy + foreign + start
    save_fraction = saves.get_save_fraction(job.get_own_pause_seconds(rates))
    return Outcome(save_fraction, statistics.fmean((crash, lost_node, drain)), failure_seconds, own_interval_seconds)


def plan_automatic_saves(job: Job, rates: Rates, failure_seconds: float, own_interval_seconds: float) -> MemorySaves:
    """Return the saves of a DeepSeekJob with default settings that has learned its failure rate."""
    pause = job.get_pooled_pause_seconds(rates)
    expected_seconds = min(job.published_failure_seconds, failure_seconds / SUDDEN_SHARE)
    interval = choose_interval_seconds(pause, expected_seconds, AutomaticSaves().overhead_percent / 100)
    return MemorySaves(pause, interval, OWN_SAVE_GAP * interval, own_interval_seconds)


def model_deepseekjob(
    job: Job, rates: Rates, failure_seconds: float, own_interval_seconds: float, *, has_spare: bool = False
) -> Outcome:
    """Surviving pods and spares start warm. Each byte between two pods moves at the measured rate."""
    saves = plan_automatic_saves(job, rates, failure_seconds, own_interval_seconds)
    copy = job.pod_gb / rates.peer
    foreign = job.foreign_gb / rates.peer
    replacement = 0 if has_spare else NEW_POD_SECONDS + job.import_seconds
    resume = job.warm_start_seconds + saves.repeated_seconds + saves.newest_share * foreign
    crash = CRASH_DETECTION_SECONDS + resume
    # The replica is one copy behind, and the new pod fetches it.
    lost_node = OUR_NODE_DETECTION_SECONDS + replacement + resume + saves.newest_share * 2 * copy
    # The save goes to the next pod, and from there to the new one.
    drain = saves.pause_seconds + 2 * copy + foreign + replacement + job.warm_start_seconds
    skipped_planning = job.get_planning_seconds(rates) - job.get_periodic_planning_seconds(rates)
    rate = rates.saves[job.file_format]
    allocation = job.rank_gb / rate.ordinary - job.rank_gb / rate.pooled
    if not (job.reuses_plan and saves.count):  # The save before a stop needs the common plan.
        drain += skipped_planning
    # A restart forces no saves. Its first scheduled ones allocate memory, and one makes the plan that the others reuse.
    warmup = 0.0
    if saves.count:
        warmup = WARMUP_SAVES * allocation + (skipped_planning if job.reuses_plan else 0)
    else:
        drain += allocation
    save_fraction = saves.get_save_fraction(job.get_own_pause_seconds(rates))
    return Outcome(
        save_fraction, statistics.fmean((crash, lost_node, drain)) + warmup, failure_seconds, own_interval_seconds
    )
