"""Monitoring of the pod's NVIDIA GPUs. The agent only reports faults and metrics; the operator decides how to react."""

import logging
import math
import os
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Any, TypeVar

from msgspec.structs import asdict, replace
from pynvml import NVMLError

from ciuic_agent.health.gpu_selection import Gpu, list_instance_ids, list_visible_gpus
from ciuic_agent.health.nvml import LOST_XID, GpuState, Nvml, Xid
from ciuic_agent.threads import BackgroundCall, Worker
from ciuic_api.wire.messages import GpuFault, GpuUsage

logger = logging.getLogger(__name__)

POLL_SECONDS = 5.0
DRIVER_TIMEOUT_SECONDS = 10.0
"""The GPU driver is unresponsive if a query takes longer than this. Initialization may be slower and is not timed."""
XID_RETENTION_SECONDS = 1800.0
"""An XID error is no longer reported after this time, because it is unlikely to explain a later failure."""
MAX_SAMPLE_AGE_SECONDS = 3 * POLL_SECONDS
IDLE_PERCENT = 2
BUSY_PERCENT = 90
Result = TypeVar("Result")


def track_activity(previous: GpuUsage, sample: GpuUsage, elapsed_seconds: float) -> GpuUsage:
    """Return the sample with the time for which its GPU has been continuously idle or busy."""
    if previous.busy_percent is None or sample.busy_percent is None:
        return sample
    if max(previous.busy_percent, sample.busy_percent) <= IDLE_PERCENT:
        return replace(sample, idle_seconds=round(previous.idle_seconds + elapsed_seconds, 1))
    if min(previous.busy_percent, sample.busy_percent) >= BUSY_PERCENT:
        return replace(sample, busy_seconds=round(previous.busy_seconds + elapsed_seconds, 1))
    return sample


def is_neighbors_error(event: Xid, gpus: list[Gpu]) -> bool:
    """Return whether an XID is known to be confined to a MIG instance that is not the job's."""
    if event.instance is None:
        return False
    own = [instance for gpu in gpus if gpu.number == event.gpu for instance in list_instance_ids(gpu)]
    return bool(own) and event.instance not in own


class GpuMonitor:
    """Polls NVML for GPU faults and metrics in a dedicated thread, because a hung driver blocks its caller forever."""

    def __init__(self, on_change: Callable[[], None], find_gpus: Callable[[], list[Gpu]] | None = None) -> None:
        """Create the monitor. `on_change` is called in its thread whenever the GPU faults change.

        `find_gpus` returns the job's GPUs before each poll. By default, they are those of the container.
        """
        self._find_gpus = find_gpus or cache(partial(list_visible_gpus, os.environ))
        self._indexes: list[int] = []
        self._on_change = on_change
        self._errors: dict[int, dict[int, float]] = {}
        """The time of each XID, by GPU. All are retained, because a harmless error may follow a serious one."""
        self._faults: tuple[GpuFault, ...] = ()
        self._states: dict[int, GpuState] = {}
        self._usage: tuple[GpuUsage, ...] = ()
        self._sampled_at = -math.inf
        self._nvml: Nvml | None = None
        self._idle_sampler = BackgroundCall[None]()
        self._idle_since = -math.inf
        """The monotonic time since which no rank has been running, or infinity while ranks may be running."""
        self.idle_usage: tuple[GpuUsage, ...] = ()
        """The last usage before the attempt's ranks started, which is that of other processes. It is empty if
        unknown."""
        self._query_started_at = math.inf
        """The monotonic start time of the pending driver query, or infinity if there is none."""

    @property
    def faults(self) -> tuple[GpuFault, ...]:
        """The current GPU faults. Poll this property, because an unresponsive driver does not trigger `on_change`."""
        is_unresponsive = time.monotonic() - self._query_started_at > DRIVER_TIMEOUT_SECONDS
        if is_unresponsive:
            return (*self._faults, GpuFault(gpu=0, unresponsive=True))
        return self._faults

    @property
    def usage(self) -> tuple[GpuUsage, ...]:
        """The latest metrics of each GPU. The result is empty if they are out of date."""
        if time.monotonic() - self._sampled_at > MAX_SAMPLE_AGE_SECONDS:
            return ()
        return self._usage

    def get_diagnostics(self) -> dict[str, Any]:
        """Return the GPU faults and the last sampled usage counters, which usually predate a rank's exit."""
        return {
            "gpus": [asdict(fault) for fault in self.faults],
            "gpu_use": [asdict(usage) for usage in self._usage],
        }

    def start(self) -> None:
        Worker("gpus", self._poll_forever).start()

    def begin_attempt(self) -> None:
        """Clear the XID errors of the previous attempt.

        Recovery actions that the driver requires are still reported.
        """
        self._errors = {}
        self._faults = self._list_faults(self._states)  # ranks may start before the next poll
        if self._idle_since == math.inf:
            self._idle_since = time.monotonic()
            self.idle_usage = ()
            self._idle_sampler.take_result()
            self._idle_sampler.start(self._sample_idle_usage)

    def handle_ranks_starting(self) -> None:
        self._idle_since = math.inf

    def _sample_idle_usage(self) -> None:
        """Read the GPUs at once, because an in-place restart is over before the next poll.

        The restart does not wait.
        """
        if self._nvml is not None:
            self._read_states(self._nvml)

    def _read_states(self, nvml: Nvml) -> dict[int, GpuState]:
        started_at = time.monotonic()
        states = nvml.read_states(self._indexes)
        if self._idle_since <= started_at:
            self.idle_usage = tuple(state.usage for state in states.values())
        return states

    def _poll_forever(self) -> None:
        try:
            nvml = self._nvml = Nvml()
            while True:
                gpus = self._find_gpus()
                self._indexes = [gpu.number for gpu in gpus]
                states = self._run_query(lambda: self._read_states(nvml))
                self._update_usage(states)
                self._update_faults(states)
                started_at = time.monotonic()
                event = self._run_query(lambda: nvml.wait_for_xid(int(POLL_SECONDS * 1000)))
                if event is None and time.monotonic() - started_at < POLL_SECONDS / 2:
                    time.sleep(POLL_SECONDS)  # the wait returns early if a GPU is lost or does not support events
                if event is not None and not self._run_query(partial(is_neighbors_error, event, gpus)):
                    self._record_xid(event)
                    self._update_faults(states)  # report now, because the next query may hang after this error
        except NVMLError as error:
            logger.warning("GPU monitoring is disabled: %s", error)

    def _run_query(self, query: Callable[[], Result]) -> Result:
        self._query_started_at = time.monotonic()
        try:
            return query()
        finally:
            self._query_started_at = math.inf

    def _record_xid(self, event: Xid) -> None:
        logger.warning("GPU %s: XID %s", event.gpu, event.number)
        self._errors.setdefault(event.gpu, {})[event.number] = time.monotonic()

    def _update_usage(self, states: dict[int, GpuState]) -> None:
        now = time.monotonic()
        previous = dict(enumerate(self.usage))
        self._usage = tuple(
            track_activity(previous.get(gpu, GpuUsage()), state.usage, now - self._sampled_at)
            for gpu, state in enumerate(states.values())
        )
        self._sampled_at = now

    def _update_faults(self, states: dict[int, GpuState]) -> None:
        self._states = states
        faults = self._list_faults(states)
        if faults != self._faults:
            self._faults = faults
            self._on_change()

    def _list_faults(self, states: dict[int, GpuState]) -> tuple[GpuFault, ...]:
        since = time.monotonic() - XID_RETENTION_SECONDS
        faults: list[GpuFault] = []
        for gpu, state in states.items():
            xids = [xid for xid, seen_at in self._errors.get(gpu, {}).items() if seen_at > since]
            if state.lost:
                xids = [LOST_XID]
            if state.recovery and not xids:
                xids = [0]  # The driver can require a recovery without an XID.
            faults += [GpuFault(gpu=gpu, xid=xid, recovery=state.recovery) for xid in xids if xid or state.recovery]
        return tuple(faults)
