"""Stands for the computation of the programs in this directory, and for the fault that interrupts it."""

import os
import signal
import time


def work(label, seconds=0.5):
    """Do one unit of work and record it. If the run has a fault at this label, the process is killed there once."""
    time.sleep(seconds)
    if os.environ.get("RANK", "0") != "0":
        return
    records = os.environ["WORKLOAD_RECORDS"]
    with open(f"{records}/work", "a") as journal:
        print(label, file=journal)
    if str(label) == os.environ["WORKLOAD_KILL_AT"] and not os.path.exists(f"{records}/killed"):
        open(f"{records}/killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
        os._exit(137)  # The first process of a container is immune to its own signals.


def train_step(step, seconds=0.5):
    """Do an optimizer step without the cost of importing PyTorch. The agent sees it, as it would see a real one."""
    work(step, seconds)
    if "CIUIC_ATTEMPT" in os.environ:
        from ciuic import progress

        progress.step(step)
