"""Computes a checksum of a batch that the training loop has already read.

It draws no random number and reads no other batch.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Iterator, Mapping
from typing import Any


def compute_checksum(batch: object) -> int | None:
    """Return a checksum of a batch's tensors, or of its text if it has no tensors, or None if it has neither.

    Text beside tensors is left out, because it often has paths or IDs that are new after each start.
    """
    torch: Any = sys.modules["torch"]
    items = list(_list_items(batch))
    checksums = []
    for item in items:
        if isinstance(item, torch.Tensor) and item.layout == torch.strided and item.numel():
            flat = item.detach().flatten().to("cpu", copy=True, memory_format=torch.contiguous_format)
            checksums.append(zlib.crc32(flat.view(torch.uint8).numpy()))
    if not checksums:
        checksums = [zlib.crc32(item.encode(errors="replace")) for item in items if isinstance(item, str)]
    return zlib.crc32(repr(checksums).encode()) if checksums else None


def _list_items(value: object) -> Iterator[Any]:
    if hasattr(value, "__dataclass_fields__"):
        value = getattr(value, "__dict__", None)
    if isinstance(value, Mapping):  # A collator may take the order of its keys from a set.
        value = [value[key] for key in sorted(value, key=str)]
    if isinstance(value, (list, tuple)):
        for item in value:
            yield from _list_items(item)
    else:
        yield value
