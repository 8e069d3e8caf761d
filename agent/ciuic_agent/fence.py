"""Pauses a script whose pod is cut off, so that it does not write to a shared volume together with its replacement.

The operator replaces a pod that neither it nor the pod's peers have reached for 10 seconds. The pod applies the same test from its
side, with a shorter time, and stops its processes with SIGSTOP. An operator that is down is therefore never enough. The processes
continue after a directive, which a replaced pod does not get, or once the peers confirm that they are still in the same attempt.

Ranks may still be training over RDMA while the pod network is down, so only a script that can write to a shared volume is paused.
The built-in trainer needs no fence, because its checkpoints are not on the lineage of later attempts. A pod without peers has none,
because it cannot tell its own isolation from an outage of the control plane. See docs/design/fault-detection.md.
"""

import logging
import os
import signal

from ciuic.system import procfs
from ciuic_agent.ranks.processes import send_signal

logger = logging.getLogger(__name__)

ISOLATION_SECONDS = 6.0
MAX_OUTAGE_SKEW_SECONDS = 60.0
"""Pings that began to fail this much earlier than the directives indicate a blocked port. The operator ignores them too."""


def is_isolated(operator_silent_seconds: float, peer_silent_seconds: float) -> bool:
    latest_seconds = operator_silent_seconds + MAX_OUTAGE_SKEW_SECONDS
    return operator_silent_seconds >= ISOLATION_SECONDS and ISOLATION_SECONDS <= peer_silent_seconds <= latest_seconds


class Fence:
    def __init__(self) -> None:
        self.directive_at = 0.0
        """The monotonic time of the last directive."""
        self._paused_pids: set[int] = set()

    @property
    def is_closed(self) -> bool:
        return bool(self._paused_pids)

    def update(self, now: float, peer_silent_seconds: float, is_confirmed_by_peers: bool) -> None:
        """Pause or continue all processes that the agent has started."""
        silent_seconds = now - self.directive_at
        if is_isolated(silent_seconds, peer_silent_seconds):
            if not self.is_closed:
                logger.warning("pausing the command, because neither the operator nor a peer responds")
            # This is repeated, because a process can start a child just before it is stopped.
            self._paused_pids = set(procfs.list_descendants(os.getpid()))
            for pid in self._paused_pids:
                send_signal(pid, signal.SIGSTOP)
        elif self.is_closed and (silent_seconds < ISOLATION_SECONDS or is_confirmed_by_peers):
            logger.info("this pod is connected again")
            for pid in self._paused_pids.intersection(procfs.list_descendants(os.getpid())):
                send_signal(pid, signal.SIGCONT)
            self._paused_pids = set()
