"""The faults that `kubectl deepseek chaos` can inject into a job."""

import enum


class Chaos(str, enum.Enum):
    KILL = "kill"
    """The process is killed by SIGKILL."""
    SEGFAULT = "segfault"
    """The process is killed by SIGSEGV."""
    EXIT = "exit"
    """The rank process exits with code 1 and prints no error."""
    ERROR = "error"
    """The rank process raises an uncaught Python exception."""
    STOP = "stop"
    """The rank process is paused by SIGSTOP."""
    LOOP = "loop"
    """The rank process enters an infinite Python loop."""
    LOCK = "lock"
    """The rank process deadlocks on a lock that is never released."""
    GIL = "gil"
    """The rank process blocks forever in a native call while it holds the GIL."""
    COLLECTIVE = "collective"
    """The rank starts a collective operation that no other rank joins."""
    INPUT = "input"
    """The rank waits forever for training data."""
    SLOW = "slow"
    """The rank becomes a straggler: it runs only 20% of the time until it exits."""
    MEMORY = "memory"
    """The rank process allocates memory until it is OOM-killed at the container's limit."""
    DISK = "disk"
    """The pod's /dev/shm is kept full until the rank process exits. The job must set `memory.shm`."""
    NAN = "nan"
    """The optimizer moments of one parameter are set to NaN, which corrupts its weights in the next step."""
    DELETE_POD = "delete-pod"
    """The rank's pod is deleted."""
    EVICT_POD = "evict-pod"
    """The rank's pod is evicted, as when its node is drained."""

    @property
    def targets_pod(self) -> bool:
        """Whether this fault targets the whole pod instead of one rank process."""
        return self in (Chaos.DELETE_POD, Chaos.EVICT_POD)

    def __str__(self) -> str:
        return self.value
