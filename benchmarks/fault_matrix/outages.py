"""The infrastructure outages in docs/measurements/failures.md, none of which may cause a restart."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any

from benchmarks.fault_matrix.cases import RANK
from benchmarks.fault_matrix.environments import (
    restart_operator,
    set_clock,
    three_ranks,
    two_ranks,
    two_ranks_and_a_clock,
)
from ciuic_api.reasons import Reason
from ciuic_operator.connections.kube.informer import IDLE_TIMEOUT_SECONDS
from tests.support.cluster import jobs
from tests.support.cluster.commands import localcluster
from tests.support.cluster.faults import disconnect_agent, frozen, stall_watches, throttled
from tests.support.fakes.overloaded_s3 import overloaded
from tools.localcluster.layout import BRIDGE_IP, S3_PORT

HOUR_SECONDS = 3600
SILENT_WATCH_SECONDS = IDLE_TIMEOUT_SECONDS + 20.0
"""Watches are stalled for longer than the operator's idle timeout."""


@dataclass(frozen=True)
class Outage:
    name: str
    description: str
    inject: Callable[[jobs.TrainingJob], AbstractContextManager[None]]
    environment: Callable[[], AbstractContextManager[dict[str, Any]]]
    warning: Reason | None = None
    """If set, the outage lasts until this warning is reported, which takes about a minute."""
    slot: int | None = None
    """The slot whose pod the warning must name."""
    seconds: float = 30.0
    """The duration of the outage if no warning is expected."""


def pod_cut_off(job: jobs.TrainingJob) -> AbstractContextManager[None]:
    return disconnect_agent(job.pods()[RANK]["status"]["podIP"])


@contextmanager
def s3_overloaded(job: jobs.TrainingJob) -> Iterator[None]:
    localcluster("stop", "s3")
    try:
        with overloaded(S3_PORT, BRIDGE_IP):
            yield
    finally:
        localcluster("start", "s3")


@contextmanager
def api_server_stopped(job: jobs.TrainingJob) -> Iterator[None]:
    """Freeze the API server. The operator will exit, so its pod is replaced first to reset the restart backoff."""
    restart_operator()
    with frozen("apiserver"):
        yield


@contextmanager
def clock_put_forward(job: jobs.TrainingJob) -> Iterator[None]:
    set_clock(HOUR_SECONDS)
    try:
        yield
    finally:
        set_clock(0)


OUTAGES = (
    Outage(
        "cut-off",
        "an agent cannot reach the operator",
        pod_cut_off,
        three_ranks,
        Reason.AGENT_UNREACHABLE,
        slot=RANK,
    ),
    Outage("s3-503", "S3 returns 503", s3_overloaded, two_ranks, Reason.CHECKPOINT_STALE),
    Outage("s3-slow", "S3 runs 5% of the time", lambda job: throttled("s3"), two_ranks),
    Outage("api-server", "the API server does not respond", api_server_stopped, two_ranks),
    Outage(
        "watch",
        "the operator's watches stay open but deliver no events",
        lambda job: stall_watches(),
        two_ranks,
        seconds=SILENT_WATCH_SECONDS,
    ),
    Outage("clock", "the operator's clock jumps forward one hour and back", clock_put_forward, two_ranks_and_a_clock),
)
