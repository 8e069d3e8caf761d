"""Pools saves in each format, and checks that the ordinary loaders return what was saved.

Usage: `pooled_saves.py DEVICE`.
"""

import io
import os
import shutil
import sys
import zipfile
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch.distributed.checkpoint import state_dict_loader, state_dict_saver

from ciuic.hook.requested_saves import file_pool
from ciuic.hook.requested_saves.file_pool import pooled_writer

file_pool.CHUNK_BYTES = 4096
device = sys.argv[1]
root = Path(f"rank-{os.environ.get('RANK')}").absolute()


class SavesItself:
    def __init__(self, tensor: torch.Tensor) -> None:
        self.tensor = tensor

    def __getstate__(self) -> bytes:
        torch.save(self.tensor, buffer := io.BytesIO())
        return buffer.getvalue()

    def __setstate__(self, state: bytes) -> None:
        self.tensor = torch.load(io.BytesIO(state))


def create_tensors(size: int) -> dict[str, Any]:
    tensors = {"odd": torch.rand(3) > 0.5, "scalar": torch.rand(()), "half": torch.rand(size, 3).bfloat16()}
    tensors |= {"first": torch.rand(size), "second": torch.rand(size), "integers": torch.randint(9, [size])}
    tensors |= {f"layer{index}": torch.rand(7) for index in range(12)}  # PyTorch 2.6 writes storage 10 before 2.
    return {name: tensor.to(device) for name, tensor in tensors.items()}


def check(loaded: dict[str, Any], expected: dict[str, Any]) -> None:
    assert loaded.keys() == expected.keys()
    for name, tensor in expected.items():
        assert loaded[name].dtype == tensor.dtype and torch.equal(loaded[name].cpu(), tensor.cpu()), name


alone: dict[str, Any] = {"no_dist": True} if torch.distributed.is_initialized() else {}  # PyTorch 2.6 lacks the option.
saves: list[Any] = []
inodes: list[set[int]] = []
for step, size in enumerate((5000, 5000, 3000, 9000)):
    shutil.rmtree(root / str(step - 2), ignore_errors=True)
    directory = root / str(step)
    tensors = create_tensors(size)
    directory.mkdir(parents=True)
    views = {"empty": torch.zeros(0), "view": tensors["half"].t()[1:], **tensors, "tied": tensors["first"]}
    with pooled_writer.pooling(directory, root / "pool"):
        torch.save(views, directory / "state.pt")
        assert not pooled_writer.has_fallen_back
        torch.save([SavesItself(tensors["first"])], directory / "nested.pt")
        assert pooled_writer.has_fallen_back
        save_file(tensors, directory / "model.safetensors", {"format": "pt"})
        state_dict_saver.save(tensors, checkpoint_id=directory / "shards", **alone)
        torch.save(tensors, root / "own.pt")
    saves.append((directory, list(tensors), {name: tensor.clone() for name, tensor in views.items()}))
    for tensor in tensors.values():
        tensor.zero_()
    tensors["second"].untyped_storage().resize_(0)

    assert zipfile.ZipFile(root / "own.pt").testzip() is None, "other files are written as usual"
    assert zipfile.ZipFile(directory / "state.pt").getinfo("archive/data/1").CRC == 0
    files = [path for path in directory.rglob("*") if path.is_file()]
    assert all(path.stat().st_nlink == 2 for path in files)
    inodes.append({path.stat().st_ino for path in files})
    for path, names, expected in saves[-2:]:
        check(torch.load(path / "state.pt"), expected)
        assert torch.equal(torch.load(path / "nested.pt", weights_only=False)[0].tensor, expected["first"])
        plain = {name: expected[name] for name in names}
        check(load_file(path / "model.safetensors"), plain)
        shards = {name: torch.zeros_like(tensor) for name, tensor in plain.items()}
        state_dict_loader.load(shards, checkpoint_id=path / "shards", **alone)
        check(shards, plain)
assert inodes[:2] == inodes[2:]
