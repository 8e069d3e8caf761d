"""Exposes memory tier buffers as tensors, so that a device can copy directly into them."""

from contextlib import suppress

import torch

from ciuic.snapshots.memory_tier import HEADER_BYTES, Reservation


class MappedBuffers:
    """Caches the memory mapping of each snapshot buffer, because the first page faults cost as much as several copies."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._areas: dict[int, torch.Tensor] = {}
        """The mappings are keyed by inode, because a buffer file can be recreated under the same name."""

    def payload(self, reservation: Reservation) -> torch.Tensor:
        """Return a buffer's whole payload area as a flat uint8 tensor. The reservation must have allocated its pages."""
        file = reservation.stat()
        area = self._areas.get(file.st_ino)
        if area is None or area.numel() < file.st_size:
            if area is not None:  # A stale CUDA registration would apply to the next mapping at this address.
                self._lock_pages(area, locked=False)
            area = self._areas[file.st_ino] = torch.frombuffer(reservation.map_buffer(), dtype=torch.uint8)
            self._lock_pages(area, locked=True)
        return area[HEADER_BYTES:]

    def _lock_pages(self, area: torch.Tensor, *, locked: bool) -> None:
        """Pin or unpin host memory for faster CUDA copies. A failure is ignored, because it only makes copies slower."""
        if self._device.type != "cuda":
            return
        runtime, address = torch.cuda.cudart(), area.data_ptr()  # type: ignore[no-untyped-call]
        error = runtime.cudaHostRegister(address, area.numel(), 0) if locked else runtime.cudaHostUnregister(address)
        if int(error):
            with suppress(RuntimeError):
                torch.ones(1, device=self._device)  # Clear the error, which CUDA reports again on the next kernel.
