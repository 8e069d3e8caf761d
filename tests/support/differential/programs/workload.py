"""Stands for the computation of the programs in this directory, and for the fault that interrupts it."""

import os
import signal
import time
from contextlib import nullcontext
from pathlib import Path

OUTAGE_SECONDS = 60


def work(label, seconds=0.5):
    """Do one unit of work and record it. If the run has a fault at this label, it happens there once."""
    time.sleep(seconds)
    if os.environ.get("RANK", "0") != "0":
        return
    records, fault = os.environ["WORKLOAD_RECORDS"], os.environ.get("WORKLOAD_FAULT")
    killed = f"{records}/killed"
    if fault == "outage" and os.path.exists(killed) and time.time() < os.path.getmtime(killed) + OUTAGE_SECONDS:
        raise RuntimeError("The data service has answered with status 503")
    with open(f"{records}/work", "a") as journal:
        print(label, file=journal)
    if str(label) == os.environ["WORKLOAD_KILL_AT"] and not os.path.exists(killed):
        open(killed, "w").close()
        if fault == "outage":
            return
        while fault == "wait":  # The test removes a pod now.
            time.sleep(1)
        os.kill(os.getpid(), signal.SIGKILL)
        os._exit(137)  # The first process of a container is immune to its own signals.


def train_step(step, seconds=0.5):
    """Do an optimizer step without the cost of importing PyTorch. The agent sees it, as it would see a real one."""
    work(step, seconds)
    if "CIUIC_ATTEMPT" in os.environ:
        from ciuic import progress

        progress.step(step)


def wait_for_stored_save(timeout_seconds=10):
    """Prolong a step until the agent has stored a save. That takes several scans, which may be 5 s apart."""
    store, deadline = Path(os.environ["WORKLOAD_RECORDS"], "store"), time.monotonic() + timeout_seconds
    while (
        "CIUIC_ATTEMPT" in os.environ
        and time.monotonic() < deadline
        and not any(store.glob("runs/*/*/manifests/*.json"))
    ):
        time.sleep(0.2)


class Framework:
    """Stands for a training framework. If it has an adapter, it makes that adapter's calls under an agent."""

    def __init__(self, directory, has_adapter):
        self._api = None
        if has_adapter and "CIUIC_ATTEMPT" in os.environ:
            from ciuic import adapters

            self._api = adapters
            self._restored = adapters.checkpoints.begin_stage("mini", directory)

    def begin(self, step, loaded):
        if not self._api:
            return
        if step:
            assert self._restored and loaded.resolve() == Path(self._restored), f"the adapter got {self._restored}"
            self._api.checkpoints.report_load(loaded)
        self._api.heartbeats.begin_training(self, step)

    def train_step(self, step):
        if self._api:
            work(step)
            self._api.heartbeats.complete_batch(step)
        else:
            train_step(step)

    def saving(self, path, step):
        return self._api.checkpoints.saving(path, self._api.Scope.RANK, step=step) if self._api else nullcontext()

    def end(self):
        if self._api:
            self._api.checkpoints.end_stage()
            self._api.heartbeats.end_training()
