"""What happened to real jobs, fault by fault: the reasons of the operator's events in their order, and the life of each pod.

`e2e/test_training.py` compares each job with its record, and `sim/test_recorded.py` the simulated cluster with the same one.
`GOLDEN=write` records anew.
"""

import json
import os
from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from tests.support import ROOT

FOLDER = ROOT / "tests/sim/recorded"
AT_ANY_TIME = "Diagnostics for the failure"
"""Told when the store has it."""

Lives = dict[str, list[tuple[str, float]]]
"""By slot and number of a pod: made, placed, runs, ending, gone, each with the second in which it was told."""


def must_be(name: str, events: Iterable[tuple[str, str]], lives: Lives) -> None:
    """`events`: reason and message of each. How long something took is recorded and not compared."""
    told = [str(reason) for reason, message in events if not message.startswith(AT_ANY_TIME)]
    if os.environ.get("GOLDEN") == "write":
        took = {
            pod: [(state, round(at - before, 2)) for (_, before), (state, at) in pairwise(life)]
            for pod, life in lives.items()
        }
        text = json.dumps({"told": told, "pods": took}, indent=1)
        (FOLDER / f"{name}.json").write_text(text + "\n")
    known = recorded(name)
    assert told == known["told"]
    assert {pod: [state for state, _ in life[1:]] for pod, life in lives.items()} == {
        pod: [state for state, _ in life] for pod, life in known["pods"].items()
    }


def recorded(name: str) -> dict[str, Any]:
    """`told`, and in `pods` the seconds from one state to the next."""
    found: dict[str, Any] = json.loads((FOLDER / f"{name}.json").read_text())
    return found
