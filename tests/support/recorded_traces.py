"""Event sequences and pod state transitions recorded from real jobs.

End-to-end tests and the simulation are compared with the same traces. Set `GOLDEN=write` to record them again.
"""

import json
import os
from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from tests.support import ROOT

DIRECTORY = ROOT / "tests/sim/recorded"
AT_ANY_TIME = "Diagnostics for the failure"
"""This event follows an asynchronous upload, so its position in the trace varies."""
HOST_DEPENDENT_REASON = "ResourcePressure"
"""Every job gets this event if the host's disk is nearly full."""

PodTransitions = dict[str, list[tuple[str, float]]]
"""Maps "slot-incarnation" to the pod's states, each with the time in seconds at which it was observed."""


def assert_matches_trace(name: str, events: Iterable[tuple[str, str]], transitions: PodTransitions) -> None:
    """Assert that events and pod states match a recorded trace. Durations are recorded but not compared."""
    reasons = [
        str(reason)
        for reason, message in events
        if reason != HOST_DEPENDENT_REASON and not message.startswith(AT_ANY_TIME)
    ]
    if os.environ.get("GOLDEN") == "write":
        durations = {
            pod: [(state, round(at - before, 2)) for (_, before), (state, at) in pairwise(history)]
            for pod, history in transitions.items()
        }
        text = json.dumps({"events": reasons, "pods": durations}, indent=1)
        (DIRECTORY / f"{name}.json").write_text(text + "\n")
    expected = load_trace(name)
    assert reasons == expected["events"], reasons
    assert {pod: [state for state, _ in history[1:]] for pod, history in transitions.items()} == {
        pod: [state for state, _ in history] for pod, history in expected["pods"].items()
    }


def load_trace(name: str) -> dict[str, Any]:
    """Load a trace, which has the event reasons and the seconds between each pod's states."""
    trace: dict[str, Any] = json.loads((DIRECTORY / f"{name}.json").read_text())
    return trace
