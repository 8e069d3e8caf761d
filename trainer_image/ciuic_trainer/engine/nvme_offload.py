"""Offloads optimizer state and weights to memory-mapped files on a local disk.

DeepSpeed treats this as CPU offload, and the kernel pages the data in and out. Checkpoint code sees ordinary tensors, and no
DeepSpeed extension has to be compiled.
"""

import mmap
import os
import tempfile

import torch

from ciuic.errors import ConfigurationError
from ciuic.protocol.units import format_bytes
from ciuic_api.training.deepspeed_config import ZERO


def zeros_like(tensor: torch.Tensor, directory: str) -> torch.Tensor:
    """Return zeros in the shape of `tensor`, backed by an unnamed file that disappears when the process exits."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            os.posix_fallocate(file.fileno(), 0, tensor.nbytes)  # Otherwise a full disk causes SIGBUS later.
            mapped = mmap.mmap(file.fileno(), tensor.nbytes)
    except OSError as error:
        raise ConfigurationError(
            f"{ZERO}: nvme_path {directory} cannot store {format_bytes(tensor.nbytes)}: {error.strerror}; mount a local disk"
            " with enough free space there, using spec.cache or podTemplate"
        ) from error
    return torch.frombuffer(mapped, dtype=tensor.dtype).view(tensor.shape)


def copy_to_disk(tensor: torch.Tensor, directory: str) -> torch.Tensor:
    return zeros_like(tensor, directory).copy_(tensor.detach())
