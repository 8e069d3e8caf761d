"""Decides when a health signal may interrupt a job, so that a flapping monitor cannot move many pods at once.

A pod gets a permit once its node has been flagged without a break for a minimum time, and keeps it until the signal
clears. Only so many permits are issued in the whole cluster within MOVE_SECONDS. They are counted by time and not until
the pod has left, because a pod with nowhere to go would block all others.

Terminations, a user's requests and the restart after a failure need no permit. After an operator restart, the minimum
time begins again.
"""

import math
from collections import deque
from dataclasses import dataclass

from ciuic_operator.model.node_signals import DEFAULT_MAX_MOVING_PODS, DEFAULT_MIN_SIGNAL_SECONDS
from ciuic_operator.model.world import World

MOVE_SECONDS = 300.0


@dataclass
class _FlaggedPod:
    since: float
    has_permit: bool = False


class MovePermits:
    def __init__(self, min_seconds: int = DEFAULT_MIN_SIGNAL_SECONDS, max_pods: int = DEFAULT_MAX_MOVING_PODS) -> None:
        self._min_seconds = min_seconds
        self._issued_at = deque([-math.inf] * max_pods, maxlen=max_pods)
        self._flagged: dict[str, dict[str, _FlaggedPod]] = {}
        """The pods on flagged nodes, by the UIDs of their job and their own."""

    def request(self, world: World, now: float) -> dict[str, float]:
        """Issue the permits that are due.

        For each flagged pod without one, return the seconds until it can ask again.
        """
        before = self._flagged.pop(world.job.uid, {})
        flagged = {}
        delays = {}
        for pod in world.current_pods.values():
            node = world.nodes.get(pod.node or "")
            if node is None or node.fault_signal is None or node.termination or node.name in world.job.avoid_nodes:
                continue
            entry = flagged[pod.uid] = before.get(pod.uid) or _FlaggedPod(now)
            if entry.has_permit:
                continue
            due_at = max(entry.since + self._min_seconds, self._issued_at[0] + MOVE_SECONDS)
            if due_at > now:
                delays[pod.uid] = due_at - now
            else:
                entry.has_permit = True
                self._issued_at.append(now)
        if flagged:
            self._flagged[world.job.uid] = flagged
        return delays

    def forget(self, job_uid: str) -> None:
        self._flagged.pop(job_uid, None)
