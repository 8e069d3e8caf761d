"""Monitoring of the pod's NVIDIA GPUs. The agent only reports faults; the operator decides how to react."""

import logging
import math
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

from msgspec.structs import asdict
from pynvml import NVMLError

from ciuic_api.wire.messages import GpuFault

from .nvml import LOST_XID, GpuState, Nvml, Xid

logger = logging.getLogger(__name__)

LOOK_SECONDS = 5.0
SILENT_SECONDS = 10.0
"""The GPU driver is unresponsive if a query takes longer than this. Initialization may be slower and is not timed."""
MATTERS_SECONDS = 1800.0
"""An XID error is no longer reported after this time, because it is unlikely to explain a later failure."""
Answer = TypeVar("Answer")


class GpuWatch:
    """Polls NVML for GPU faults in a dedicated thread, because a hung driver blocks its caller forever."""

    def __init__(self, changed: Callable[[], None]) -> None:
        """Create the monitor. `on_change` is called in its thread whenever the GPU faults change."""
        self._changed = changed
        self._errors: dict[int, dict[int, float]] = {}
        """The time of each XID, by GPU. All are retained, because a harmless error may follow a serious one."""
        self._noted: tuple[GpuFault, ...] = ()
        self._states: tuple[GpuState, ...] = ()
        self._asked_at = math.inf
        """The monotonic start time of the pending driver query, or infinity if there is none."""

    @property
    def told(self) -> tuple[GpuFault, ...]:
        """The current GPU faults. Poll this property, because an unresponsive driver does not trigger `on_change`."""
        is_silent = time.monotonic() - self._asked_at > SILENT_SECONDS
        return (*self._noted, GpuFault(gpu=0, unresponsive=True)) if is_silent else self._noted

    def evidence(self) -> dict[str, Any]:
        """Return the GPU faults and the last sampled usage counters, which usually predate a rank's exit."""
        return {"gpus": [asdict(fault) for fault in self.told], "gpu_use": [vars(state.use) for state in self._states]}

    def start(self) -> None:
        threading.Thread(target=self._look, name="gpus", daemon=True).start()

    def begin(self) -> None:
        """Clear the XID errors of the previous attempt. Recovery actions that the driver requires are still reported."""
        self._errors = {}
        self._noted = self._told_of(self._states)  # ranks may start before the next poll

    def _look(self) -> None:
        try:
            nvml = Nvml()
            states = self._answer(nvml.read_states)
            while True:
                self._note(states)
                began = time.monotonic()
                event = self._answer(lambda: nvml.wait_for_xid(int(LOOK_SECONDS * 1000)))
                if event is None and time.monotonic() - began < LOOK_SECONDS / 2:
                    time.sleep(LOOK_SECONDS)  # the wait returns early if a GPU is lost or does not support events
                if event is not None:
                    self._hear(event)
                    self._note(states)  # report now, because the next query may hang after this error
                states = self._answer(nvml.read_states)
        except NVMLError as error:
            logger.warning("GPU monitoring is disabled: %s", error)

    def _answer(self, ask: Callable[[], Answer]) -> Answer:
        self._asked_at = time.monotonic()
        try:
            return ask()
        finally:
            self._asked_at = math.inf

    def _hear(self, event: Xid) -> None:
        logger.warning("GPU %s: XID %s", event.gpu, event.number)
        self._errors.setdefault(event.gpu, {})[event.number] = time.monotonic()

    def _note(self, states: tuple[GpuState, ...]) -> None:
        self._states = states
        now = self._told_of(states)
        if now != self._noted:
            self._noted = now
            self._changed()

    def _told_of(self, states: tuple[GpuState, ...]) -> tuple[GpuFault, ...]:
        since = time.monotonic() - MATTERS_SECONDS
        faults: list[GpuFault] = []
        for gpu, state in enumerate(states):
            xids = [xid for xid, seen_at in self._errors.get(gpu, {}).items() if seen_at > since]
            if state.lost:
                xids = [LOST_XID]
            faults += [
                GpuFault(gpu=gpu, xid=xid, recovery=state.recovery) for xid in xids or [0] if xid or state.recovery
            ]
        return tuple(faults)
