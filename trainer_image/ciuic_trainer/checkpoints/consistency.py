"""Checks that replicated state is identical on all ranks by comparing digests.

ZeRO-3 shards parameters and Adam moments, but every rank has its own persistent buffers, loop state and configuration. If those
differ, for example after a bit flip or with mixed versions, the ranks silently train different models.
"""

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec
import torch
import torch.distributed

from ciuic.engine.adapter import Engine
from ciuic.engine.device import Device
from ciuic.errors import RankMismatchError
from ciuic.snapshots.snapshot import get_persistent_buffers
from ciuic_api.training.spec import Training

from .state import TrainState

_SIGN = 1 << 63


def require_consistent_ranks(engine: Engine, train: TrainState, training: Training, device: Device) -> None:
    """Raise RankMismatchError on every rank if replicated state differs between ranks. All ranks must call this."""
    local_digests = {
        "configuration": _digest(training.model_dump_json().encode()),
        "training state": _digest(msgspec.json.encode(train)),
    }
    for name, buffer in get_persistent_buffers(engine).items():
        local_digests[name] = _digest(buffer.detach().cpu().reshape(-1).view(torch.uint8).numpy().tobytes())
    encoded = torch.tensor([value - _SIGN for value in local_digests.values()], dtype=torch.int64, device=device.torch)
    ranks = [torch.empty_like(encoded) for _ in range(torch.distributed.get_world_size())]
    torch.distributed.all_gather(ranks, encoded)
    digests_by_name = dict(zip(local_digests, zip(*(digests.tolist() for digests in ranks), strict=True), strict=True))
    if message := describe_mismatch(digests_by_name):
        raise RankMismatchError(f"step {train.step}: {message}")


def describe_mismatch(digests_by_name: Mapping[str, Sequence[int]]) -> str | None:
    """Describe the first entry whose per-rank digests differ, or return None if all ranks agree."""
    for name, digests in digests_by_name.items():
        common, _ = max(Counter(digests).items(), key=lambda item: (item[1], -digests.index(item[0])))
        if others := [str(rank) for rank, digest in enumerate(digests) if digest != common]:
            return (
                f"rank {', '.join(others)} of {len(digests)} has a different {name} than rank {digests.index(common)}"
            )
    return None


def _digest(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little")
