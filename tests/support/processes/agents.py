"""Commands and directives for tests of a real agent process."""

import shlex
import sys
from typing import Any

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Directive, Restore
from tests.support import FAKE_TRAINER, WORKLOADS

RANK_SCRIPT = WORKLOADS / "rank.py"
JOB_UID = "11111111-2222-3333-4444-555555555555"


def rank_command(*arguments: object) -> tuple[str, ...]:
    return (sys.executable, "-u", str(RANK_SCRIPT), *(str(argument) for argument in arguments))


def build_fake_trainer_environ(*arguments: object) -> dict[str, str]:
    """Return the variables with which an agent runs `rank.py` with these arguments in place of the built-in trainer."""
    command = shlex.join(map(str, (RANK_SCRIPT, *arguments)))
    return {"PYTHONPATH": str(FAKE_TRAINER.parent), "FAKE_TRAINER": command}


def attempt_link(number: int, parent: int | None = None, restored: CheckpointId | None = None) -> Attempt:
    return Attempt(attempt=number, parent=parent, restored=restored)


def quiesce_directive(attempt: int, slot: int = 0, **fields: Any) -> Directive:
    """Build a directive to stop any running ranks and prepare for an attempt."""
    return Directive(attempt=attempt, run=False, slot=slot, **({"claim": slot == 0} | fields))


def start_directive(
    attempt: int,
    rendezvous: str | None,
    slot: int = 0,
    restore: CheckpointId | None = None,
    tier: str = "Memory",
    lineage: tuple[Attempt, ...] | None = None,
    **fields: Any,
) -> Directive:
    """Build a directive to start the ranks of an attempt."""
    assert rendezvous is not None
    base: dict[str, Any] = {
        "attempt": attempt,
        "run": True,
        "slot": slot,
        "rendezvous": rendezvous,
        "restore": Restore(checkpoint=restore, tier=tier) if restore is not None else None,  # type: ignore[arg-type]
        "lineage": lineage if lineage is not None else (attempt_link(attempt, restored=restore),),
        "claim": slot == 0,
    }
    return Directive(**(base | fields))
