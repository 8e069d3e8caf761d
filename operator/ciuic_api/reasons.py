"""The machine-readable reasons used in job statuses, events, metrics and logs, with their descriptions."""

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
    @functools.lru_cache  # The planner calls this many times per reconcile.
    def parse(text: str) -> "Reason":
        """Return the reason with this name, or UNKNOWN if another operator version wrote it."""
        return next((reason for reason in Reason if reason == text), Reason.UNKNOWN)

    INVALID_SPEC = "InvalidSpec", "The spec is invalid. The message names the field and how to correct it."
    UNKNOWN_RECEIVER = (
        "UnknownReceiver",
        "spec.alerts names a receiver that does not exist or is restricted to other namespaces.",
    )
    SPEC_IGNORED = (
        "SpecIgnored",
        "Part of the spec or an annotation cannot be applied to the running job. The job continues without it.",
    )
    OPERATOR_MISMATCH = (
        "OperatorMismatch",
        "The pods connect to another installation of the operator, so this one cannot detect their failures."
        " Suspend and resume the job to move it to this installation.",
    )
    RESOURCE_PRESSURE = (
        "ResourcePressure",
        "A pod is running out of memory or disk space. The message shows how much is left and what to do.",
    )
    QUEUED = "Queued", "The job is waiting for Kueue to admit it. The message quotes Kueue."
    PREEMPTED = (
        "Preempted",
        "Kueue needs the job's quota for another job. The job saves a final checkpoint and returns to its queue. This"
        " does not count as a restart.",
    )
    REQUEUING = (
        "Requeuing",
        "The job's Workload or PodGroup was evicted or deleted, or no longer matches the job. The job saves a final"
        " checkpoint and is scheduled again. This does not count as a restart.",
    )
    SCHEDULER_UNAVAILABLE = (
        "SchedulerUnavailable",
        "The job asks for Kueue or a gang scheduler that is not installed, does not respond or rejects the job.",
    )
    CREATING_PODS = "CreatingPods", "Rank pods are being created."
    SPARE_PROMOTED = (
        "SparePromoted",
        "A spare pod is replacing a lost pod. A new spare is created once the ranks are running.",
    )
    SPARE_NOT_READY = (
        "SpareNotReady",
        "A spare pod cannot be created, scheduled or used. Training continues without it.",
    )
    WAITING_FOR_PODS = "WaitingForPods", "Rank pods are being scheduled, pulling their image or starting."
    WAITING_FOR_OLD_PODS = (
        "WaitingForOldPods",
        "A pod of a deleted job with the same name is still terminating and blocks the pod name.",
    )
    UNSCHEDULABLE = "Unschedulable", "A rank pod cannot be scheduled on any node. The message quotes the scheduler."
    PODS_RELEASED = (
        "PodsReleased",
        "The job got only some of its pods within scheduling.releaseAfterSeconds. It has deleted them and will retry.",
    )
    SHRINKING = "Shrinking", "An elastic job continues on fewer nodes, because a missing pod was not replaced in time."
    GROWING = "Growing", "An elastic job saves a checkpoint and restarts on more nodes."
    IMAGE_UNAVAILABLE = (
        "ImageUnavailable",
        "The image of a rank pod cannot be pulled. Check spec.image and the chart value agentImage.",
    )
    POD_CONFIG_ERROR = (
        "PodConfigError",
        "A rank pod was rejected by a quota or admission policy, or refers to a missing object such as a Secret.",
    )
    WAITING_FOR_AGENTS = (
        "WaitingForAgents",
        "The pods are running, but their agents have not connected to the operator yet.",
    )
    AGENT_UNREACHABLE = (
        "AgentUnreachable",
        "The agent of a running pod has sent no heartbeat for a minute. Check the network and NetworkPolicies."
        " Running ranks are not restarted, but hangs cannot be detected. If the pod blocks a restart, it is"
        " replaced, provided that it was connected before and most other pods are connected.",
    )
    RUNNING_PREFLIGHT = "RunningPreflight", "New pods are measuring their network interfaces or running the benchmark."
    PREFLIGHT_WARNING = "PreflightWarning", "A preflight check found a problem that does not prevent training."
    PREFLIGHT_FAILED = (
        "PreflightFailed",
        "A preflight check failed in a pod. If the job has run before, the pod moves to another node when one is"
        " available.",
    )
    WAITING_FOR_STORE = "WaitingForStore", "The job cannot continue because the checkpoint store is not responding."
    WAITING_FOR_CHECKPOINT = (
        "WaitingForCheckpoint",
        "Training cannot start because a pod has been waiting for its checkpoint shards for over a minute.",
    )
    STORE_REFUSED = (
        "StoreRefused",
        "The checkpoint store rejected a request. Check the credentials and the bucket.",
    )
    RUN_OWNED = "RunOwned", "Another active job is using the same run. Choose another checkpoint.run."
    RUN_OWNERSHIP_CONFLICT = (
        "RunOwnershipConflict",
        "The run belongs to a job in another namespace or cluster. To take it over after that job is deleted, set"
        " the annotation ciuic.io/take-over-run to its UID.",
    )
    RUN_HAS_CHECKPOINTS = (
        "RunHasCheckpoints",
        "The run already has checkpoints, but checkpoint.resume is Never. Choose another checkpoint.run.",
    )
    CHECKPOINT_INCOMPATIBLE = (
        "CheckpointIncompatible",
        "The run's checkpoints were written with a different model, dataset or seed. Choose another checkpoint.run.",
    )
    MEMORY_TIER_TOO_SMALL = (
        "MemoryTierTooSmall",
        "The checkpoint shards do not fit in the memory tier. Increase checkpoint.memory.sizeLimit.",
    )
    QUIESCING = "Quiescing", "The ranks of the previous attempt are being stopped in all pods."
    SAVING_CHECKPOINT = (
        "SavingCheckpoint",
        "The latest checkpoint exists only in memory and is being uploaded before a pod is replaced.",
    )
    SELECTING_CHECKPOINT = (
        "SelectingCheckpoint",
        "All pods are ready, and the operator is selecting the checkpoint to resume from.",
    )
    RESTORING = "Restoring", "The ranks are restoring a checkpoint."
    FIRST_START = "FirstStart", "The run is new, so training starts at step 0."
    NO_CHECKPOINT_YET = (
        "NoCheckpointYet",
        "A failure occurred before the first checkpoint, so training restarts at step 0.",
    )
    SCRIPT_STARTED = "ScriptStarted", "The custom script has started. It is responsible for restoring its own state."
    LAUNCHER_DETECTED = (
        "LauncherDetected",
        "The command started a launcher, so it is started again, once per pod. This does not count as a restart.",
    )
    WORLD_SIZE_MISMATCH = (
        "WorldSizeMismatch",
        "The command does not start one group of nodes x ranksPerNode workers. The message says what to change.",
    )
    TRAINING = "Training", "All ranks are training."
    RESTART_REQUESTED = "RestartRequested", "A user requested a restart with `kubectl deepseek restart`."
    RANK_FAILED = "RankFailed", "A training process exited with an error."
    LOG_RULE_TRIGGERED = (
        "LogRuleTriggered",
        "A rule in watchdog.logRules matched a log line, or an expected line did not appear. The message names the"
        " rule.",
    )
    SLOW_RANK = (
        "SlowRank",
        "One rank (a straggler) has been slower than the others for a minute and is delaying all of them.",
    )
    GPU_FAULT = (
        "GpuFault",
        "The NVIDIA driver requires a GPU reset or node reboot, or is unresponsive while training is stalled. Pods"
        " move to another node if one is available. Otherwise, the job waits until the GPU is healthy.",
    )
    RANK_KILLED = "RankKilled", "A training process was killed by a signal."
    RANK_STOPPED = "RankStopped", "Training processes were stopped by a signal that the operator did not send."
    AGENT_RESTARTED = "AgentRestarted", "A pod's container restarted, which terminated its ranks."
    RESTORE_FAILED = "RestoreFailed", "A checkpoint could not be restored. The job falls back to the previous one."
    ROLLED_BACK = (
        "RolledBack",
        "Training diverged. The job rolls back to an older checkpoint, skips the samples since then and halves the"
        " learning rate. If this recurs, lower training.learningRate.peak.",
    )
    DIVERGED = "Diverged", "Training diverged, and a rollback did not or cannot fix it. The message says what to check."
    STEPS_SKIPPED = (
        "StepsSkipped",
        "The trainer recently skipped an anomalous step or lowered the learning rate. Training continues. See"
        " docs/training.md.",
    )
    REPLICATION_LAGGING = (
        "ReplicationLagging",
        "Peer replicas are out of date. Raise checkpoint.memory.everySteps, or check the network between the pods.",
    )
    PRECISION_UNAVAILABLE = (
        "PrecisionUnavailable",
        "The devices do not support the requested precision. The message names the precision used instead.",
    )
    RECORDS_TOO_LONG = (
        "RecordsTooLong",
        "Some conversations have more tokens than training.sequenceLength. The message says how many.",
    )
    TRANSPORT_DEGRADED = (
        "TransportDegraded",
        "The job requested RDMA, but its pods communicate over TCP sockets. With network.rdma.require, it fails.",
    )
    CHECKPOINT_UNUSED = "CheckpointUnused", "The script saves no checkpoints that the job can restore after a failure."
    CHECKPOINT_IGNORED = "CheckpointIgnored", "The script did not load the restored checkpoint and started from step 0."
    CHECKPOINT_INCOMPLETE = (
        "CheckpointIncomplete",
        "All ranks exited successfully, but the final checkpoint was not fully uploaded. The last steps are repeated.",
    )
    DRAINING = (
        "Draining",
        "A pod must leave its node, because the node is terminating or on request. All ranks write a checkpoint,"
        " and the job resumes from it.",
    )
    PREPARING_MOVE = (
        "PreparingMove",
        "A replacement is starting for a pod that must leave its node. The old pod stays until it is ready, if possible.",
    )
    GRACE_PERIOD_TOO_SHORT = (
        "GracePeriodTooShort",
        "A drain has lost steps or may lose some, because the final checkpoint does not fit in the pod's grace period.",
    )
    POD_DELETED = "PodDeleted", "A rank pod was deleted."
    POD_EVICTED = "PodEvicted", "A rank pod was evicted or preempted."
    STORAGE_EXCEEDED = (
        "StorageExceeded",
        "A rank pod was evicted for exceeding its ephemeral storage limit. The message names the limit to increase.",
    )
    POD_FAILED = "PodFailed", "A rank pod terminated or was rejected by its node."
    NODE_LOST = "NodeLost", "The node of a rank pod is unreachable."
    POD_LOST = (
        "PodLost",
        "Neither the operator nor peer pods have had a heartbeat from a rank pod for 10 seconds. The pod is replaced.",
    )
    NETWORK_PARTITION = (
        "NetworkPartition",
        "Pods can reach the operator but not each other. If training stalls, all ranks are restarted. A single"
        " isolated pod moves to another node when one is available.",
    )
    CORRELATED_FAILURE = (
        "CorrelatedFailure",
        "Many jobs in the namespace, or several nodes of this job, failed together. The job restarts after a"
        " backoff and no node is excluded. `kubectl deepseek restart` skips the backoff.",
    )
    STALLED = (
        "Stalled",
        "The ranks are running but making no progress. A hang is not confirmed yet, so nothing has been restarted.",
    )
    HANG = "Hang", "No rank made progress within the timeout of its phase. See status.lastFailure and its diagnostics."
    WATCHDOG_OFF = (
        "WatchdogOff",
        "The job is not restarted because the watchdog is disabled. Enable it with the label ciuic.io/watchdog.",
    )
    RESTART_LIMIT_EXCEEDED = "RestartLimitExceeded", "The job needed more restarts than watchdog.restarts allows."
    CRASH_LOOP = (
        "CrashLoop",
        "The same failure occurred three times without progress. See status.lastFailure and the pod logs.",
    )
    CHECKPOINTS_LOST = (
        "CheckpointsLost",
        "The job's committed checkpoints are no longer available. It does not restart from step 0 automatically.",
    )
    STARTUP_DEADLINE_EXCEEDED = (
        "StartupDeadlineExceeded",
        "The pods were not ready within runPolicy.startupDeadlineSeconds.",
    )
    DEADLINE_EXCEEDED = "DeadlineExceeded", "The job took longer than runPolicy.activeDeadlineSeconds."
    SUSPENDING = "Suspending", "A final checkpoint is being written and uploaded before the pods are deleted."
    SUSPENDED = "Suspended", "The job is suspended. Set runPolicy.suspend to false to resume it."
    RESUMED = "Resumed", "The job is resuming after a suspension."
    UPDATING = "Updating", "The spec was edited. A final checkpoint is being saved before all pods are replaced."
    UPDATED = "Updated", "The job is resuming with its edited spec."
    RETRYING = "Retrying", "A failed job is starting again because it was corrected or restarted."
    UNKNOWN = "Unknown", "The status has a reason that this operator version does not recognize; see the message."
    COMPLETED = "Completed", "The final checkpoint is committed, or all ranks of a custom script exited successfully."


HARDWARE_REASONS = frozenset({Reason.GPU_FAULT})
"""Restarts with these reasons are counted as hardware restarts."""
