"""Run real collectives until rank 1 hangs. Usage: `collective_rank.py MODE BACKEND`."""

import ctypes
import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed
from torch.utils.data import DataLoader, Dataset

from ciuic.ipc.progress import ProgressWriter
from ciuic.protocol.phases import Phase

HANG_STEP = 25
HUNG_RANK = 1


class Samples(Dataset[int]):
    """A dataset that blocks its DataLoader worker at one sample."""

    def __init__(self, stop_at: int) -> None:
        self._stop_at = stop_at

    def __len__(self) -> int:
        return 100_000

    def __getitem__(self, index: int) -> int:
        if index == self._stop_at:
            time.sleep(3600)
        return index


def busy_loop() -> None:
    while True:
        pass


def deadlock() -> None:
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


def hold_gil() -> None:
    ctypes.PyDLL(None).sleep(3600)


def block_on_pipe() -> None:
    path = Path(os.environ["CIUIC_PROGRESS_FILE"]).with_suffix(".pipe")
    os.mkfifo(path)
    path.read_text()


def main(mode: str, backend: str) -> None:
    device = torch.device("cpu") if backend == "gloo" else torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.distributed.init_process_group(backend, device_id=None if backend == "gloo" else device)
    rank = torch.distributed.get_rank()
    progress = ProgressWriter(Path(os.environ["CIUIC_PROGRESS_FILE"]), int(os.environ["CIUIC_ATTEMPT"]))
    progress.enter(Phase.STEP)
    stop_at = HANG_STEP if mode == "loader" and rank == HUNG_RANK else -1
    batches = iter(DataLoader(Samples(stop_at), batch_size=1, num_workers=1 if mode == "loader" else 0))
    value = torch.ones(4, device=device)
    clone: Any = torch.distributed.new_group() if mode == "wrong-group" else None  # Like DeepSpeed's gradient group.
    if clone is not None:
        torch.distributed.all_reduce(value, group=clone)
    for step in range(100_000):
        next(batches)
        with progress.within(Phase.CHECKPOINT):  # Too short for the agent to sample.
            if rank == HUNG_RANK and step == HANG_STEP and mode == "stopped":
                os.kill(os.getpid(), signal.SIGSTOP)
        if rank == HUNG_RANK and step == HANG_STEP:
            match mode:
                case "loop":
                    busy_loop()
                case "lock":
                    deadlock()
                case "gil":
                    hold_gil()
                case "input":
                    block_on_pipe()
                case "wrong-collective":
                    torch.distributed.broadcast(value, src=0)
                case "wrong-group":
                    torch.distributed.all_reduce(value, group=clone)
                case "link":  # The fake NCCL never completes a call whose sizes differ, and the records show no size.
                    value = torch.ones(8, device=device)
                case "missing":
                    torch.distributed.barrier()
                    continue
        torch.distributed.all_reduce(value)
        value.tolist()  # GPU collectives are asynchronous, so the rank blocks here.
        progress.step(step + 1)
        time.sleep(0.01)


if __name__ == "__main__":
    main(*sys.argv[1:])
