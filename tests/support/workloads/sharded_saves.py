"""A training loop without PyTorch, whose ranks each save and load one shard.

Usage: sharded_saves.py BYTES_OF_EACH_RANK... The script saves step 1 itself. Each attempt takes one step, two more for
each SIGUSR1 and one for a drain. The pods have no process group, so each waits until its agent is ready for an
automatic save.
"""

import os
import random
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.heartbeats import heartbeats
from ciuic.hook.requested_saves.save_requests import Saver, save_requests
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, read_instruction
from ciuic.ipc.checkpoint_directory import Scope
from ciuic.ipc.save_requests import Orders

root = Path(os.environ["CIUIC_CHECKPOINT_DIR"])
rank = int(os.environ["RANK"])
SHARD = f"bf16_zero_pp_rank_{rank}_mp_rank_00_optim_states.pt"
SHARD_BYTES = int(sys.argv[1 + rank])
step = 0


def create_state() -> bytes:
    return random.Random(f"{rank} {step}").randbytes(SHARD_BYTES)


def wait_for_all_ranks() -> None:
    """End a save on all ranks together, as a real one does. A stop does not wait for others once a rank has exited."""
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if rank == 0:
        with socket.create_server(("", address[1])) as server:
            connections = [server.accept()[0] for _ in sys.argv[2:]]
        for connection in connections:
            connection.close()
        return
    while True:
        with suppress(ConnectionRefusedError), socket.create_connection(address) as connection:
            connection.recv(1)
            return
        time.sleep(0.5)


def write(directory: Path) -> Path:
    (path := directory / f"checkpoint-{step}").mkdir(parents=True, exist_ok=True)
    (path / SHARD).write_bytes(create_state())
    wait_for_all_ranks()
    return path


def save() -> None:
    with checkpoints.saving(root / f"checkpoint-{step}", Scope.RANK, step=step):
        write(root)


def allow_steps(*_: object) -> None:
    global last_step
    last_step += 2  # The first automatic save of an attempt follows its third step.


def may_step() -> bool:
    orders = read_instruction(Path(os.environ[ATTEMPT_DIR]), Orders)
    if orders is None or not orders.automatic_directory or any(Path(orders.automatic_directory).glob("*")):
        return False
    return step < last_step or (orders.is_stopping and orders.prefers_automatic)


if origin := checkpoints.begin_stage("Test", root):
    step = int(origin.rpartition("-")[2])
    assert Path(origin, SHARD).read_bytes() == create_state()
    checkpoints.report_load(origin)
received_bytes = Path("/proc/net/dev").read_text().partition("eth0:")[2].split()[0]
last_step = step + 1
signal.signal(signal.SIGUSR1, allow_steps)
print(f"attempt {os.environ['CIUIC_ATTEMPT']} has loaded step {step} and received {received_bytes} bytes", flush=True)
heartbeats.begin_training(root, step)
save_requests.offer(Saver("Test", save, write, lambda: SHARD_BYTES, is_alone=True))
while True:
    step += 1
    heartbeats.complete_batch(step)
    if step == 1:
        save()
    save_requests.reach_boundary(step)
    while not may_step():
        time.sleep(0.05)
