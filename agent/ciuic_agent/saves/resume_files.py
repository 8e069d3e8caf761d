"""Chooses the file from which a plain loop resumes if no pattern names one.

It is the newest file that holds the model and the optimizer, or else the newest with the model. A checkpoint has the
choice in `CheckpointPart.kept`: first the file with both, if there is one, and then the newest with the model, which
may be the same. Every pod gets these files before its ranks start.
"""

import os
from collections.abc import Container, Sequence

from ciuic_agent.saves.restore.plan import RestorePlan
from ciuic_store.parts import NO_STEP


def choose_resume_files(
    earlier: Sequence[str], *, full: Sequence[str], models: Sequence[str], saved: Container[str]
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
        models = full or earlier[-1:]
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
