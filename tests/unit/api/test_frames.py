"""Tests which frames of a stack trace are shown."""

import pytest

from ciuic_api.frames import hide_own_frames
from tests.support import ROOT

SCRIPT = "app/train.py:7 main"
OWN = (
    "hook/adapters/huggingface.py:40 train",
    "/ciuic/packages/ciuic/hook/adapters/lightning.py:9 fit",
    "hook/forks/forking.py:150 serve",
    "<frozen runpy>:88 _run_code",
    "lib/python3.10/runpy.py:86 _run_code",
)


def test_own_callers_are_hidden() -> None:
    others = ("ciuic_trainer/data/dataset.py:158 read", "packages/ciuic/saves.py:3 save", "my/hook/loop.py:1 run")
    assert hide_own_frames((SCRIPT, *OWN, *others, *OWN)) == (SCRIPT, *others)


def test_every_file_of_the_hook_is_hidden_with_a_shortened_path() -> None:
    frames = [f"{'/'.join(file.parts[-3:])}:1 call" for file in (ROOT / "rank/ciuic/hook").rglob("*.py")]
    assert frames and hide_own_frames((SCRIPT, *frames)) == (SCRIPT,)


@pytest.mark.parametrize(
    ("innermost", "is_shown"),
    [
        ("hook/forks/fork_point.py:240 call", False),
        ("/ciuic/packages/ciuic/hook/forks/imports.py:70 find_and_load", False),
        ("hook/requested_saves/schedule.py:30 plan", True),
    ],
)
def test_rank_that_is_blocked_in_own_code_shows_it(innermost: str, is_shown: bool) -> None:
    assert hide_own_frames((innermost, *OWN, SCRIPT)) == ((innermost, SCRIPT) if is_shown else (SCRIPT,))
    assert hide_own_frames((innermost,)) == (innermost,)
