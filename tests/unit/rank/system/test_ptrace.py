"""Tests that ranks allow stack dumps on kernels that restrict ptrace to a process's ancestors."""

import ctypes
import os
from typing import Any

import pytest

from ciuic.system import ptrace


def test_rank_and_forked_workers_allow_tracing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The constants come from linux/prctl.h. Kernels without Yama reject the call."""
    calls: list[tuple[int, int]] = []

    class Library:
        def prctl(self, option: int, tracer: Any, *_: int) -> int:
            calls.append((option, tracer.value))
            return -1

    in_children: list[Any] = []
    monkeypatch.setattr(ctypes, "CDLL", lambda name: Library())
    monkeypatch.setattr(os, "register_at_fork", lambda *, after_in_child: in_children.append(after_in_child))
    ptrace.allow_tracing()
    in_children[0]()
    assert calls == [(0x59616D61, 2**64 - 1)] * 2
