"""Diagnostics recorded from real hangs, used to test hang attribution."""

import msgspec

from ciuic_api.wire.messages import Stack
from tests.support import ROOT

DIRECTORY = ROOT / "tests/unit/operator/watchdog/recorded"


class Hang(msgspec.Struct, frozen=True):
    stacks: tuple[Stack, ...]
    places: dict[int, tuple[int, int]]
    """Step and micro-step by rank."""


def recorded(mode: str) -> Hang:
    return msgspec.json.decode((DIRECTORY / f"{mode}.json").read_bytes(), type=Hang)
