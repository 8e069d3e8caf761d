"""Two ranks save a shard each, and rank 0 then writes `state.json`. No file is ever renamed or linked.

With --framework, a framework makes the saves. With --average, the result also needs the older checkpoints.
With --all-markers, each rank writes `state.json`.
"""

import json
import os
import socket
import sys
import time
from pathlib import Path

from workload import Framework

rank, out = int(os.environ["RANK"]), Path("out")


def connect():
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if rank == 0:
        return socket.create_server(address).accept()[0]
    while True:
        try:
            return socket.create_connection(address)
        except ConnectionRefusedError:
            time.sleep(0.2)


def all_reduce(value):
    peer.sendall(b"%8d" % value)
    answer = peer.recv(8, socket.MSG_WAITALL)
    if not answer:
        raise ConnectionError("Connection closed by peer")
    return value + int(answer)


def load(step):
    shard = json.loads((out / f"checkpoint-{step}/shard-{rank}.json").read_text())
    assert shard["name"] == f"shard {rank} of step {step}"
    return shard["weight"]


peer = connect()
framework = Framework(out, has_adapter="--framework" in sys.argv)
saved = [json.loads(path.read_text())["step"] for path in out.glob("*/state.json")] if rank == 0 else []
first = all_reduce(max(saved, default=0))
weight = load(first) if first else rank + 1
print(f"rank {rank} starts at step {first}", flush=True)
framework.begin(first, out / f"checkpoint-{first}")
for step in range(first + 1, 31):
    weight = (weight + all_reduce(weight) + step) % 1009
    framework.train_step(step)
    if step % 10 == 0:
        save = out / f"checkpoint-{step}"
        with framework.saving(save, step):
            save.mkdir(parents=True, exist_ok=True)
            shard = {"name": f"shard {rank} of step {step}", "weight": weight}
            (save / f"shard-{rank}.json").write_text(json.dumps(shard))
            all_reduce(0)
            if rank == 0 or "--all-markers" in sys.argv:
                (save / "state.json").write_text(json.dumps({"step": step}))
framework.end()
if "--average" in sys.argv:
    weight = sum(load(step) for step in (10, 20, 30)) / 3
(out / f"result-{rank}.txt").write_text(str(weight))
