"""Selects a checkpoint of a run by its ID, its step or its evaluation loss.

Ranks use this too, so it needs no S3 client.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import filter_by_lineage
from ciuic_store.backends.base import ObjectNotFoundError, StoreError, StoreRejectedError
from ciuic_store.manifest import DamagedCheckpointError, Manifest
from ciuic_store.pins import PinRefusedError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.retention import Traits, find_best

BEST = "best"
"""Selects the checkpoint with the lowest evaluation loss."""
LATEST = "latest"
CheckpointSelector = CheckpointId | int | str | None
READER_PIN_DURATION = timedelta(hours=24)
"""The pin of a fork or an export expires after this time, in case its process is killed."""


class ExportError(Exception):
    """A command that selects, copies or exports a checkpoint has failed. The message tells the user how to fix that."""


def list_current_checkpoints(run: CheckpointRepository) -> list[CheckpointId]:
    """Return the committed checkpoints on the lineage of the run's last attempt, newest first."""
    return filter_by_lineage(run.catalog.list_checkpoints(), find_last_attempt(run), run.attempts.list_attempts())


def find_last_attempt(run: CheckpointRepository) -> int:
    """Return the last attempt that has recorded its lineage or committed a checkpoint, or else the run's first or 0."""
    writers = [checkpoint.attempt for checkpoint in run.catalog.list_checkpoints()]
    return max([run.archive.read_run_start(), *writers, *(link.attempt for link in run.attempts.list_attempts())])


def find_best_checkpoint(run: CheckpointRepository) -> CheckpointId | None:
    """Return the checkpoint that retention keeps for its evaluation loss, if there is one."""

    def read_traits(checkpoint: CheckpointId) -> Traits:
        try:
            return run.catalog.read_traits(checkpoint)
        except ObjectNotFoundError:  # The job has deleted it since the listing.
            return Traits(is_damaged=True)

    return find_best(list_current_checkpoints(run), read_traits)


def select_checkpoint(run: CheckpointRepository, requested: CheckpointSelector) -> Manifest:
    """Return the manifest of the requested checkpoint.

    A step, or None for the newest, refers to the current lineage.
    """
    if requested == BEST:
        requested = find_best_checkpoint(run)
        if requested is None:
            raise ExportError(
                "the run has no checkpoint that the built-in trainer has evaluated; choose a step instead"
            )
    elif requested == LATEST:
        requested = None
    committed = sorted(run.catalog.list_checkpoints(), reverse=True)
    if isinstance(requested, CheckpointId):
        matches = [checkpoint for checkpoint in committed if checkpoint == requested]
    else:
        matches = [checkpoint for checkpoint in list_current_checkpoints(run) if requested in (None, checkpoint.step)]
    if requested is not None and not matches:
        scope = " on the current lineage" if isinstance(requested, int) else ""
        available = ", ".join(map(str, committed)) or "none"
        raise ExportError(f"checkpoint {requested} does not exist{scope}; the run has {available}")
    if not matches and committed and run.archive.read_run_start():
        raise ExportError(
            f"the current run has no checkpoint; to use an earlier run, pass a name such as --checkpoint {committed[0]}"
        )
    if not matches:
        raise ExportError(
            "there is no checkpoint under this path; expected <checkpoint.path>/<namespace>/<job> or"
            " <checkpoint.path>/<checkpoint.run>"
        )
    try:
        return run.catalog.get_manifest(matches[0])
    except (DamagedCheckpointError, ObjectNotFoundError) as error:
        raise ExportError(
            f"checkpoint {matches[0]} cannot be used: {error}; choose another with --checkpoint"
        ) from error


def select_loadable_checkpoint(run: CheckpointRepository, requested: CheckpointSelector, ranks: int | None) -> Manifest:
    """Select a checkpoint for a job with this number of ranks. The newest one gives way if it needs another number.

    If the number is unknown, a checkpoint that needs no particular one is preferred. Raises ExportError.
    """
    selected = select_checkpoint(run, requested)
    obstacle = selected.find_size_obstacle(ranks)
    if obstacle and requested in (None, LATEST):
        for checkpoint in list_current_checkpoints(run):
            with suppress(DamagedCheckpointError, ObjectNotFoundError):
                manifest = run.catalog.get_manifest(checkpoint)
                if not manifest.find_size_obstacle(ranks):
                    return manifest
    if obstacle and ranks is not None:
        raise ExportError(
            f"checkpoint {selected.checkpoint} cannot be used: {obstacle}; keep that size until the script has saved a"
            " checkpoint of its own"
        )
    return selected


def parse_checkpoint(text: str) -> CheckpointSelector:
    """Parse the value of a --checkpoint option. Raises ExportError."""
    if text in (BEST, LATEST):
        return text
    checkpoint = int(text) if text.isdecimal() else CheckpointId.parse(text)
    if checkpoint is None:
        raise ExportError(
            f"{text!r} is not a checkpoint; use {LATEST}, {BEST}, a step such as 1000, or a name such as 1000.a2"
        )
    return checkpoint


@contextmanager
def hold_checkpoint(
    run: CheckpointRepository, requested: CheckpointSelector, reason: str, ranks: int | None = None
) -> Iterator[Manifest]:
    """Select a checkpoint and pin it while it is read.

    A store that is full or read-only can still be read without a pin.
    """
    manifest = select_loadable_checkpoint(run, requested, ranks)
    key = None
    try:
        key = run.retention.pin(manifest, user=None, reason=reason, expires=datetime.now(UTC) + READER_PIN_DURATION)
    except (PinRefusedError, StoreRejectedError) as error:
        message = f"checkpoint {manifest.checkpoint} is not pinned, so its job may delete it while it is read: {error}"
        print("warning:", "".join(filter(str.isprintable, message)), file=sys.stderr)  # It quotes the store.
    try:
        yield manifest
    finally:
        if key is not None:
            with suppress(StoreError):  # The pin expires by itself.
                run.pins.remove(key)
