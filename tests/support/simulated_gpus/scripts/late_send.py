"""A receive that rank 1 answers late.

Usage: `late_send.py BACKEND`.
"""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist

from ciuic.ipc import flight_recorder


def dump_records(name: str, *, is_finished: bool) -> None:
    """Request dumps from rank 0 as the agent does, until its second receive is in the given state, and keep that
    dump."""
    file = Path(os.environ[flight_recorder.ENV].replace("progress-1", "progress-0"))
    while True:
        flight_recorder.request_dump(file)
        time.sleep(0.5)
        with suppress(FileNotFoundError):
            dump = file.read_bytes()
            entries = [entry for line in dump.splitlines() for entry in json.loads(line).get("entries", ())]
            if [entry["retired"] for entry in entries if entry["is_p2p"]][1:] == [is_finished]:
                Path(name).write_bytes(dump)
                return


rank = int(os.environ["RANK"])
device = torch.device("cuda", rank)
torch.cuda.set_device(device)
dist.init_process_group(sys.argv[1], device_id=device)

value = torch.ones(4, device=device)
for work in dist.batch_isend_irecv([dist.P2POp(dist.isend if rank else dist.irecv, value, 1 - rank)]):
    work.wait()
torch.cuda.synchronize()
if rank == 1:
    dump_records("waiting", is_finished=False)
    dist.send(value, 0)
else:
    dist.recv(value, 1)
torch.cuda.synchronize()
if rank == 1:
    dump_records("finished", is_finished=True)
dist.barrier()
dist.destroy_process_group()
