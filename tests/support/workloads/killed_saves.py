"""Kills the third pooled save of a process at each line that it runs, and loads what is left."""

import itertools
import os
import signal
import sys
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from safetensors.torch import load_file, save_file

from ciuic.hook.meetings import Meetings
from ciuic.hook.requested_saves import file_pool, save_requests
from ciuic.ipc.save_requests import Orders
from ciuic.protocol.records import CheckpointId
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from tests.support.builders import agent_config
from tests.support.stored_files import describe_part

CONFIG = agent_config(nodes=1, ranks_per_node=1)
TRACED_FILES = (save_requests.__file__, file_pool.__file__)


def create_tensors(step: int) -> dict[str, torch.Tensor]:
    return {name: torch.full([1000], step) for name in ("first", "second")}


def kill_at_line(count: int) -> None:
    lines = itertools.count()

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        if frame.f_code.co_filename not in TRACED_FILES or frame.f_code.co_name == "persistent_id":
            return None
        if event == "line" and next(lines) == count:
            os.kill(os.getpid(), signal.SIGKILL)
        return trace

    sys.settrace(trace)


def train(root: Path, line_count: int) -> None:
    """Play both the rank and the agent, which takes over the first two saves."""

    def write(directory: Path) -> Path:
        torch.save(create_tensors(step), directory / "state.pt")
        save_file(create_tensors(step), directory / "model.safetensors")
        return directory

    storage = AutomaticSaveStorage(CONFIG, root, root / "disk")
    incoming = root / "automatic-saves/incoming"
    loop = save_requests._Loop(save_requests.Saver("test", print, write), Meetings(None, 1, ""), lambda **_: None)
    loop._orders = Orders(automatic_directory=str(incoming))
    for step in (1, 2):
        assert loop._save_automatically(step, is_periodic=True)
        directory = incoming / str(step)
        storage.add_part(describe_part(directory, CheckpointId(step, 1)))
    reused = (root / "automatic-saves/own-0/1.a1/files/state.pt").stat().st_ino
    step = 3
    kill_at_line(line_count)
    assert loop._save_automatically(step, is_periodic=True)
    assert (incoming / "3/state.pt").stat().st_ino == reused


def check_saves(root: Path) -> None:
    """Check that the newest save has survived, and that every save that the agent would offer is intact."""
    tier = AutomaticSaveStorage(CONFIG, root, root / "disk").get_tiers(0)[0]
    checkpoints = [header.checkpoint for header in tier.list_snapshots()]
    assert checkpoints[0].step == 2
    for checkpoint in checkpoints:
        tier.verify(checkpoint, ("state.pt", "model.safetensors"))
        files = tier.get_files_dir(checkpoint)
        for loaded in (torch.load(files / "state.pt"), load_file(files / "model.safetensors")):
            assert [tensor.tolist() for tensor in loaded.values()] == [[checkpoint.step] * 1000] * 2


torch.save(create_tensors(0), os.devnull)  # Each child would otherwise repeat the imports of a first save.
for line_count in itertools.count():
    root = Path(f"kill-{line_count}").absolute()
    if (child := os.fork()) == 0:
        train(root, line_count)
        os._exit(0)
    exit_code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    check_saves(root)
    if exit_code != -signal.SIGKILL:
        print(f"survived {line_count} kills")
        sys.exit(exit_code)
