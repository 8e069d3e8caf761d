"""The remedies for a run on one machine, where those of the catalog would be about pods, volumes or other ranks."""

from ciuic_api.reasons import Reason

_REPEAT = "Correct the error, and repeat the command."
_READ_STACKS = "`kubectl deepseek diagnostics NAME` shows where it is waiting."

LOCAL_REMEDIES: dict[Reason, str | None] = {
    Reason.RANK_FAILED: "Correct the error that the program has shown.",
    Reason.RANK_KILLED: "After SIGKILL, check whether the machine ran out of memory.",
    Reason.HANG: _READ_STACKS,
    Reason.NO_PROGRESS: _READ_STACKS,
    Reason.AGENT_RESTARTED: "Check whether the machine ran out of memory.",
    Reason.POD_FAILED: "Check whether the machine ran out of memory.",
    Reason.CRASH_LOOP: _REPEAT,
    Reason.RESTART_LIMIT_EXCEEDED: _REPEAT,
    Reason.CHECKPOINT_NOT_KEPT: "If the script deletes its directory when it starts, make it keep the checkpoints.",
    Reason.CHECKPOINTS_LOST: "Recover the checkpoint files and repeat the command, or begin a run with a new name.",
    Reason.CHECKPOINT_INCOMPATIBLE: "Begin a run with a new name.",
    Reason.RUN_OWNED: "Begin a run with a new name.",
    Reason.DIVERGED: "Lower the learning rate or correct the data.",
    Reason.DEADLINE_EXCEEDED: None,
    Reason.RESOURCE_PRESSURE: None,  # Its cause has the remedy.
    Reason.SLOW_RANK: "Compare the rank's GPU with the others.",
    Reason.GPU_FAULT: "Reset the GPU or reboot the machine.",
    Reason.VOLUME_BLOCKED: "Check the file server and its mount.",
    Reason.SNAPSHOTS_FAILING: "Check the free memory and disk space.",
    Reason.OUTPUTS_NOT_SAVED: "Check the store. The files are still on this machine.",
    Reason.CODE_CHANGED: "If you did not intend this, stop the run and restore the script.",
    Reason.WAIT_OVERDUE: "See `kubectl deepseek logs NAME`.",
    Reason.GRACE_PERIOD_TOO_SHORT: None,
    Reason.AGENT_UNREACHABLE: "Check whether the machine is overloaded.",
}
