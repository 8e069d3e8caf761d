"""Builds the world of a command that runs on one machine."""

from dataclasses import replace
from typing import Any

from ciuic.protocol.phases import Phase
from ciuic_api.wire.messages import AgentState, CheckpointUse, RankState, ScriptCheckpoint
from ciuic_operator.model.world import LocalCommand, World
from tests.support import builders

TRAINED = LocalCommand(trained_attempt=1, exit_code=-9)
SAVED = CheckpointUse(newest=ScriptCheckpoint(path="/out/last", step=10))
DECLARED = {"checkpoint": {"directory": "/out"}}


def build_world(
    spec: dict[str, Any],
    use: CheckpointUse,
    command: LocalCommand = TRAINED,
    state: AgentState = AgentState.EXITED,
    step: int = 12,
    **fields: Any,
) -> World:
    settings: dict[str, Any] = {
        "nodes": 1,
        "training": None,
        "command": ["python", "train.py"],
        "checkpoint": {},
        **spec,
    }
    job = builders.job(builders.status(has_trained=True), **settings)
    ranks = (RankState(rank=0, phase=Phase.STEP, step=step),)
    report = builders.report(0, 1, state, ranks=ranks, checkpoint_use=use, **fields)
    return replace(builders.world(job, builders.PODS[:1], {0: report}), is_attended=True, local_command=command)
