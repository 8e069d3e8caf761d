"""What NVIDIA's driver says against the GPUs of this pod. Watched for `runtime` where the job's accelerator is nvidia.

It only tells: what an error means is decided by the operator.
"""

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
"""No answer takes so long. Opening the library may, where it has to load the driver first, and is not timed."""
MATTERS_SECONDS = 1800.0
"""Ranks that have lived for longer with an error stand still, or fail, for another reason."""
Answer = TypeVar("Answer")


class GpuWatch:
    """Looks in a thread of its own: a driver that hangs answers never."""

    def __init__(self, changed: Callable[[], None]) -> None:
        """`changed` is called, in that thread, when there is more or less to tell."""
        self._changed = changed
        self._errors: dict[int, dict[int, float]] = {}
        """Of each GPU, and when: one that matters little may follow one that matters."""
        self._noted: tuple[GpuFault, ...] = ()
        self._states: tuple[GpuState, ...] = ()
        self._asked_at = math.inf
        """When the question was put to the driver that it has not answered yet."""

    @property
    def told(self) -> tuple[GpuFault, ...]:
        """Has to be asked for: nobody is called because the driver is silent."""
        is_silent = time.monotonic() - self._asked_at > SILENT_SECONDS
        return (*self._noted, GpuFault(gpu=0, unresponsive=True)) if is_silent else self._noted

    def evidence(self) -> dict[str, Any]:
        """For people: also what the GPUs did when they were last looked at, which was mostly before a rank ended."""
        return {"gpus": [asdict(fault) for fault in self.told], "gpu_use": [vars(state.use) for state in self._states]}

    def start(self) -> None:
        threading.Thread(target=self._look, name="gpus", daemon=True).start()

    def begin(self) -> None:
        """Another attempt: errors of the processes before it say nothing of it. What the driver wants done, it says on."""
        self._errors = {}
        self._noted = self._told_of(self._states)  # ranks may start before the driver is asked again

    def _look(self) -> None:
        try:
            nvml = Nvml()
            states = self._answer(nvml.read_states)
            while True:
                self._note(states)
                began = time.monotonic()
                event = self._answer(lambda: nvml.wait_for_xid(int(LOOK_SECONDS * 1000)))
                if event is None and time.monotonic() - began < LOOK_SECONDS / 2:
                    time.sleep(LOOK_SECONDS)  # the driver can not wait: a GPU is lost, or has no events
                if event is not None:
                    self._hear(event)
                    self._note(states)  # at once: after such an error the next question may get no answer
                states = self._answer(nvml.read_states)
        except NVMLError as error:
            logger.warning("GPUs are not watched: %s", error)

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
        errors = {gpu: [xid for xid, at in of.items() if at > since] for gpu, of in self._errors.items()}
        return tuple(
            GpuFault(gpu=gpu, xid=xid, recovery=state.recovery)
            for gpu, state in enumerate(states)
            for xid in ((LOST_XID,) if state.lost else errors.get(gpu) or (0,))
            if xid or state.recovery
        )
