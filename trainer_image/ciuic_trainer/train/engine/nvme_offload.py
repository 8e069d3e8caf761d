"""Offload to a local disk: optimizer and weights lie in files that are mapped into memory. Used by engine.py.

To DeepSpeed they are offloaded to the memory of the host. Of the files the kernel keeps there what has room, and it writes and
reads the rest: checkpoints, digests and restore see ordinary tensors, and no operator has to be compiled.
"""

import mmap
import os
import tempfile

import torch

from ciuic_api.training.deepspeed_config import ZERO
from ciuic_trainer.train.base.errors import ConfigurationError


def zeros_like(tensor: torch.Tensor, folder: str) -> torch.Tensor:
    """In a file without a name: it is gone with the process, however that ends."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            os.posix_fallocate(file.fileno(), 0, tensor.nbytes)  # else a disk that fills up would kill the rank later
            mapped = mmap.mmap(file.fileno(), tensor.nbytes)
    except OSError as error:
        raise ConfigurationError(
            f"{ZERO}: nvme_path {folder} can not take {tensor.nbytes / 2**30:.2f} GiB: {error.strerror}; mount a local disk"
            " with room there, by spec.cache or podTemplate"
        ) from error
    return torch.frombuffer(mapped, dtype=tensor.dtype).view(tensor.shape)


def moved(tensor: torch.Tensor, folder: str) -> torch.Tensor:
    return zeros_like(tensor, folder).copy_(tensor.detach())
