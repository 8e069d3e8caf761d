"""Chooses the file from which a plain loop resumes if no pattern names one.

It is the newest file that holds the model and the optimizer, or else the newest with the model. A checkpoint has the
choice in `CheckpointPart.kept`: first the file with both, if there is one, and then the newest with the model, which
may be the same. Every pod gets these files before its ranks start. If the hook cannot tell the model from other
weights, there is no choice, and the candidates are in `CheckpointPart.unclear_files`.
"""

import os
from collections.abc import Container, Sequence
from pathlib import Path

from ciuic.protocol.variables import needs_declared_save
from ciuic_agent.saves.patterns import Declarations
from ciuic_agent.saves.restore.plan import RestorePlan
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_store.parts import NO_STEP


def needs_resume_path(config: AgentConfig) -> bool:
    """Return whether the job's arguments say that the script must be told what to resume from."""
    return needs_declared_save((*config.command, *config.resume_args))


def watches_volumes(config: AgentConfig) -> bool:
    """Return whether a loop's saves on a volume are the job's. Others may use the volume, so the job must need them."""
    is_declared = config.checkpoint_pattern or config.completion_marker
    return needs_resume_path(config) and not is_declared and config.host == "Pod"


def choose_resume_files(
    earlier: Sequence[str], *, full: Sequence[str], models: Sequence[str], saved: Container[str], is_unclear: bool
) -> tuple[str, ...]:
    """Return the choice after a save that has written the paths `saved`. `earlier` is that of the last checkpoint.

    `full` and `models` have each rank's newest file with and without regard to the optimizer. If the ranks have
    different ones, no path would suit all of them.
    """
    if len(full or models) > 1:
        return ()
    if not full and len(earlier) == 2 and earlier[0] not in saved:
        full = earlier[:1]
    if len(models) != 1:
        models = full or (() if is_unclear else earlier[-1:])
    return (*full, *models)


def find_restored_file(plan: RestorePlan, chosen: Sequence[str]) -> tuple[str, int | None] | None:
    """Return the first of the chosen files that the script has not deleted, with its step if that is known."""
    path = next((path for path in chosen if path in plan.files and os.path.lexists(path)), None)
    if path is None:
        return None
    part = plan.part
    saved_step = plan.files[path].entry.step
    if part.script_step is None or saved_step == NO_STEP:
        return path, None
    return path, part.script_step - (part.checkpoint.step - saved_step)


def find_declared_file(plan: RestorePlan, declarations: Declarations) -> tuple[str, int | None] | None:
    """Return the one of a checkpoint's unclear files, or their directory, that a later pattern names, and its step."""
    paths = (str(Path(plan.root, name)) for name in plan.part.unclear_files)
    entries = {entry: path for path in paths if (entry := declarations.find_entry(path))}
    if len(entries) != 1:
        return None
    entry, path = entries.popitem()
    found = find_restored_file(plan, [path])
    return (entry, found[1]) if found else None
