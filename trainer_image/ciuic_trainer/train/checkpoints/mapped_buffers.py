"""Buffers of the memory tier as tensors, for a device to copy into. Used by copying.py."""

from contextlib import suppress

import torch

from ciuic_trainer.checkpointing.memory_tier import HEADER_BYTES, Reservation


class Mapped:
    """Each buffer is mapped once: the first use of its pages takes as long as several copies."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._areas: dict[int, torch.Tensor] = {}
        """By the number of the file: one that was made anew under the same name is another."""

    def payload(self, reservation: Reservation) -> torch.Tensor:
        """All the room there is for one. After `begin`: only then has every page its memory."""
        file = reservation.stat()
        area = self._areas.get(file.st_ino)
        if area is None or area.nbytes < file.st_size:
            if area is not None:  # else the device would take what is mapped there next for it
                self._lock_pages(area, locked=False)
            area = self._areas[file.st_ino] = torch.frombuffer(reservation.map_buffer(), dtype=torch.uint8)
            self._lock_pages(area, locked=True)
        return area[HEADER_BYTES:]

    def _lock_pages(self, area: torch.Tensor, *, locked: bool) -> None:
        """A CUDA device then copies at the full speed of its bus. Where this is refused copies take longer, and that is all."""
        if self._device.type != "cuda":
            return
        runtime, place = torch.cuda.cudart(), area.data_ptr()  # type: ignore[no-untyped-call]
        error = runtime.cudaHostRegister(place, area.nbytes, 0) if locked else runtime.cudaHostUnregister(place)
        if int(error):
            with suppress(RuntimeError):
                torch.ones(1, device=self._device)  # the runtime tells it once more, to whoever computes next
