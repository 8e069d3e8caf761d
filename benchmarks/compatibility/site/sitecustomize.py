"""Pauses or kills a training process at an exact step, and records the losses that it reports.

Tiny models take milliseconds per step, so a fault from outside could not hit a chosen step or a save. This module runs
in the framework's interpreter, which can be Python 3.9. `plan.json` in the control directory has one entry for each
attempt.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from ciuic.hook.patching import after_import, before_call
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, read_instruction
from ciuic.ipc.save_requests import Orders

CONTROL = Path(os.environ["COMPATIBILITY_CONTROL"])
NODE = os.environ.get("COMPATIBILITY_NODE")
FATAL_FILE = os.environ.get("COMPATIBILITY_FATAL_FILE")
"""If no adapter reports the program's saves, it is killed when it is about to create the file of this name."""
UNREPORTED_LEAD_STEPS = 3 if FATAL_FILE else 0
"""The agent knows the step of such a save only from its scans, so the steps before it must not be faster than those."""
SLOW_STEP_SECONDS = 1.0
"""A framework notices in a later step that an asynchronous save has finished, so those steps must take some time."""


def read_plan() -> dict[str, Any]:
    plan: dict[str, Any] = json.loads((CONTROL / "plan.json").read_text()).get(os.environ.get("CIUIC_ATTEMPT"), {})
    return plan


def is_stopping() -> bool:
    orders = read_instruction(Path(os.environ[ATTEMPT_DIR]), Orders)
    return orders is not None and orders.is_stopping


def on_step(writer: Any, step: int, *, loss: float | None = None, **_: Any) -> None:
    record = writer.current
    plan = read_plan()
    if loss is not None:
        entry = {"attempt": record.attempt, "rank": os.environ.get("RANK"), "step": step, "loss": loss}
        with (CONTROL / "losses.jsonl").open("a") as file:
            file.write(json.dumps({**entry, "is_counted": record.source.name == "COUNTED"}) + "\n")
    (CONTROL / f"completed-{record.attempt}-{step}").touch()
    if "pause_step" not in plan or str(plan["node"]) != NODE or step == record.step:
        return
    count = step if plan.get("is_absolute") else step - record.first_step
    if count >= plan["pause_step"]:
        (CONTROL / f"paused-{record.attempt}-{os.getpid()}").touch()
        while not (CONTROL / f"released-{record.attempt}").exists() and not is_stopping():
            time.sleep(0.5)
    elif count > plan["save_step"] - UNREPORTED_LEAD_STEPS:
        time.sleep(SLOW_STEP_SECONDS)


def kill() -> None:
    (CONTROL / "killed-in-save").touch()
    os.kill(os.getpid(), signal.SIGKILL)


def kill_at_first_write(path: Path, began_ns: int) -> None:
    while True:
        with suppress(OSError):
            if any(file.is_file() and file.stat().st_mtime_ns >= began_ns for file in (path, *path.rglob("*"))):
                kill()
        time.sleep(0.001)


def in_fatal_save(action: Callable[[Path], object]) -> Callable[..., None]:
    def observe(events: Any, path: Any, *_args: Any, **_kwargs: Any) -> None:
        if NODE == "0" and read_plan().get("kills_save") and events.directories.is_watched(str(Path(path).resolve())):
            action(Path(path))

    return observe


def watch_saves(module: Any) -> None:
    def start_killer(path: Path) -> None:
        threading.Thread(target=kill_at_first_write, args=(path, time.time_ns()), daemon=True).start()

    before_call(module.CheckpointEvents, "begin_save", in_fatal_save(start_killer))
    # The save may be faster than the thread.
    before_call(module.CheckpointEvents, "finish_save", in_fatal_save(lambda _path: kill()))


def watch_files(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and "w" in str(arguments[1]):
        path = arguments[0]
    elif event == "os.rename":
        path = arguments[1]
    else:
        return
    if Path(str(path)).name == FATAL_FILE and NODE == "0" and read_plan().get("kills_save"):
        kill()


def import_hidden_module() -> None:
    """Run the next `sitecustomize` on the path, such as that of the simulated GPUs."""
    sys.path[:] = [entry for entry in sys.path if Path(entry) != Path(__file__).parent]
    this_module = sys.modules.pop(__name__)
    with suppress(ImportError):
        __import__(__name__)
    sys.modules.setdefault(__name__, this_module)


after_import("ciuic.ipc.progress", lambda module: before_call(module.ProgressWriter, "step", on_step))
after_import("ciuic.hook.checkpoints", watch_saves)
if FATAL_FILE:
    sys.addaudithook(watch_files)
import_hidden_module()
