"""Rank behaviors for the agent's tests. Usage: `rank.py MODE [ARGUMENTS]`."""

import json
import os
import random
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

TICK_SECONDS = 0.02


def wait_forever(message: str) -> None:
    print(message, flush=True)
    while True:
        signal.pause()


def exit_on_signal(_number: int, _frame: object) -> None:
    print("stopped on SIGTERM", flush=True)
    os._exit(75)


def sleep() -> None:
    """Sleep until SIGTERM, then exit with code 75."""
    signal.signal(signal.SIGTERM, exit_on_signal)
    wait_forever("sleeping")


def crash(code: str, *lines: str) -> None:
    for line in lines:
        print(line, flush=True)
    sys.exit(int(code))


def crash_on(trigger: str, *lines: str) -> None:
    """Exit with code 1 when the trigger file appears."""
    while not Path(trigger).exists():
        time.sleep(TICK_SECONDS)
    crash("1", *lines)


def hang(signal_log: str = "") -> None:
    """Keep running after SIGTERM, and record each signal in a file."""

    def record_signal(_number: int, _frame: object) -> None:
        if signal_log:
            with Path(signal_log).open("a") as file:
                file.write("TERM\n")

    signal.signal(signal.SIGTERM, record_signal)
    print("ignoring SIGTERM", flush=True)
    while True:
        time.sleep(10)


def stall(mode: str) -> None:
    """Block forever in one of several ways, each with a distinct stack frame."""
    print("stalling", flush=True)
    if mode == "loop":
        busy_loop()
    elif mode == "lock":
        deadlock()


def busy_loop() -> None:
    while True:
        pass


def deadlock() -> None:
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


def orphan(port: str) -> None:
    """Leave an orphaned grandchild in a new session that holds a port and ignores SIGTERM."""
    if os.fork() == 0:
        os.setsid()
        if os.fork() == 0:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            signal.signal(signal.SIGHUP, signal.SIG_IGN)
            server = socket.create_server(("127.0.0.1", int(port)))
            null = os.open(os.devnull, os.O_RDWR)
            for descriptor in (0, 1, 2):
                os.dup2(null, descriptor)
            while server.fileno() >= 0:
                time.sleep(10)
        os._exit(0)
    os.wait()
    sleep()


def environment(path: str) -> None:
    """Write the rank's environment and process attributes to a JSON file."""
    import numpy

    status = dict(line.split(":\t", 1) for line in Path("/proc/self/status").read_text().splitlines() if ":\t" in line)
    attributes = {
        "environ": dict(os.environ),
        "thp": status.get("THP_enabled", "").strip(),
        "name": status["Name"].strip(),
        "argv": sys.argv,
        "random_values": [random.random(), float(numpy.random.random())],
    }
    temporary = Path(path).with_suffix(".new")
    temporary.write_text(json.dumps(attributes))
    temporary.rename(path)
    sleep()


def train(control: str, size_bytes: str = "65536", *, stalls: bool = True) -> None:
    """Complete steps up to the number in the `control` file, writing snapshots at the configured interval.

    The state depends on rank, step and attempt, so restoring the wrong checkpoint is detected.
    """
    from ciuic.ipc.messages import CheckpointWritten, RestoreFailed, Sender
    from ciuic.ipc.progress import ProgressWriter
    from ciuic.ipc.rank_env import RankEnv
    from ciuic.protocol.phases import Phase
    from ciuic.protocol.records import CheckpointId, RestoreFailure
    from ciuic_store.snapshots.memory_tier import MemoryTier, ShardCorrupt

    stop_signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: stop_signals.append(number))
    env = RankEnv.from_environ(os.environ)
    progress = ProgressWriter(env.progress_file, env.attempt)
    sender = Sender(env.messages_socket)
    tier = MemoryTier(env.memory_tier_dir, env.rank, env.world_size)
    size = int(size_bytes)
    tier.prepare(size, 1)

    def state(checkpoint: CheckpointId) -> bytes:
        return (f"rank {env.rank} step {checkpoint.step} attempt {checkpoint.attempt};".encode() * (size // 8))[:size]

    def save(step: int, persist: bool) -> None:
        checkpoint = CheckpointId(step, env.attempt)
        if not tier.write(checkpoint, persist=persist, chunks=[memoryview(state(checkpoint))], size_bytes=size):
            print(f"step {step}: no free buffer", flush=True)
        sender.send(CheckpointWritten(env.rank, checkpoint, persist))

    step = 0
    if env.restore is not None:
        progress.enter(Phase.RESTORE)
        try:
            tier.verify(env.restore, env.attempt)
        except ShardCorrupt as error:
            sender.send(RestoreFailed(env.rank, RestoreFailure(env.restore, str(error), is_local_copy=True)))
            raise
        pinned, _ = tier.pin(env.restore)
        payload = pinned.payload()
        step = env.restore.step
        if bytes(payload) != state(env.restore):
            print("RestoreError: the restored state differs from the saved state", flush=True)
            sys.exit(1)
        payload.release()
        pinned.close()
        progress.restored(step)
    print(f"rank {env.rank} starts at step {step} of attempt {env.attempt}", flush=True)
    progress.enter(Phase.STEP)
    while True:
        until = int(Path(control).read_text()) if Path(control).exists() else 0
        if stop_signals:
            save(step, persist=env.stores_checkpoints)
            print(f"stopped after step {step}", flush=True)
            sys.exit(75)
        if step >= until:
            if not stalls:
                progress.enter(Phase.STEP)
            time.sleep(TICK_SECONDS)
            continue
        step += 1
        progress.step(step, loss=3.0 / step, tokens_per_second=100.0)
        persist = bool(env.checkpoint_every_steps and step % env.checkpoint_every_steps == 0)
        if persist or (env.memory_every_steps and step % env.memory_every_steps == 0):
            save(step, persist)


def train_per_attempt(first_steps: str, more_steps: str = "1") -> None:
    """Train up to a step that rises with each attempt, because a restart is only complete when training has
    advanced."""
    control = Path(os.environ["CIUIC_PROGRESS_FILE"]).with_suffix(".until")
    control.write_text(str(int(first_steps) + int(more_steps) * (int(os.environ["CIUIC_ATTEMPT"]) - 1)))
    train(str(control), stalls=False)  # A drain does not wait for a stalled rank to save.


def diverge() -> None:
    """Request a rollback that skips the next 16 samples, then exit."""
    from ciuic.ipc.messages import RankWarning, RollbackRequested, Sender
    from ciuic.ipc.rank_env import RankEnv
    from ciuic.protocol.records import Rollback, Skip

    env = RankEnv.from_environ(os.environ)
    sender = Sender(env.messages_socket)
    sender.send(RankWarning(env.rank, "StepSkipped", "step 7 was skipped"))
    last = max((skip.end for skip in env.skips), default=0)
    rollback = Rollback(message="the loss is not finite", to_step=5, skip=Skip(start=last, end=last + 16))
    sender.send(RollbackRequested(env.rank, rollback))
    os._exit(1)


def report_corruption() -> None:
    """Report a restore failure for a checkpoint that the agent has verified."""
    from ciuic.ipc.messages import RestoreFailed, Sender
    from ciuic.ipc.rank_env import RankEnv
    from ciuic.protocol.records import CheckpointId, RestoreFailure

    env = RankEnv.from_environ(os.environ)
    failure = RestoreFailure(checkpoint=CheckpointId(5, 1), message="it differs from what was saved")
    Sender(env.messages_socket).send(RestoreFailed(env.rank, failure))
    os._exit(1)


def log(text: str) -> None:
    """Write a log file and exit successfully."""
    from ciuic.ipc.rank_env import RankEnv

    directory = RankEnv.from_environ(os.environ).log_dir
    directory.mkdir(parents=True)
    (directory / "steps").write_text(text)


def log_and_wait(trigger: str) -> None:
    """Write a checkpoint that cannot be committed, then log a last line and fail when the trigger appears."""
    from ciuic.ipc.rank_env import RankEnv
    from ciuic.protocol.records import CheckpointId
    from ciuic_store.snapshots.memory_tier import MemoryTier

    env = RankEnv.from_environ(os.environ)
    env.log_dir.mkdir(parents=True)
    (env.log_dir / "steps").write_text("a step\n")
    tier = MemoryTier(env.memory_tier_dir, env.rank, env.world_size)
    tier.prepare(8, 1)
    tier.write(CheckpointId(1, env.attempt), persist=True, chunks=[memoryview(b"a shard.")], size_bytes=8)
    while not Path(trigger).exists():
        time.sleep(TICK_SECONDS)
    with (env.log_dir / "steps").open("a") as file:
        file.write("final error\n")
    sys.exit(1)


def load(wait_seconds: str, *_: str) -> None:
    """Start a data worker and a subprocess, and fail if they do not survive a graceful stop of the rank."""
    import multiprocessing
    import subprocess

    stop_signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: stop_signals.append(number))
    worker = multiprocessing.get_context("fork").Process(target=run_worker, daemon=True)
    worker.start()
    download = subprocess.Popen("cat; true", shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    print("loading data", flush=True)
    while not stop_signals:
        time.sleep(TICK_SECONDS)
    worker.join(float(wait_seconds))
    print("saving", flush=True)
    undisturbed = worker.is_alive() and download.poll() is None
    worker.kill()
    os._exit(75 if undisturbed else 1)


def run_worker() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pause()


def bar(trigger: str) -> None:
    """Redraw a progress bar until the trigger file appears, then print a full line."""
    while not Path(trigger).exists():
        print("\r" + 100 * " " + "\rsteps: 17 %", end="", flush=True)
        time.sleep(TICK_SECONDS)
    print("\r" + 100 * " " + "\r{'loss': 2.3}", flush=True)
    sleep()


def profile(trigger: str) -> None:
    """Write a profiler trace when the trigger file appears, then exit successfully."""
    from ciuic.ipc.messages import ProfileWritten, Sender
    from ciuic.ipc.rank_env import RankEnv

    env = RankEnv.from_environ(os.environ)
    while not Path(trigger).exists():
        time.sleep(TICK_SECONDS)
    (env.progress_file.parent / "trace").write_text("trace data")
    Sender(env.messages_socket).send(ProfileWritten(env.rank, "trace"))


def accept_rendezvous() -> None:
    """Accept one connection on the inherited rendezvous socket and print its data."""
    listener = socket.socket(fileno=int(os.environ["CIUIC_RENDEZVOUS_FD"]))
    print(listener.accept()[0].recv(100).decode(), flush=True)


def read(trigger: str) -> None:
    """Load data repeatedly, then complete the first step when the trigger file appears."""
    from ciuic.ipc.progress import ProgressWriter
    from ciuic.ipc.rank_env import RankEnv
    from ciuic.protocol.phases import Phase

    progress = ProgressWriter(RankEnv.from_environ(os.environ).progress_file, 1)
    progress.enter(Phase.COMPILE)
    for _ in range(20):
        with progress.within(Phase.DATA):
            time.sleep(0.1)
        time.sleep(0.1)
    print("finished reading", flush=True)
    while not Path(trigger).exists():
        time.sleep(TICK_SECONDS)
    progress.step(1)
    sleep()


MODES: dict[str, Callable[..., None]] = {
    "sleep": sleep,
    "crash": crash,
    "crash-on": crash_on,
    "hang": hang,
    "stall": stall,
    "orphan": orphan,
    "environment": environment,
    "diverge": diverge,
    "report-corruption": report_corruption,
    "train": train,
    "train-per-attempt": train_per_attempt,
    "log": log,
    "log-and-wait": log_and_wait,
    "load": load,
    "bar": bar,
    "profile": profile,
    "accept-rendezvous": accept_rendezvous,
    "read": read,
}

if __name__ == "__main__":
    MODES[sys.argv[1]](*sys.argv[2:])
