"""Replaces two DeepSpeed routines whose host time grows with the number of ranks.

DeepSpeed packs and unpacks its buffers with a Python loop over every parameter and every rank. The versions here use
one strided copy per parameter. The collectives, buffer layouts and results are the same. Review this module when
upgrading DeepSpeed.
"""

from typing import Any

import torch


def install() -> None:
    from deepspeed.runtime.zero import partition_parameters, stage3

    stage3.reduce_scatter_coalesced = reduce_scatter_coalesced
    partition_parameters.AllGatherCoalescedHandle.wait = _wait_for_all_gather


def reduce_scatter_coalesced(tensors: list[torch.Tensor], group: Any = None) -> list[torch.Tensor]:
    """Average tensors over the ranks in one collective, and return this rank's flat, unpadded partition of each."""
    from deepspeed import comm

    rank = comm.get_rank(group)
    ranks = comm.get_world_size(group)
    sizes = [-(-tensor.numel() // ranks) for tensor in tensors]
    if len(tensors) == 1 and tensors[0].numel() % ranks == 0:
        rows = tensors[0].view(ranks, -1)
    else:
        rows = tensors[0].new_empty(ranks, sum(sizes))
        for tensor, columns in zip(tensors, rows.split_with_sizes(sizes, dim=1), strict=True):
            _fill_rows(columns, tensor.view(-1))
    rows.div_(ranks)
    comm.reduce_scatter_fn(rows[rank], rows.view(-1), group=group, async_op=False)
    return [
        partition[: max(0, tensor.numel() - rank * len(partition))]
        for tensor, partition in zip(tensors, rows[rank].split_with_sizes(sizes), strict=True)
    ]


def _fill_rows(rows: torch.Tensor, values: torch.Tensor) -> None:
    """Copy flat values into a strided matrix row by row, and fill the rest with zeros."""
    full_rows, remainder = divmod(len(values), rows.shape[1])
    rows[:full_rows] = values[: len(values) - remainder].view(full_rows, -1)
    if full_rows < len(rows):
        rows[full_rows:].zero_()
        rows[full_rows, :remainder] = values[len(values) - remainder :]


def _wait_for_all_gather(handle: Any, handle_dependency: bool = True) -> None:
    """Wait for a coalesced all-gather of unquantized parameters, and copy each of them out of the shared buffer."""
    from deepspeed.accelerator import get_accelerator
    from deepspeed.runtime.zero.partition_parameters import ZeroParamStatus

    if handle.complete:
        return
    handle.allgather_handle.wait()
    rows = handle.partitions[0]._base.view(handle.world_size, -1)
    offset = 0
    for parameter in handle.params:
        size = parameter.ds_tensor.ds_numel
        if handle.use_secondary_tensor:
            size *= parameter.ds_secondary_tensor_num_of_groups
        gathered = rows.new_empty(handle.world_size, size, dtype=parameter.ds_tensor.dtype)
        gathered.copy_(rows[:, offset : offset + size])
        parameter.data = gathered.view(-1)[: parameter.ds_numel].view(parameter.ds_shape)
        parameter.ds_status = ZeroParamStatus.AVAILABLE
        offset += size
    handle.complete = True
    if get_accelerator().is_synchronized_device():
        return
    # The buffer must outlive the copies, which run asynchronously.
    if handle_dependency:
        rows.record_stream(get_accelerator().current_stream())
    else:
        type(handle).data_buffer.append(rows)
