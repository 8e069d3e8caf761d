"""Writes checkpoint files in the layouts of training frameworks, without importing them."""

import json
import pickle
import zipfile
from pathlib import Path


def write_file(path: Path, text: str = "") -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def write_torch_file(path: Path, *, truncated: bool = False) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if truncated:
        path.write_bytes(b"PK\x03\x04 interrupted")
        return
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("data.pkl", str(path))


def save_deepspeed(root: Path, step: int, rank: int) -> None:
    for kind in ("model", "optim"):
        write_torch_file(root / f"global_step{step}/zero_pp_rank_{rank}_mp_rank_00_{kind}_states.pt")
    if rank == 0:
        write_file(root / "latest", f"global_step{step}")


def save_lightning(path: Path, step: int) -> None:
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("archive/data.pkl", pickle.dumps({"epoch": 1, "global_step": step}, protocol=2))


def save_lightning_deepspeed(path: Path, rank: int) -> None:
    for kind in ("model", "optim"):
        write_torch_file(path / f"checkpoint/zero_pp_rank_{rank}_mp_rank_00_{kind}_states.pt")
    if rank == 0:
        write_file(path / "latest", "checkpoint")


def save_trainer(root: Path, step: int, rank: int, *, truncated: bool = False, best: str | None = None) -> None:
    """Write one rank's files of a Trainer checkpoint with ZeRO-3."""
    checkpoint = root / f"checkpoint-{step}"
    save_deepspeed(checkpoint, step, rank)
    write_torch_file(checkpoint / f"rng_state_{rank}.pth", truncated=truncated)
    if rank == 0:
        write_file(checkpoint / "trainer_state.json", json.dumps({"global_step": step, "best_model_checkpoint": best}))


def read_tree(root: Path) -> dict[str, bytes]:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}
