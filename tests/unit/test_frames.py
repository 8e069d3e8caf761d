"""Tests which frames of a stack trace are shown."""

import pytest

from ciuic_api.frames import hide_own_frames

SCRIPT = "app/train.py:7 main"
OWN = (
    "hook/adapters/huggingface.py:40 train",
    "/ciuic/packages/ciuic/hook/adapters/lightning.py:9 fit",
    "ciuic/hook/forking.py:150 serve",
    "<frozen runpy>:88 _run_code",
    "lib/python3.10/runpy.py:86 _run_code",
)


def test_own_callers_are_hidden() -> None:
    others = ("ciuic_trainer/data/dataset.py:158 read", "packages/ciuic/saves.py:3 save", "my/hook/loop.py:1 run")
    assert hide_own_frames((SCRIPT, *OWN, *others, *OWN)) == (SCRIPT, *others)


@pytest.mark.parametrize(
    ("innermost", "is_shown"),
    [
        ("ciuic/hook/step_timing.py:80 timed", False),
        ("ciuic/hook/step_timing.py:353 wait_for_peer", True),
        ("ciuic/hook/meetings.py:30 meet", True),
    ],
)
def test_rank_that_is_blocked_in_own_code_shows_it(innermost: str, is_shown: bool) -> None:
    assert hide_own_frames((innermost, *OWN, SCRIPT)) == ((innermost, SCRIPT) if is_shown else (SCRIPT,))
    assert hide_own_frames((innermost,)) == (innermost,)
