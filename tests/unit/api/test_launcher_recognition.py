"""Tests which command lines are recognized as launchers."""

import shlex

import pytest

from ciuic_api.launchers import find_launcher


@pytest.mark.parametrize(
    ("line", "launcher"),
    [
        ("/opt/venv/bin/torchrun train.py", "torchrun"),
        ("python3.9 -u -m torch.distributed.run train.py", "torch.distributed.run"),
        ("env HOME=/a/b uv run trl sft --config x", "trl sft"),
        ("bash -lc 'cd /x&&A=\"b c\" \\\n torchrun train.py | tee log'", "torchrun"),
        ("bash -e -c 'cd /x # comment\naccelerate launch train.py'", "accelerate launch"),
        ("sh -c 'cd /x; exec deepspeed train.py'", "deepspeed"),
        ("python train.py --strategy deepspeed", None),
        ("bash run.sh deepspeed", None),
        ("bash -c 'pip install \\\n deepspeed && accelerate env; torchrun --help; python train.py'", None),
        ("bash -c '# was: a; torchrun x\necho \"a; torchrun x\"'", None),
        ("bash -c 'cat <<END\ndeepspeed\nEND'", None),
        ("bash -c 'if false; then\ntorchrun x\nfi'", None),
        ("bash -c", None),
        ("", None),
    ],
)
def test_find_launcher(line: str, launcher: str | None) -> None:
    assert find_launcher(shlex.split(line)) == launcher
