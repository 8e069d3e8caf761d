"""Tests that the agent finds the script that a command starts."""

from pathlib import Path

import pytest

from ciuic_agent.ranks.entry_script import hash_entry_script


@pytest.mark.parametrize(
    ("command", "path"),
    [
        (["torchrun", "--nnodes=2", "train.py", "--config", "app/main.py"], "train.py"),
        (["python", "-m", "torch.distributed.run", "-m", "app.main"], "app/main.py"),
        (["sh", "-c", ". run.sh; python 'train.py'&& echo done"], "train.py"),
        (["bash", "run.sh", "missing.py", f"{'x' * 5000}.py"], "run.sh"),
        (["swift", "sft"], None),
    ],
)
def test_digest_follows_the_entry_script(tmp_path: Path, command: list[str], path: str | None) -> None:
    (tmp_path / "app").mkdir()
    for name in ("train.py", "run.sh", "app/main.py"):
        (tmp_path / name).write_text("first")
    first = hash_entry_script(command, tmp_path)
    assert (first.path if first else None) == path
    if path is not None:
        assert hash_entry_script(command, tmp_path) == first
        (tmp_path / path).write_text("second")
        assert hash_entry_script(command, tmp_path) != first
