"""Errors in the formats of PyTorch and NCCL."""

ABORT = (
    "[rank0]:[E1224 13:01:51.879268736 ProcessGroupNCCL.cpp:638] [TC][rank=0][name=0] Aborting process on rank 0 due to"
    " error - nccl hit async error: remote process exited or there was a network error"
)
FULL_GPU = (
    "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 20.00 MiB."
    " GPU 1 has a total capacity of 79.11 GiB of which 9.00 MiB is free. Process 4242 has 78.50 GiB memory in use."
)
OWN_GPU = f"{FULL_GPU} Of the allocated memory 70.00 GiB is allocated by PyTorch, and 7.00 GiB is reserved by PyTorch."
"""Inside a PID namespace, PyTorch lists the rank itself as another process."""


def make_completion(peer: str) -> str:
    return (
        f"NET/IB: Got completion from peer {peer}<40001> with status=IBV_WC_RETRY_EXC_ERR(12) vendor_err=129 hca mlx5_3"
    )


def make_nccl_traceback(last_error: str) -> list[str]:
    return [
        "[rank0]: Traceback (most recent call last):",
        "[rank0]:     work = group.allreduce([tensor], opts)",
        "[rank0]: torch.distributed.DistBackendError: NCCL error in: NCCLUtils.cpp:94, unhandled system error (run with"
        " NCCL_DEBUG=INFO for details), NCCL version 2.27.5",
        "[rank0]: ncclSystemError: System call (e.g. socket, malloc) or external library call failed or device error.",
        "[rank0]: Last error:",
        f"[rank0]: {last_error}",
    ]
