"""Every reason the operator gives, with what it means and what to do. The same word is in status, events, metrics, logs."""

import enum
import functools


class Reason(enum.StrEnum):
    def __new__(cls, value: str, meaning: str) -> "Reason":
        member = str.__new__(cls, value)
        member._value_ = value
        member.meaning = meaning
        return member

    meaning: str

    @staticmethod
    @functools.lru_cache  # a pass of the planner asks ten times
    def parse(text: str) -> "Reason":
        """Return the reason with this name, or UNKNOWN if another operator version wrote it."""
        return next((reason for reason in Reason if reason == text), Reason.UNKNOWN)

    INVALID_SPEC = "InvalidSpec", "The spec cannot be run as it is; the message names the field and the remedy."
    UNKNOWN_RECEIVER = (
        "UnknownReceiver",
        "spec.alerts names a receiver that does not exist or is restricted to other namespaces.",
    )
    SPEC_IGNORED = (
        "SpecIgnored",
        "Something in the spec or an annotation of a job that runs can not be used, or not yet; it goes on without it, and the"
        " message says what to do.",
    )
    OPERATOR_MISMATCH = (
        "OperatorMismatch",
        "The pods were started by another installation of the operator and look for its address; they train on, and"
        " nothing that happens in them is seen. Suspend and resume the job to move it to this one.",
    )
    RESOURCE_PRESSURE = (
        "ResourcePressure",
        "A pod is about to run out of memory or disk; the message says of which, how much is left, and what to do.",
    )
    CREATING_PODS = "CreatingPods", "Rank pods are being created."
    SPARE_PROMOTED = "SparePromoted", "A spare pod takes the slot of a lost one; a new spare is made when ranks run."
    SPARE_NOT_READY = (
        "SpareNotReady",
        "A spare pod can not be created, placed or used, and the job trains without it; the message says why.",
    )
    WAITING_FOR_PODS = (
        "WaitingForPods",
        "Rank pods are scheduled, pulled or started; the message says what the slowest waits for.",
    )
    WAITING_FOR_OLD_PODS = (
        "WaitingForOldPods",
        "A pod of a deleted job of the same name still ends; its name is needed.",
    )
    UNSCHEDULABLE = "Unschedulable", "A rank pod fits on no node; the scheduler's words are in the message."
    IMAGE_UNAVAILABLE = "ImageUnavailable", "The image of a rank pod cannot be pulled; check spec.image."
    POD_CONFIG_ERROR = (
        "PodConfigError",
        "A rank pod is refused (quota, policy) or refers to something missing, mostly a Secret; see the message.",
    )
    WAITING_FOR_AGENTS = "WaitingForAgents", "Pods run, their agents have not connected yet."
    AGENT_UNREACHABLE = (
        "AgentUnreachable",
        "A pod runs, and the operator has not heard its agent for a minute: look for what keeps the two apart, as a"
        " NetworkPolicy. While ranks run nothing is restarted for it, and nobody would see a hang. When they have to start, the"
        " pod is replaced, where it was heard before and most others are.",
    )
    PREFLIGHT_FAILED = (
        "PreflightFailed",
        "A check in a pod failed before training; the message says what to change. Where the job has run before, the pod goes"
        " to another node when one is free.",
    )
    WAITING_FOR_STORE = "WaitingForStore", "The checkpoint store does not answer and the job needs it to go on."
    WAITING_FOR_CHECKPOINT = (
        "WaitingForCheckpoint",
        "A pod has not got its part of the checkpoint for a minute, and no rank trains; the message says why.",
    )
    STORE_REFUSED = "StoreRefused", "The checkpoint store refuses: credentials, bucket or conditional writes."
    RUN_OWNED = "RunOwned", "Another living job trains the same run; choose another checkpoint.run."
    RUN_OWNED_BY_OTHER_CLUSTER = (
        "RunOwnedByOtherCluster",
        "The run belongs to a job in another namespace or cluster. To take it over after that job is deleted, set the"
        " annotation ciuic.io/take-over-run to its UID.",
    )
    RUN_HAS_CHECKPOINTS = (
        "RunHasCheckpoints",
        "resume is Never and the run has checkpoints; choose another checkpoint.run.",
    )
    CHECKPOINT_INCOMPATIBLE = (
        "CheckpointIncompatible",
        "The run's checkpoints are of another model, data or seed; the message names what differs. Choose another"
        " checkpoint.run.",
    )
    MEMORY_TIER_TOO_SMALL = (
        "MemoryTierTooSmall",
        "The memory tier does not hold the shards; raise checkpoint.memory.sizeLimit.",
    )
    QUIESCING = "Quiescing", "Ranks of the attempt before are being ended everywhere."
    SAVING_CHECKPOINT = (
        "SavingCheckpoint",
        "A pod has to go before ranks start anew, and the newest checkpoint is in the pods' memory alone: it is uploaded first.",
    )
    SELECTING_CHECKPOINT = (
        "SelectingCheckpoint",
        "All pods are ready; the point to go on from is chosen and written down.",
    )
    RESTORING = "Restoring", "Ranks start from a checkpoint."
    FIRST_START = "FirstStart", "Ranks start at step 0: the run is new."
    NO_CHECKPOINT_YET = "NoCheckpointYet", "A failure came before the first checkpoint: the job starts at step 0 again."
    SCRIPT_STARTED = "ScriptStarted", "The command is started; what it goes on from is its own affair."
    TRAINING = "Training", "All ranks train."
    RESTART_REQUESTED = "RestartRequested", "Somebody asked for a restart: `kubectl deepseek restart`."
    RANK_FAILED = "RankFailed", "A training process ended with an error."
    LOG_RULE_TRIGGERED = (
        "LogRuleTriggered",
        "A line of a rank, or that none came, is a fault by watchdog.logRules; the message names the rule.",
    )
    SLOW_RANK = (
        "SlowRank",
        "One rank has worked slower than its peers for a minute, and all wait for it; the message says where it runs.",
    )
    GPU_FAULT = (
        "GpuFault",
        "NVIDIA's driver says that a GPU must be reset or its node rebooted, or does not answer while no rank moves; the"
        " message says which. Pods leave the node when another one is free; else the job waits until the GPU is well.",
    )
    RANK_KILLED = "RankKilled", "A training process was killed by a signal."
    RANK_STOPPED = "RankStopped", "Training processes were asked to stop by a signal that the operator did not send."
    AGENT_RESTARTED = "AgentRestarted", "The container of a pod was restarted and its ranks with it."
    RESTORE_FAILED = "RestoreFailed", "A checkpoint could not be restored; the one before is tried."
    ROLLED_BACK = (
        "RolledBack",
        "The model's numbers went wrong: the job goes on from an older checkpoint, without the samples since then and with"
        " half the learning rate. Where it happens again, lower training.learningRate.peak.",
    )
    DIVERGED = (
        "Diverged",
        "The model's numbers went wrong, and going back did not help or would not; the message says what to look at.",
    )
    STEPS_SKIPPED = (
        "StepsSkipped",
        "The guards skipped a step or lowered the learning rate of late; training goes on. See docs/training.md.",
    )
    PRECISION_UNAVAILABLE = (
        "PrecisionUnavailable",
        "The devices do not have the precision that was asked for; the message says what the job trains in instead.",
    )
    CHECKPOINT_INCOMPLETE = (
        "CheckpointIncomplete",
        "All ranks ended well, and the last checkpoint did not get into S3 whole: the last steps are made again.",
    )
    DRAINING = (
        "Draining",
        "A pod has to go, because of its node or by request: all ranks write a last checkpoint, then the job goes on from"
        " there.",
    )
    POD_DELETED = "PodDeleted", "A rank pod was deleted."
    POD_EVICTED = "PodEvicted", "A rank pod was evicted or preempted."
    STORAGE_EXCEEDED = (
        "StorageExceeded",
        "A rank pod wrote more to its node's disk than it may, and was evicted for it; the message says what to raise.",
    )
    POD_FAILED = "PodFailed", "A rank pod ended, or its node did not take it."
    NODE_LOST = "NodeLost", "The node of a rank pod does not answer any more."
    POD_LOST = (
        "PodLost",
        "Neither the operator nor the neighbouring pods have heard a rank pod for 10 s; it is replaced.",
    )
    NETWORK_PARTITION = (
        "NetworkPartition",
        "Pods that the operator hears do not reach each other, which a condition says after a minute. When no rank moves all are"
        " restarted, and where one pod alone is cut off, it goes to another node when one is free.",
    )
    CORRELATED_FAILURE = (
        "CorrelatedFailure",
        "Correlated failure: many jobs in the namespace, or several nodes of this job, failed together. The job restarts"
        " after a backoff and no node is excluded. `kubectl deepseek restart` skips the backoff.",
    )
    STALLED = (
        "Stalled",
        "Ranks live and none moves; their stacks are being looked at, or name nobody yet. Nothing has been restarted.",
    )
    HANG = (
        "Hang",
        "Ranks lived and none moved for longer than their phase allows; see lastFailure and its evidence.",
    )
    WATCHDOG_OFF = (
        "WatchdogOff",
        "The watchdog is off: nothing is restarted. Turn it on with the label ciuic.io/watchdog.",
    )
    RESTART_LIMIT_EXCEEDED = "RestartLimitExceeded", "More restarts than watchdog.restarts allows."
    CRASH_LOOP = "CrashLoop", "The same failure three times without progress; see lastFailure and the pods' logs."
    CHECKPOINTS_LOST = (
        "CheckpointsLost",
        "A checkpoint was committed and is gone; the job never starts at step 0 by itself.",
    )
    STARTUP_DEADLINE_EXCEEDED = (
        "StartupDeadlineExceeded",
        "The pods were not ready within runPolicy.startupDeadlineSeconds.",
    )
    DEADLINE_EXCEEDED = "DeadlineExceeded", "The job took longer than runPolicy.activeDeadlineSeconds."
    SUSPENDING = "Suspending", "A last checkpoint is written and uploaded, then the pods go."
    SUSPENDED = "Suspended", "Set runPolicy.suspend to false to go on."
    RESUMED = "Resumed", "The job goes on after a suspension."
    UNKNOWN = "Unknown", "The status has a reason that this operator version does not recognize; see the message."
    COMPLETED = "Completed", "All ranks ended well and the last checkpoint is safe."


HARDWARE_REASONS = frozenset({Reason.GPU_FAULT})
"""Restarts for these are counted as such."""
