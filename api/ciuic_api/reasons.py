"""The problem catalog: every reason that a job's status, events, alerts, metrics and logs can give.

An entry holds what is true of every occurrence: the name, the severity, the alert behavior, and the cause and remedy in
each language. The details of one occurrence, such as the exception and the node, are a `Problem` in the job's status.

A reason can appear in three places, and needs only one entry for all of them:

- `status.reason` explains the job's state, with details in `status.problem`. If the entry has `blocks`, a job that
  waits for this reason alerts.
- The failure history lists what ended earlier attempts.
- `status.warnings` lists problems that do not change the state. These entries have an `alert`.

Nothing else lists reasons. The values of `spec.alerts[].when`, the size of `status.warnings`, the texts of alerts, of
the CLI and of the dashboard, and the tables in docs/reference/reasons.md are all derived from this module.
"""

import enum
import functools
from dataclasses import KW_ONLY, dataclass
from typing import NamedTuple

from .names import LABEL_JOB, LOCAL_COMMANDS, LOCAL_OPTION, localize_commands


class Text(NamedTuple):
    """The same text in English and in Simplified Chinese."""

    en: str
    zh: str

    def translate(self, language: str) -> str:
        return self.zh if language == "zh" else self.en


class Severity(enum.StrEnum):
    """The members are ordered from the most to the least severe."""

    CRITICAL = "critical"
    """The job cannot train without user action."""
    WARNING = "warning"
    """Something is wrong, but training continues or the operator can recover."""
    INFO = "info"
    """This is part of normal operation."""


class Alerting(enum.Enum):
    """How a warning alerts. Every warning alerts when it appears, and again when it gets a new finding."""

    UNTIL_RESOLVED = enum.auto()
    """A second alert reports that the warning has cleared."""
    PER_ATTEMPT = enum.auto()
    """Like UNTIL_RESOLVED, but a restart also clears the warning, and that is not reported as a recovery."""
    ONCE = enum.auto()
    """The alert is never resolved, because the problem may remain after the warning has cleared."""
    ON_REQUEST = enum.auto()
    """Like UNTIL_RESOLVED, but only for receivers that list it in `when`, because healthy jobs have this warning
    too."""


@dataclass(frozen=True)
class Entry:
    name: str
    severity: Severity
    cause: Text
    """One short sentence that says what happened. For a warning, it is also the headline of the alert."""
    _: KW_ONLY
    effect: Text | None = None
    """The consequence for the job, and the action that the operator takes."""
    remedy: Text | None = None
    """The action that the user should take. A detector can give a more specific remedy."""
    command: str | None = None
    """The command to run next. It can contain {job}, {node}, {rank} and {n}, which selects the namespace."""
    alert: Alerting | None = None
    """How the reason alerts while it is in `status.warnings`, or None if it is never a warning."""
    blocks: bool = False
    """Whether a job that waits for this reason usually stays blocked without user action, which sends a Waiting
    alert."""
    is_from_agent: bool = False
    """Whether agents raise this warning in their reports. It then needs no detector in the operator."""


RESUME_SETTING = 'checkpoint.resumeArgs: [--resume, "$(CIUIC_RESUME_FROM)"]'

_DESCRIBE = f"kubectl {{n}} describe pods -l {LABEL_JOB}={{job}}"
_PODS = f"kubectl {{n}} get pods -l {LABEL_JOB}={{job}} -o wide"
_EVENTS = "kubectl {n} describe dsj {job}"
_EDIT = "kubectl {n} edit dsj {job}"
_APPLY = "kubectl {n} apply -f FILE"
_RECREATE = "kubectl {n} delete dsj {job} && kubectl {n} apply -f FILE"
_NODE = "kubectl describe node {node}"
_FAILED_LOG = "kubectl deepseek logs {job} {n} --rank failed --tail 40"
_ALL_LOGS = "kubectl deepseek logs {job} {n} --rank all --tail 40"
_DIAGNOSTICS = "kubectl deepseek diagnostics {job} {n}"
_START_NEW_RUN = "kubectl deepseek restart {job} {n} --new-run"
_RESUME_SAME_RUN = "kubectl deepseek restart {job} {n} --same-run"
_DOCTOR = "kubectl deepseek doctor {job} {n}"

_ANOTHER_RUN = Text("Apply a new job with another checkpoint.run.", "请使用另一个 checkpoint.run 提交新任务。")
_CHECK_NODE = Text("If this recurs, check the node.", "如果反复出现，请检查该节点。")
_FIX_ERROR = Text("Find the error in the rank's log and correct it.", "请在该 rank 的日志中查找错误并修正。")
_FIX_AND_RETRY = Text(
    "Correct the error. If the job came from `kubectl deepseek run`, use that command again, because a restart repeats"
    " the old code. Otherwise, apply any change and run `kubectl deepseek restart`.",
    "请修正错误。如果任务由 `kubectl deepseek run` 创建，请再次执行该命令，因为重启仍会运行旧代码。"
    "否则，请应用修改，然后执行 `kubectl deepseek restart`。",
)
_READ_STACKS = Text(
    "Read the stack traces to see where the ranks are waiting.", "请查看调用栈，确认各 rank 在何处等待。"
)


class Reason(enum.StrEnum):
    def __new__(cls, entry: Entry) -> "Reason":
        member = str.__new__(cls, entry.name)
        member._value_ = entry.name
        member.entry = entry
        return member

    entry: Entry

    @staticmethod
    @functools.lru_cache  # The planner calls this many times per reconcile.
    def parse(text: str) -> "Reason":
        """Return the reason with this name, or UNKNOWN if another operator version wrote it."""
        return next((reason for reason in Reason if reason == text), Reason.UNKNOWN)

    # Normal operation

    QUEUED = Entry(
        "Queued", Severity.INFO, Text("The job is waiting for Kueue to admit it.", "任务正在排队，等待 Kueue 准入。")
    )
    WAITING_FOR_JOB = Entry(
        "WaitingForJob",
        Severity.INFO,
        Text(
            "The job is waiting for another job, whose results it reads.",
            "任务需要读取另一个任务的结果，正在等待其完成。",
        ),
    )
    CREATING_PODS = Entry("CreatingPods", Severity.INFO, Text("Rank pods are being created.", "正在创建训练 Pod。"))
    WAITING_FOR_PODS = Entry(
        "WaitingForPods",
        Severity.INFO,
        Text("Rank pods are being scheduled, pulling their image or starting.", "Pod 正在调度、拉取镜像或启动。"),
    )
    WAITING_FOR_AGENTS = Entry(
        "WaitingForAgents",
        Severity.INFO,
        Text(
            "The pods are running, but their agents have not connected yet.",
            "Pod 已运行，但 agent 尚未连接到 Operator。",
        ),
    )
    RUNNING_PREFLIGHT = Entry(
        "RunningPreflight",
        Severity.INFO,
        Text(
            "New pods are measuring their network interfaces or running the benchmark.",
            "新 Pod 正在测量网络接口或运行基准测试。",
        ),
    )
    SPARE_PROMOTED = Entry(
        "SparePromoted", Severity.INFO, Text("A spare pod is replacing a lost pod.", "备用 Pod 正在接替丢失的 Pod。")
    )
    PREPARING_CODE = Entry(
        "PreparingCode",
        Severity.INFO,
        Text(
            "The pods are downloading the code and the data, and installing packages.",
            "Pod 正在下载代码和数据并安装依赖包。",
        ),
    )
    PREPARING_PODS = Entry(
        "PreparingPods",
        Severity.INFO,
        Text(
            "The pods are stopping any old ranks, running their checks and looking for checkpoints.",
            "Pod 正在终止遗留的训练进程（如有）、执行检查并查找检查点。",
        ),
    )
    SAVING_CHECKPOINT = Entry(
        "SavingCheckpoint",
        Severity.INFO,
        Text("The latest checkpoint is being uploaded before a pod is replaced.", "正在上传最新检查点，随后替换 Pod。"),
    )
    RESTORING = Entry("Restoring", Severity.INFO, Text("The ranks are restoring a checkpoint.", "正在从检查点恢复。"))
    STARTED = Entry(
        "Started",
        Severity.INFO,
        Text(
            "The ranks have started, and the operator has no checkpoint to restore.",
            "训练进程已启动，Operator 没有可恢复的检查点。",
        ),
    )
    STARTING_NEW_RUN = Entry(
        "StartingNewRun",
        Severity.INFO,
        Text(
            "An earlier job had this name. This job starts a new run, and the earlier results are kept.",
            "之前有过同名任务。本任务开始一个新的 run，之前的结果会保留。",
        ),
    )
    LAUNCH_MODE_CHANGED = Entry(
        "LaunchModeChanged",
        Severity.INFO,
        Text(
            "The command needs the other launch mode, so it is started again. This does not count as a restart.",
            "命令需要另一种启动方式，正在重新启动，不计入重启次数。",
        ),
    )
    NEW_SEED_NEEDED = Entry(
        "NewSeedNeeded",
        Severity.INFO,
        Text(
            "The script has skipped a finished training, so it is started again with a new random seed.",
            "脚本跳过了已完成的训练，正在用新的随机种子重新启动。",
        ),
    )
    TRAINING = Entry("Training", Severity.INFO, Text("All ranks are training.", "所有 rank 正在训练。"))
    GROWING = Entry(
        "Growing",
        Severity.INFO,
        Text("An elastic job saves a checkpoint and restarts on more nodes.", "弹性任务保存检查点后扩容重启。"),
    )
    DRAINING = Entry(
        "Draining",
        Severity.INFO,
        Text("A pod must leave its node.", "Pod 需要迁出所在节点。"),
        effect=Text(
            "All ranks write a checkpoint, and the job resumes from it.", "所有 rank 先保存检查点，随后从该检查点恢复。"
        ),
    )
    REQUEUING = Entry(
        "Requeuing",
        Severity.INFO,
        Text(
            "The job's Workload or PodGroup was preempted, evicted or deleted, or no longer matches the job.",
            "任务的 Workload 或 PodGroup 被抢占或已失效。",
        ),
        effect=Text(
            "The job saves a final checkpoint and is scheduled again. This does not count as a restart.",
            "任务保存最终检查点后重新调度，不计入重启次数。",
        ),
    )
    UPDATING = Entry(
        "Updating",
        Severity.INFO,
        Text(
            "The spec was edited, so a final checkpoint is being saved before all pods are replaced.",
            "任务配置已修改，正在保存最终检查点，随后替换所有 Pod。",
        ),
    )
    SUSPENDING = Entry(
        "Suspending",
        Severity.INFO,
        Text("A final checkpoint is being saved before the pods are deleted.", "正在保存最终检查点，随后删除 Pod。"),
    )
    SUSPENDED = Entry(
        "Suspended",
        Severity.INFO,
        Text("The job is suspended.", "任务已暂停。"),
        command="kubectl deepseek resume {job} {n}",
    )
    RESUMED = Entry(
        "Resumed",
        Severity.INFO,
        Text(
            "The job is starting again after a suspension, an update or a corrected failure.",
            "任务在暂停、修改配置或修正故障后重新启动。",
        ),
    )
    COMPLETED = Entry(
        "Completed",
        Severity.INFO,
        Text(
            "All ranks have finished, and the final checkpoint, if any, is saved.",
            "所有 rank 均已完成，最终检查点（如有）已保存。",
        ),
    )
    UNKNOWN = Entry(
        "Unknown", Severity.INFO, Text("This version does not recognize the reason.", "当前版本无法识别该原因。")
    )

    # Problems that keep a job from starting

    INVALID_SPEC = Entry(
        "InvalidSpec",
        Severity.CRITICAL,
        Text("The spec is invalid.", "spec 无效。"),
        remedy=Text("Correct the field and apply the job again.", "请修改该字段后重新提交任务。"),
        command=_APPLY,
        alert=Alerting.UNTIL_RESOLVED,
        blocks=True,
    )
    SCHEDULER_UNAVAILABLE = Entry(
        "SchedulerUnavailable",
        Severity.CRITICAL,
        Text(
            "Kueue or the gang scheduler is not installed, does not respond or rejects the job.",
            "任务所需的 Kueue 或 Gang 调度器未安装、无响应或拒绝了该任务。",
        ),
        remedy=Text("Check the scheduler and the job's queue.", "请检查调度器和任务所用的队列。"),
        command=_EVENTS,
        blocks=True,
    )
    UNSCHEDULABLE = Entry(
        "Unschedulable",
        Severity.CRITICAL,
        Text("A rank pod cannot be scheduled on any node.", "训练 Pod 无法调度到任何节点。"),
        remedy=Text("Free or add nodes, or request fewer resources.", "请释放或增加节点，或减少资源请求。"),
        command=_DESCRIBE,
        blocks=True,
    )
    PODS_RELEASED = Entry(
        "PodsReleased",
        Severity.WARNING,
        Text(
            "The job could not start within scheduling.releaseAfterSeconds.",
            "任务未能在 scheduling.releaseAfterSeconds 之内启动。",
        ),
        effect=Text("The job has deleted its pods and will retry.", "任务已释放现有 Pod，稍后重试。"),
        remedy=Text("Free or add nodes, or request fewer resources.", "请释放或增加节点，或减少资源请求。"),
        command=_EVENTS,
        blocks=True,
    )
    IMAGE_UNAVAILABLE = Entry(
        "ImageUnavailable",
        Severity.CRITICAL,
        Text("The image of a rank pod cannot be pulled.", "训练 Pod 的镜像拉取失败。"),
        remedy=Text(
            "Check spec.image and the pod's imagePullSecrets.", "请检查 spec.image 和 Pod 的 imagePullSecrets。"
        ),
        command=_DESCRIBE,
        blocks=True,
    )
    POD_CONFIG_ERROR = Entry(
        "PodConfigError",
        Severity.CRITICAL,
        Text(
            "A rank pod was rejected, or refers to a missing object such as a Secret.",
            "训练 Pod 被拒绝，或引用的对象（如 Secret）不存在。",
        ),
        remedy=Text(
            "Create the missing object, or make the pod fit the namespace's quotas and policies.",
            "请创建缺失的对象，或使 Pod 符合命名空间的配额和准入策略。",
        ),
        command=_EVENTS,
        blocks=True,
    )
    PREFLIGHT_FAILED = Entry(
        "PreflightFailed",
        Severity.CRITICAL,
        Text("A preflight check failed in a pod.", "Pod 预检失败。"),
        effect=Text(
            "If the job has run before, the pod moves to another node when one is available.",
            "若任务曾正常运行且有可用节点，Pod 将重新调度。",
        ),
        remedy=Text("Repair the node or correct the job's spec.", "请修复该节点或修正任务配置。"),
        command=_DOCTOR,
        blocks=True,
    )
    WAITING_FOR_STORE = Entry(
        "WaitingForStore",
        Severity.CRITICAL,
        Text(
            "The checkpoint store, or a pod that has the checkpoint, is not responding.",
            "检查点存储或持有检查点的 Pod 无响应。",
        ),
        remedy=Text(
            "Check that the pods can reach the store and each other."
            " For S3, check the scheme, host and port of checkpoint.s3.endpoint.",
            "请检查 Pod 能否访问存储及其他 Pod。使用 S3 时，请检查 checkpoint.s3.endpoint 的协议、主机和端口。",
        ),
        command=_ALL_LOGS,
        blocks=True,
    )
    STORE_REFUSED = Entry(
        "StoreRefused",
        Severity.CRITICAL,
        Text("The checkpoint store rejected a request.", "检查点存储拒绝了请求。"),
        remedy=Text("Correct the Secret or the bucket's policy.", "请修正 Secret 中的密钥或存储桶的权限。"),
        command=_ALL_LOGS,
        blocks=True,
    )
    RUN_OWNED = Entry(
        "RunOwned",
        Severity.CRITICAL,
        Text("The run belongs to another job.", "该 run 属于另一个任务。"),
        remedy=_ANOTHER_RUN,
        command="kubectl get dsj --all-namespaces",
        blocks=True,
    )
    EARLIER_JOB_BLOCKED = Entry(
        "EarlierJobBlocked",
        Severity.CRITICAL,
        Text(
            "The job whose results this one reads has failed, was deleted, has no results, or waits for this one.",
            "本任务要读取另一个任务的结果，但该任务已失败、已被删除、没有结果，或正在等待本任务。",
        ),
        remedy=Text("Correct that job. This one starts after it.", "请修正该任务。它完成后，本任务会自动开始。"),
        command="kubectl {n} get dsj",
        blocks=True,
    )

    # Failures that end an attempt

    RANK_FAILED = Entry(
        "RankFailed",
        Severity.WARNING,
        Text("A training process exited with an error.", "训练进程异常退出。"),
        remedy=_FIX_ERROR,
        command=_DIAGNOSTICS,
    )
    RANK_KILLED = Entry(
        "RankKilled",
        Severity.WARNING,
        Text("A training process was killed by a signal.", "训练进程被信号终止。"),
        remedy=Text(
            "Check the rank's last output and, after SIGKILL, whether it ran out of memory.",
            "请检查该 rank 的最后输出；若信号是 SIGKILL，还请检查它是否耗尽了内存。",
        ),
        command=_DIAGNOSTICS,
    )
    RANK_STOPPED = Entry(
        "RankStopped",
        Severity.WARNING,
        Text(
            "A training process was stopped by a signal that the operator did not send.",
            "训练进程收到非 Operator 发出的停止信号。",
        ),
        remedy=Text("Find out what stopped the process.", "请排查该进程被停止的原因。"),
        command=_FAILED_LOG,
    )
    HANG = Entry(
        "Hang",
        Severity.WARNING,
        Text(
            "No rank made progress within the timeout of its phase.",
            "训练卡死（hang）：所有 rank 在当前阶段的超时时间内均无进展。",
        ),
        remedy=_READ_STACKS,
        command=_DIAGNOSTICS,
    )
    AGENT_RESTARTED = Entry(
        "AgentRestarted",
        Severity.WARNING,
        Text("A pod's container restarted, which terminated its ranks.", "Pod 的容器重启，其训练进程随之结束。"),
        remedy=Text("Check the container's last output and its memory limit.", "请检查容器的最后输出和内存上限。"),
        command=_FAILED_LOG,
    )
    RESTORE_FAILED = Entry(
        "RestoreFailed",
        Severity.WARNING,
        Text("A checkpoint could not be restored.", "检查点恢复失败。"),
        effect=Text(
            "The job uses another copy, or else the previous checkpoint.", "任务改用其他副本，否则回退到上一个检查点。"
        ),
    )
    LOAD_FAILED = Entry(
        "LoadFailed",
        Severity.WARNING,
        Text(
            "The script raised an exception while it loaded the restored checkpoint.",
            "脚本在加载已恢复的检查点时抛出异常。",
        ),
        effect=Text(
            "After one retry, the job pins it and tries the previous one.",
            "重试一次后，任务会固定保留该检查点并尝试上一个。",
        ),
        remedy=Text(
            "Check that the script can load what it saves. After a correction, `kubectl deepseek restart --from-step`"
            " returns to the checkpoint.",
            "请检查脚本是否保存了需要加载的全部内容。修正后，可用 `kubectl deepseek restart --from-step`"
            " 回到该检查点。",
        ),
    )
    ROLLED_BACK = Entry(
        "RolledBack",
        Severity.WARNING,
        Text("Training diverged.", "训练发散。"),
        effect=Text(
            "The job restores an older checkpoint."
            " The built-in trainer also skips the samples since then and halves the learning rate.",
            "任务回滚到较早的检查点。内置训练器还会跳过相关样本并将学习率减半。",
        ),
        remedy=Text("If this recurs, lower the learning rate.", "如果反复出现，请调低学习率。"),
    )
    CHECKPOINT_INCOMPLETE = Entry(
        "CheckpointIncomplete",
        Severity.WARNING,
        Text(
            "All ranks exited successfully, but the final checkpoint was not fully uploaded.",
            "所有 rank 均正常退出，但最终检查点未完整上传。",
        ),
        effect=Text("The last steps are repeated.", "将重新训练最后几步。"),
    )
    RESTART_REQUESTED = Entry(
        "RestartRequested", Severity.WARNING, Text("A user requested a restart.", "用户请求重启。")
    )
    BACK_OFF = Entry(
        "BackOff",
        Severity.WARNING,
        Text("The job has failed again without a newer checkpoint.", "任务再次失败，且期间没有更新的检查点。"),
        effect=Text("It starts again at the time in its message.", "任务将在消息所示的时间再次启动。"),
        remedy=Text(
            "To start it now, run `kubectl deepseek restart`.", "如需立即启动，请运行 `kubectl deepseek restart`。"
        ),
        command=_FAILED_LOG,
    )
    POD_DELETED = Entry("PodDeleted", Severity.WARNING, Text("A rank pod was deleted.", "训练 Pod 被删除。"))
    POD_EVICTED = Entry(
        "PodEvicted",
        Severity.WARNING,
        Text("A rank pod was evicted or preempted.", "训练 Pod 被驱逐或抢占。"),
        remedy=_CHECK_NODE,
        command=_NODE,
    )
    RESOURCES_EXCEEDED = Entry(
        "ResourcesExceeded",
        Severity.WARNING,
        Text("A rank pod was evicted for using too much memory or disk.", "训练 Pod 因内存或磁盘用量超限被驱逐。"),
        remedy=Text("Raise the request or the limit, or use less.", "请调大资源请求或上限，或减少用量。"),
        command="kubectl {n} get events --field-selector reason=Evicted",
    )
    POD_FAILED = Entry(
        "PodFailed",
        Severity.WARNING,
        Text("A rank pod terminated or was rejected by its node.", "训练 Pod 已终止或被节点拒绝。"),
        remedy=Text("Check the pod's events.", "请查看 Pod 的事件。"),
        command=_DESCRIBE,
        blocks=True,
    )
    NODE_LOST = Entry(
        "NodeLost",
        Severity.WARNING,
        Text("The node of a rank pod is unreachable.", "训练 Pod 所在节点失联。"),
        remedy=Text("Check the node.", "请检查该节点。"),
        command=_NODE,
    )
    POD_LOST = Entry(
        "PodLost",
        Severity.WARNING,
        Text(
            "Neither the operator nor peer pods have had a heartbeat from a rank pod for 10 seconds.",
            "Operator 和其他 Pod 均超过 10 秒未收到该 Pod 的心跳。",
        ),
        effect=Text("The pod is replaced.", "该 Pod 将被替换。"),
        remedy=_CHECK_NODE,
        command=_NODE,
    )
    NO_CHECKPOINT_YET = Entry(
        "NoCheckpointYet",
        Severity.WARNING,
        Text("A failure occurred before the first checkpoint.", "首个检查点之前发生故障。"),
        effect=Text("Training restarts at step 0.", "任务从第 0 步重新开始。"),
    )
    CHECKPOINT_NOT_KEPT = Entry(
        "CheckpointNotKept",
        Severity.WARNING,
        Text("The job's checkpoints were lost with a pod's disk.", "检查点已随 Pod 的磁盘一起丢失。"),
        effect=Text("Training restarts at step 0.", "任务从第 0 步重新开始。"),
        remedy=Text(
            "Mount a shared persistent volume at checkpoint.directory, or set checkpoint.path in a new job.",
            "请在 checkpoint.directory 挂载所有 Pod 共享的持久卷，或在新任务中设置 checkpoint.path。",
        ),
    )
    SHRINKING = Entry(
        "Shrinking",
        Severity.WARNING,
        Text("A missing pod was not replaced in time.", "缺失的 Pod 未能及时补齐。"),
        effect=Text("The elastic job continues on fewer nodes.", "弹性任务缩容后继续训练。"),
    )

    # Failures that end a job

    CRASH_LOOP = Entry(
        "CrashLoop",
        Severity.CRITICAL,
        Text(
            "A job that has never trained has twice had an error that restarts do not cure, such as a NameError.",
            "任务从未完成训练步骤，且两次出现重启无法解决的错误（如 NameError）。",
        ),
        remedy=_FIX_AND_RETRY,
        command=_FAILED_LOG,
    )
    RESTART_LIMIT_EXCEEDED = Entry(
        "RestartLimitExceeded",
        Severity.CRITICAL,
        Text("The job needed more restarts than watchdog.restarts allows.", "重启次数超过 watchdog.restarts 的上限。"),
        remedy=_FIX_AND_RETRY,
        command=_FAILED_LOG,
    )
    WORLD_SIZE_MISMATCH = Entry(
        "WorldSizeMismatch",
        Severity.WARNING,
        Text(
            "The command does not start one group of nodes x ranksPerNode workers.",
            "训练进程的 WORLD_SIZE 与 nodes x ranksPerNode 不一致。",
        ),
        effect=Text(
            "The job fails, unless it has one node or only a stage of the command differs.",
            "除非任务只有一个节点或仅命令的某个阶段不一致，否则任务失败。",
        ),
        remedy=Text(
            "Unless this is intended, start the workers with torchrun, without options for their number.",
            "如非有意为之，请用 torchrun 启动训练进程，并且不要指定进程数量。",
        ),
        command=_APPLY,
        alert=Alerting.ONCE,
    )
    DIVERGED = Entry(
        "Diverged",
        Severity.WARNING,
        Text("Training has diverged.", "训练已发散。"),
        effect=Text(
            "A script's last finite checkpoint is pinned in the store."
            " watchdog.onDivergence decides whether training continues.",
            "脚本最后一个数值正常的检查点会固定保留在存储中。是否继续训练由 watchdog.onDivergence 决定。",
        ),
        remedy=Text(
            "Lower the learning rate (training.learningRate.peak for the built-in trainer), or correct the data."
            " Then restart the job.",
            "请调低学习率（内置训练器为 training.learningRate.peak）或修正数据，然后重启任务。",
        ),
        command=f"{_APPLY} && kubectl deepseek restart {{job}} {{n}}",
        alert=Alerting.UNTIL_RESOLVED,
    )
    PREPARATION_FAILED = Entry(
        "PreparationFailed",
        Severity.CRITICAL,
        Text(
            "The code or the data cannot be downloaded, or the packages cannot be installed.",
            "无法下载代码或数据，或无法安装依赖包。",
        ),
        effect=Text(
            "The job fails, unless the same step has worked before. In that case, the pod keeps trying.",
            "任务失败；若该步骤此前曾成功，Pod 会持续重试。",
        ),
        remedy=Text(
            "Check the requirements file, the package index and the store.", "请检查依赖文件、软件包索引和存储。"
        ),
        command=_ALL_LOGS,
        blocks=True,
    )
    RUN_HAS_OTHER_SETTINGS = Entry(
        "RunHasOtherSettings",
        Severity.CRITICAL,
        Text(
            "The run's checkpoints were saved with other settings, by an earlier job or before an edit.",
            "已有的检查点是以不同的设置保存的，来自之前的同名任务或本次修改之前。",
        ),
        effect=Text(
            "The job stops before it trains. The checkpoints are unchanged.", "任务在训练前停止，已有检查点保持不变。"
        ),
        remedy=Text(
            "Run `kubectl deepseek restart` with --new-run to start from step 0, or with --same-run to resume.",
            "执行 `kubectl deepseek restart`：加 --new-run 从第 0 步开始，加 --same-run 继续训练。",
        ),
        command=_START_NEW_RUN,
    )
    CHECKPOINT_INCOMPATIBLE = Entry(
        "CheckpointIncompatible",
        Severity.CRITICAL,
        Text(
            "The run's checkpoints were written with a different model, dataset or seed.",
            "已有检查点与当前的模型、数据集或随机种子不兼容。",
        ),
        remedy=_ANOTHER_RUN,
        command=_APPLY,
    )
    CHECKPOINTS_LOST = Entry(
        "CheckpointsLost",
        Severity.CRITICAL,
        Text("The job's committed checkpoints are no longer available.", "已提交的检查点丢失。"),
        effect=Text("The job does not restart from step 0 automatically.", "任务不会自动从第 0 步重新训练。"),
        remedy=Text(
            "Recover the checkpoint files and restart the job."
            " To start from step 0, apply a new job with another checkpoint.run.",
            "请恢复检查点文件后重启任务。如需从头开始，请使用另一个 checkpoint.run 提交新任务。",
        ),
        command=_RECREATE,
    )
    STARTUP_DEADLINE_EXCEEDED = Entry(
        "StartupDeadlineExceeded",
        Severity.CRITICAL,
        Text(
            "The pods were not ready within runPolicy.startupDeadlineSeconds.",
            "Pod 未能在 runPolicy.startupDeadlineSeconds 之内就绪。",
        ),
        remedy=Text(
            "Correct what blocks the pods, or raise runPolicy.startupDeadlineSeconds.",
            "请排除 Pod 无法就绪的原因，或调大 runPolicy.startupDeadlineSeconds。",
        ),
        command=_EVENTS,
    )
    DEADLINE_EXCEEDED = Entry(
        "DeadlineExceeded",
        Severity.CRITICAL,
        Text(
            "The job has reached its time limit (runPolicy.activeDeadlineSeconds).",
            "任务已达到时间上限（runPolicy.activeDeadlineSeconds）。",
        ),
        remedy=Text(
            "Restart the job to continue from its newest checkpoint for the same time again."
            " You can raise the limit first.",
            "重启任务即可从最新的检查点继续，并重新计时；也可以先调大上限。",
        ),
        command="kubectl deepseek restart {job} {n}",
    )

    # Warnings. Some of them also end an attempt or block a restart when the problem gets worse.

    NO_PROGRESS = Entry(
        "NoProgress",
        Severity.WARNING,
        Text("Training is making no progress.", "训练停滞。"),
        effect=Text(
            "Stack traces of the ranks are saved. Nothing has been restarted yet.", "已保存各 rank 的调用栈，暂不重启。"
        ),
        remedy=_READ_STACKS,
        command=_DIAGNOSTICS,
        alert=Alerting.PER_ATTEMPT,
    )
    SLOW_RANK = Entry(
        "SlowRank",
        Severity.WARNING,
        Text("A straggler rank is slowing down training.", "检测到慢节点（straggler）。"),
        effect=Text("Training continues at the speed of the slowest rank.", "任务以最慢 rank 的速度继续训练。"),
        remedy=Text(
            "Compare the rank's GPU with the others."
            " If its node is slow, exclude the node or set watchdog.replaceStragglers.",
            "请将该 rank 的 GPU 与其他 GPU 比较。如果是节点慢，请排除该节点或设置 watchdog.replaceStragglers。",
        ),
        command="kubectl deepseek dashboard {job} {n}",
        alert=Alerting.PER_ATTEMPT,
    )
    AGENT_UNREACHABLE = Entry(
        "AgentUnreachable",
        Severity.WARNING,
        Text("The operator gets no heartbeats from the agent of a running pod.", "Operator 收不到 Pod 的 agent 心跳。"),
        effect=Text(
            "Running ranks are not restarted, but hangs cannot be detected."
            " A pod that blocks a restart may be replaced.",
            "运行中的 rank 不会重启，但无法检测训练卡死；若阻塞重启，该 Pod 可能被替换。",
        ),
        remedy=Text(
            "Check whether a NetworkPolicy or firewall blocks the connection, or the pod gets too little CPU time.",
            "请检查连接是否被 NetworkPolicy 或防火墙阻断，以及 Pod 是否分不到足够的 CPU。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.PER_ATTEMPT,
        blocks=True,
    )
    NETWORK_PARTITION = Entry(
        "NetworkPartition",
        Severity.WARNING,
        Text("Pods can reach the operator but not each other.", "Pod 可连接 Operator，但彼此网络不通。"),
        effect=Text(
            "The ranks are restarted only if training stalls. A single isolated pod then moves to another node.",
            "仅在训练停滞时重启；若仅一个 Pod 被隔离，该 Pod 将重新调度。",
        ),
        remedy=Text(
            "Check whether a NetworkPolicy or firewall blocks the connection.",
            "请检查连接是否被 NetworkPolicy 或防火墙阻断。",
        ),
        command=_NODE,
        alert=Alerting.PER_ATTEMPT,
    )
    GPU_FAULT = Entry(
        "GpuFault",
        Severity.WARNING,
        Text("The NVIDIA driver reports a faulty GPU or is unresponsive.", "NVIDIA 驱动报告 GPU 故障或无响应。"),
        effect=Text(
            "The ranks are restarted only if they fail or stall. The pod then moves to another node, if one is free.",
            "仅在训练进程失败或停滞时重启；有可用节点时 Pod 将重新调度。",
        ),
        remedy=Text("Reset the GPU or reboot the node.", "请重置 GPU 或重启节点。"),
        command=_NODE,
        alert=Alerting.ONCE,
        blocks=True,
    )
    LOG_RULE_TRIGGERED = Entry(
        "LogRuleTriggered",
        Severity.WARNING,
        Text("A rule in watchdog.logRules was triggered.", "触发了 watchdog.logRules 中的日志规则。"),
        effect=Text(
            "The job continues, unless the rule's action is Restart or Fail.",
            "除非规则的 action 为 Restart 或 Fail，否则任务继续运行。",
        ),
        remedy=Text("Read the rank's log.", "请查看该 rank 的日志。"),
        command="kubectl deepseek logs {job} {n} --rank {rank} --tail 40",
        alert=Alerting.ONCE,
    )
    RESOURCE_PRESSURE = Entry(
        "ResourcePressure",
        Severity.WARNING,
        Text("A pod is running out of memory or disk space.", "Pod 的内存或磁盘即将耗尽。"),
        effect=Text(
            "Training continues, but the pod may be OOM-killed or evicted.",
            "训练继续，但 Pod 可能因 OOM 被终止或被驱逐。",
        ),
        remedy=Text(
            "For memory, raise the limit in spec.resources. For a disk or a volume, free space or enlarge it.",
            "内存不足时，请调大 spec.resources 中的上限。磁盘或卷的空间不足时，请清理空间或扩容。",
        ),
        command=_DESCRIBE,
        alert=Alerting.UNTIL_RESOLVED,
        is_from_agent=True,
    )
    VOLUME_BLOCKED = Entry(
        "VolumeBlocked",
        Severity.WARNING,
        Text("A volume of a pod has not responded for two minutes.", "Pod 的某个存储卷已有两分钟没有响应。"),
        effect=Text(
            "Checkpoints on it are neither uploaded nor restored. If it delays a restart, the pod is replaced once.",
            "该卷上的检查点无法上传或恢复；若因此无法重启，Pod 将被替换一次。",
        ),
        remedy=Text("Check the file server and the mount on the node.", "请检查文件服务器以及节点上的挂载。"),
        command=_NODE,
        alert=Alerting.UNTIL_RESOLVED,
        is_from_agent=True,
    )
    CHECKPOINT_STALE = Entry(
        "CheckpointStale",
        Severity.WARNING,
        Text("Checkpoint uploads are failing or slow.", "检查点上传失败或过慢。"),
        effect=Text("Training continues, and failed uploads are retried.", "训练继续，上传会不断重试。"),
        remedy=Text(
            "Check the store and the network. If uploads are only slow, save checkpoints less often.",
            "请检查存储和网络；若只是上传过慢，请降低保存频率。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.UNTIL_RESOLVED,
    )
    NAMESPACE_THROTTLED = Entry(
        "NamespaceThrottled",
        Severity.WARNING,
        Text(
            "The job's namespace uses more than its share of the operator's CPU.",
            "该任务的命名空间占用的 Operator CPU 超出了配额。",
        ),
        effect=Text(
            "Training continues, but the operator handles the job more slowly, so a recovery takes longer.",
            "训练继续，但 Operator 处理该任务的速度变慢，故障恢复需要更长时间。",
        ),
        remedy=Text(
            "Look for a job in this namespace that changes constantly or sends its own reports, and suspend it.",
            "请检查该命名空间中是否有任务在不断变更或自行发送报告，并将其暂停。",
        ),
        alert=Alerting.UNTIL_RESOLVED,
    )
    SNAPSHOTS_FAILING = Entry(
        "SnapshotsFailing",
        Severity.WARNING,
        Text(
            "Automatic saves have stopped, or snapshots have not reached a peer pod for a minute.",
            "自动保存已停止，或快照超过一分钟未能复制到相邻 Pod。",
        ),
        effect=Text(
            "Training continues, but a failure can lose all steps since the last uploaded checkpoint.",
            "训练继续，但发生故障时可能丢失上次上传检查点之后的全部进度。",
        ),
        remedy=Text(
            "Check the memory and the disk space of the pods, and the network between them.",
            "请检查 Pod 的内存、磁盘空间以及 Pod 之间的网络。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.PER_ATTEMPT,
    )
    CHECKPOINT_UNUSED = Entry(
        "CheckpointUnused",
        Severity.WARNING,
        Text("The script saves no checkpoints that the job can restore.", "脚本没有保存可用于故障恢复的检查点。"),
        effect=Text("The job is not stopped, but its progress is not protected.", "任务不会停止，但训练进度不受保护。"),
        remedy=Text("Save checkpoints in checkpoint.directory.", "请将检查点保存到 checkpoint.directory。"),
        command=_ALL_LOGS,
        alert=Alerting.ONCE,
    )
    CHECKPOINT_AT_RISK = Entry(
        "CheckpointAtRisk",
        Severity.WARNING,
        Text("A setting of the script weakens its checkpoints.", "脚本的某项设置削弱了检查点的可靠性。"),
        effect=Text("Training continues, but a restart may lose progress.", "训练继续，但重启时可能丢失进度。"),
        remedy=Text("Change the setting that the warning names.", "请修改告警中指出的设置。"),
        command=_ALL_LOGS,
        alert=Alerting.ONCE,
    )
    RESUME_UNVERIFIED = Entry(
        "ResumeUnverified",
        Severity.WARNING,
        Text("The script may not have continued from its checkpoint.", "无法确认脚本已从检查点继续训练。"),
        effect=Text("Training continues.", "训练继续。"),
        remedy=Text(
            "Check in the script's log that it has loaded the checkpoint. If it has started over, pass its option to"
            f" resume, as in `{RESUME_SETTING}`.",
            f"请在脚本日志中确认已加载检查点。如果脚本从头开始训练，请传入它的续训选项，例如 `{RESUME_SETTING}`。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.ONCE,
    )
    RESUME_INEXACT = Entry(
        "ResumeInexact",
        Severity.WARNING,
        Text("A resume has not continued exactly as the saved run would have.", "续训与原训练的后续过程不完全一致。"),
        effect=Text(
            "Training continues, but its result may differ from that of an uninterrupted run.",
            "训练继续，但结果可能与不中断的训练不同。",
        ),
        remedy=Text(
            "Check whether the difference that the warning names matters.", "请确认告警中指出的差异是否有影响。"
        ),
        alert=Alerting.ON_REQUEST,
    )
    RESUME_MISMATCH = Entry(
        "ResumeMismatch",
        Severity.CRITICAL,
        Text("The script has resumed with another state than it had saved.", "脚本续训时的状态与保存时不一致。"),
        effect=Text("The checkpoint is kept. Training continues.", "检查点会保留。训练继续。"),
        remedy=Text(
            "Make the script save and load all weights, the optimizer and the learning rate schedule.",
            "请让脚本保存并加载全部权重、优化器和学习率调度器。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.ONCE,
    )
    RESUME_FAILED = Entry(
        "ResumeFailed",
        Severity.CRITICAL,
        Text("The script did not continue from the restored checkpoint.", "脚本未从已恢复的检查点继续训练。"),
        effect=Text(
            "The checkpoint is kept. Training continues, unless the ranks are at different steps or the file to resume"
            " from is unclear.",
            "检查点会保留。训练继续，除非各 rank 的步数不一致，或无法确定用于续训的文件。",
        ),
        remedy=Text(
            f"Make the script load the restored checkpoint, for example with `{RESUME_SETTING}`.",
            f"请让脚本加载已恢复的检查点，例如设置 `{RESUME_SETTING}`。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.ONCE,
    )
    RESUME_ABANDONED = Entry(
        "ResumeAbandoned",
        Severity.WARNING,
        Text("The script could not load its latest checkpoints.", "脚本无法加载其最近的检查点。"),
        effect=Text(
            "They are kept, and the script starts as it would by itself. Its later checkpoints are resumed as usual.",
            "这些检查点会保留，脚本按自身逻辑启动。之后保存的检查点仍会照常续训。",
        ),
        remedy=Text(
            "Make each save contain all that is loaded. Release the checkpoints with `kubectl deepseek checkpoints"
            " unpin`.",
            "请让每次保存都包含需要加载的全部内容。可用 `kubectl deepseek checkpoints unpin` 释放这些检查点。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.ONCE,
    )
    OUTPUTS_NOT_SAVED = Entry(
        "OutputsNotSaved",
        Severity.WARNING,
        Text(
            "Output files of the script are not in the store, or it wrote none.",
            "脚本的输出文件未写入存储，或脚本没有写出任何文件。",
        ),
        effect=Text(
            "Files on a pod's own disk are lost when the pod ends. A job whose results cannot be stored fails.",
            "Pod 本地磁盘上的文件会在 Pod 结束时丢失。结果无法写入存储的任务会失败。",
        ),
        remedy=Text(
            "Check the store and the pod's log. Copy the files if they are on a volume.",
            "请检查存储和 Pod 日志；若文件位于存储卷上，请手动复制。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.ONCE,
        is_from_agent=True,
    )
    RESULTS_NOT_PUBLISHED = Entry(
        "ResultsNotPublished",
        Severity.WARNING,
        Text(
            "The script's files are in the store, but not all of them were copied to results/ as plain files.",
            "脚本的文件已在存储中，但未能全部以普通文件的形式复制到 results/。",
        ),
        effect=Text(
            "Nothing is lost. Other programs cannot read these files.", "没有数据丢失，但其他程序无法读取这些文件。"
        ),
        remedy=Text(
            "Get the files with `kubectl deepseek download`.", "请用 `kubectl deepseek download` 获取这些文件。"
        ),
        command=_ALL_LOGS,
        alert=Alerting.ONCE,
    )
    CODE_CHANGED = Entry(
        "CodeChanged",
        Severity.WARNING,
        Text("The training script has changed since an earlier attempt.", "训练脚本与之前的尝试相比已被修改。"),
        effect=Text("The results may come from two versions of the code.", "训练结果可能来自两个不同版本的代码。"),
        remedy=Text(
            "If you did not intend this, restore the script and restart the job."
            " To pin the code, build it into the image or start the job with `kubectl deepseek run`.",
            "如果这不是有意的，请恢复脚本并重启任务。如需固定代码，请将其构建到镜像中，或使用 `kubectl deepseek run`"
            " 启动任务。",
        ),
        alert=Alerting.ONCE,
    )
    RUN_NOT_CONTINUED = Entry(
        "RunNotContinued",
        Severity.WARNING,
        Text(
            "The job does not continue the unfinished run of an earlier job with this name.",
            "任务没有继续之前同名任务未完成的 run。",
        ),
        effect=Text(
            "It starts a new run. The earlier checkpoints and outputs stay in the store.",
            "任务开始一个新的 run，之前的检查点和输出仍保留在存储中。",
        ),
        remedy=Text(
            "To continue the earlier run, copy its checkpoint with `kubectl deepseek checkpoints fork --step`, and"
            " apply a new job with the name of the copy in checkpoint.run.",
            "如需继续之前的 run，请用 `kubectl deepseek checkpoints fork --step` 复制其检查点，"
            "再提交一个新任务，并将其 checkpoint.run 设为副本的名称。",
        ),
        command="kubectl deepseek checkpoints list {job} {n}",
        alert=Alerting.ONCE,
    )
    SETTINGS_CHANGED = Entry(
        "SettingsChanged",
        Severity.WARNING,
        Text(
            "The job resumes a checkpoint that was saved with other settings.", "任务从以不同设置保存的检查点继续训练。"
        ),
        remedy=Text(
            "Check in the log that the new values apply."
            " To start from step 0, use a new job name, and do not name a job or run to resume.",
            "请在日志中确认新设置已生效。如需从第 0 步开始，请使用新的任务名，且不要指定要续训的任务或 run。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.ONCE,
    )
    EXITED_WITHOUT_TRAINING = Entry(
        "ExitedWithoutTraining",
        Severity.WARNING,
        Text("The ranks exited without a step after a restart or a resume.", "重启或续训后，训练进程未训练即退出。"),
        effect=Text(
            "The job is complete, but its results may be unfinished or those of an earlier job.",
            "任务已完成，但结果可能不完整，或来自之前的任务。",
        ),
        remedy=Text(
            "Read the log. If the run had already finished, raise the number of steps to train further."
            " Otherwise, check the script's resume options.",
            "请查看日志。如果该 run 此前已完成，可增大总步数以继续训练；否则请检查脚本的恢复参数。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.ONCE,
    )
    GRACE_PERIOD_TOO_SHORT = Entry(
        "GracePeriodTooShort",
        Severity.WARNING,
        Text("The grace period is too short for a final checkpoint.", "Pod 的终止宽限期不足以保存最终检查点。"),
        effect=Text("Training continues, but a drain may lose steps.", "训练继续，但 Pod 被驱逐时可能丢失训练进度。"),
        remedy=Text(
            "Raise podTemplate.spec.terminationGracePeriodSeconds.",
            "请调大 podTemplate.spec.terminationGracePeriodSeconds。",
        ),
        command=_EDIT,
        alert=Alerting.UNTIL_RESOLVED,
    )
    NODE_FLAGGED = Entry(
        "NodeFlagged",
        Severity.WARNING,
        Text(
            "A health monitor of the cluster reports a fault on a node of the job.",
            "集群的健康监控报告任务所在的节点存在故障。",
        ),
        effect=Text(
            "Training continues. The pod moves if another node has room, unless most nodes have the same signal.",
            "训练继续。其他节点有空闲资源时将迁移 Pod；若多数节点都有同一信号，则不迁移。",
        ),
        remedy=Text(
            "Make room on a healthy node, and repair the flagged one.", "请在健康节点上腾出资源，并修复被标记的节点。"
        ),
        command=_NODE,
        alert=Alerting.UNTIL_RESOLVED,
    )
    SPARE_NOT_READY = Entry(
        "SpareNotReady",
        Severity.WARNING,
        Text("A spare pod cannot be created, scheduled or used.", "备用 Pod 无法创建、调度或使用。"),
        effect=Text(
            "Training continues, but replacing a lost pod will take longer.", "训练继续，但替换丢失的 Pod 将耗时更长。"
        ),
        remedy=Text(
            "Make room for the spare, or lower watchdog.spares.", "请为备用 Pod 腾出资源，或调小 watchdog.spares。"
        ),
        command=_DESCRIBE,
        alert=Alerting.UNTIL_RESOLVED,
    )
    REPLACEMENT_NOT_READY = Entry(
        "ReplacementNotReady",
        Severity.WARNING,
        Text("A pod that should replace another one cannot start.", "用于接替其他 Pod 的新 Pod 无法启动。"),
        effect=Text("Training continues in the current pods.", "训练在现有 Pod 中继续。"),
        remedy=Text("Make room for the new pod.", "请为新 Pod 腾出资源。"),
        command=_DESCRIBE,
        alert=Alerting.UNTIL_RESOLVED,
    )
    TRANSPORT_DEGRADED = Entry(
        "TransportDegraded",
        Severity.WARNING,
        Text("The pods communicate over TCP sockets instead of RDMA.", "Pod 之间通过 TCP 而不是 RDMA 通信。"),
        effect=Text(
            "Training is probably much slower. With network.rdma.require, the job fails.",
            "训练速度可能明显下降；若设置了 network.rdma.require，任务将失败。",
        ),
        remedy=Text(
            "Request RDMA with network.rdma, and check the devices and libraries in the pods. To accept TCP, set"
            " network.rdma.mode: Disabled.",
            "请用 network.rdma 申请 RDMA，并检查 Pod 中的设备和库。"
            "若可以接受 TCP，请设置 network.rdma.mode: Disabled。",
        ),
        command=_DOCTOR,
        alert=Alerting.UNTIL_RESOLVED,
    )
    PREFLIGHT_WARNING = Entry(
        "PreflightWarning",
        Severity.WARNING,
        Text("A preflight check found a problem.", "预检发现问题。"),
        effect=Text("The problem does not prevent training.", "该问题不影响训练启动。"),
        remedy=Text("Read the results of the checks.", "请查看预检结果。"),
        command=_DOCTOR,
        alert=Alerting.ONCE,
    )
    TRAINER_LIMITED = Entry(
        "TrainerLimited",
        Severity.WARNING,
        Text("The trainer cannot do all that the spec asks for.", "训练器无法完全按 spec 的要求训练。"),
        effect=Text(
            "It continues without what the warning names, such as a precision, a fast kernel or snapshots.",
            "训练继续，但缺少警告中指出的功能，例如某种精度、高性能算子或快照。",
        ),
        remedy=Text(
            "If that is not acceptable, change the job's settings, resources or image.",
            "如不可接受，请修改任务的设置、资源或镜像。",
        ),
        alert=Alerting.ONCE,
    )
    DATA_UNUSED = Entry(
        "DataUnused",
        Severity.WARNING,
        Text("The job does not learn a part of its training data.", "任务不会学习部分训练数据。"),
        effect=Text(
            "It trains without invalid records, undeclared columns and tokens beyond training.sequenceLength.",
            "训练将忽略无效记录、未声明的列以及超出 training.sequenceLength 的 token。",
        ),
        remedy=Text(
            "If you need that part, correct the data or the spec and start a new run.",
            "如需使用这部分数据，请修正数据或 spec 后重新开始训练。",
        ),
        alert=Alerting.ONCE,
    )
    TRAINER_WARNING = Entry(
        "TrainerWarning",
        Severity.WARNING,
        Text(
            "The trainer recently sent a warning, such as for a skipped step or snapshot.",
            "训练器近期发出了警告，例如跳过了异常训练步或快照。",
        ),
        effect=Text("Training continues.", "训练继续。"),
        remedy=Text(
            "If this recurs, read the log. For skipped steps, check the data or lower training.learningRate.peak.",
            "如果反复出现，请查看日志。若训练步被跳过，请检查数据或调低 training.learningRate.peak。",
        ),
        command=_ALL_LOGS,
        alert=Alerting.ON_REQUEST,
    )
    SPEC_IGNORED = Entry(
        "SpecIgnored",
        Severity.WARNING,
        Text("Part of the spec, a label or an annotation is not applied.", "部分 spec、标签或注解未生效。"),
        effect=Text("The job's state does not change.", "任务状态不变。"),
        remedy=Text("Correct or remove the setting.", "请修正或删除该配置。"),
        command=_EDIT,
        alert=Alerting.UNTIL_RESOLVED,
    )
    UNKNOWN_FIELD = Entry(
        "UnknownField",
        Severity.WARNING,
        Text(
            "The spec has fields that this version of the operator does not know.",
            "spec 包含当前版本的 operator 无法识别的字段。",
        ),
        effect=Text("The job runs as if they were not set.", "任务运行时将忽略这些字段。"),
        remedy=Text(
            "Ask an administrator to upgrade the operator to the version of the CRD.",
            "请联系管理员将 operator 升级到与 CRD 相同的版本。",
        ),
        alert=Alerting.ON_REQUEST,
    )
    UNMANAGED = Entry(
        "Unmanaged",
        Severity.CRITICAL,
        Text("The operator cannot manage this job.", "operator 无法管理此任务。"),
        effect=Text(
            "Its ranks keep running, but failures are not detected and its status is not updated. Suspension, deletion"
            " and deadlines still work.",
            "训练进程继续运行，但不会检测故障，也不会更新状态。暂停、删除和截止时间仍然有效。",
        ),
        remedy=Text(
            "Undo the last change to the job."
            " If there was none, ask an administrator to check the operator's version and log.",
            "请撤销对任务的最近一次修改。如果没有修改，请联系管理员检查 operator 的版本和日志。",
        ),
        command=_EDIT,
        alert=Alerting.UNTIL_RESOLVED,
    )
    WAIT_OVERDUE = Entry(
        "WaitOverdue",
        Severity.CRITICAL,
        Text("The job has waited longer than expected and is not training.", "任务等待时间超出预期，当前未在训练。"),
        effect=Text(
            "A blocked pod is replaced once if that loses no checkpoint. Otherwise the job keeps waiting.",
            "若不会丢失检查点，被阻塞的 Pod 将被替换一次；否则任务继续等待。",
        ),
        remedy=Text(
            "See status.wait, and check the events and logs of the pods.",
            "请查看 status.wait，并检查 Pod 的事件和日志。",
        ),
        command=_DESCRIBE,
        alert=Alerting.UNTIL_RESOLVED,
    )
    POD_STUCK = Entry(
        "PodStuck",
        Severity.WARNING,
        Text("A pod is still terminating after its grace period.", "Pod 在宽限期结束后仍处于 Terminating 状态。"),
        effect=Text(
            "The job continues without it, but it may still occupy the node's devices.",
            "任务不再等待该 Pod，但它可能仍占用节点上的设备。",
        ),
        remedy=Text(
            "Check the node for blocked mounts and an unresponsive container runtime. It may need a reboot.",
            "请检查节点上是否有阻塞的挂载点或无响应的容器运行时，必要时重启节点。",
        ),
        command=_NODE,
        alert=Alerting.UNTIL_RESOLVED,
    )


WARNINGS = {reason: reason.entry.alert for reason in Reason if reason.entry.alert is not None}
"""The reasons that can appear in `status.warnings`, each with its alert behavior."""

_LOST_WORK = (
    Reason.DIVERGED,
    Reason.NO_PROGRESS,
    Reason.OUTPUTS_NOT_SAVED,
    Reason.EXITED_WITHOUT_TRAINING,
    Reason.RESUME_ABANDONED,
    Reason.RESUME_UNVERIFIED,
    Reason.RUN_NOT_CONTINUED,
    Reason.CHECKPOINT_UNUSED,
    Reason.CHECKPOINT_STALE,
    Reason.CHECKPOINT_AT_RISK,
)
"""These warnings mean that work is lost, or that the next failure would lose it. The most important one is first."""


@functools.lru_cache
def rank_warning(name: str) -> tuple[int, int, bool, str]:
    """Return a key that sorts the most important warning first.

    The severity decides, then the loss of work. Warnings that healthy jobs have too come last.
    """
    reason = Reason.parse(name)
    loss = _LOST_WORK.index(reason) if reason in _LOST_WORK else len(_LOST_WORK)
    return list(Severity).index(reason.entry.severity), loss, reason.entry.alert is Alerting.ON_REQUEST, name


HARDWARE_REASONS = frozenset({Reason.GPU_FAULT, Reason.NODE_LOST, Reason.POD_LOST, Reason.NETWORK_PARTITION})
"""Restarts with these reasons are counted as hardware restarts."""


def suggest_run_choices(namespace: str, job: str, options: str = "") -> tuple[str, str]:
    """Return the commands that start a new run and that resume the old one, for a job with RunHasOtherSettings."""
    new, same = (template.format(n=f"-n {namespace}", job=job) for template in (_START_NEW_RUN, _RESUME_SAME_RUN))
    return new + options, same + options


def suggest_command(
    reason: str, namespace: str, job: str, node: str | None = None, rank: int | None = None, options: str = ""
) -> str | None:
    """Return the command to run next for a job with this reason, or None if there is none.

    `options`, such as ` --context prod`, go last, because kubectl accepts none before a plugin's name.
    """
    template = Reason.parse(reason).entry.command
    if template is None:
        return None
    if "{node}" in template and node is None:  # The problem is not attributed to a single node.
        template = _PODS
    # The namespace is always explicit, because the reader's current one may differ.
    command = template.format(n=f"-n {namespace}", job=job, node=node, rank="all" if rank is None else rank)
    if options == LOCAL_OPTION:
        is_local = template.split()[2] in LOCAL_COMMANDS and template != _START_NEW_RUN  # That takes another --name.
        return localize_commands(command) if is_local else None
    return " && ".join(f"{part}{options}" for part in command.split(" && "))
