"""Prepares a checkpoint directory for an attempt, while no rank is running."""

import time
from collections.abc import Callable, Set
from contextlib import suppress
from functools import partial
from pathlib import Path

from ciuic_agent.checkpoints.source import RestoreDelayedError
from ciuic_agent.directories.volume import Volume
from ciuic_agent.threads import run_concurrently
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId, is_on_lineage
from ciuic_api.wire.messages import Directive
from ciuic_store import layouts
from ciuic_store.archive import Part, read_index
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.volume_watch import watch_volume

POLL_SECONDS = 0.1


class _Download:
    """Downloads the files of a committed checkpoint that a volume lacks."""

    def __init__(
        self, repository: CheckpointRepository, checkpoint: CheckpointId, is_needed: Callable[[], bool]
    ) -> None:
        manifest = repository.get_manifest(checkpoint)
        self._reader = repository.open_reader(manifest, is_needed)
        self._indexes = run_concurrently(partial(read_index, self._reader), range(manifest.world_size))
        self.part = self._indexes[0].part
        self.best = manifest.shards[0].best

    def fetch(self, volume: Volume, directive: Directive, nodes: int, *, private: bool) -> None:
        """Download either the files that all pods need, or those that are private to this pod.

        Every pod needs the files of all pods, except for ZeRO optimizer shards, which only their own rank reads. If
        several pods wrote a file of the same name, this pod's own file is preferred.
        """
        seen, writes = set(), []
        for slot, index in sorted(enumerate(self._indexes), key=lambda item: directive.slot not in item[1].part.slots):
            has_private_shards = len(self._indexes) == nodes and index.part.slots == (slot,)
            for path, version in index.part.files.items():
                is_private = has_private_shards and bool(layouts.ZERO_SHARD.search(path))
                if is_private != private or (private and slot != directive.slot) or path in seen:
                    continue
                seen.add(path)
                if layouts.read_version(volume.root / path) != version:
                    start = index.offsets[path]
                    chunks = self._reader.read_range(slot, start, start + version.size_bytes)
                    writes.append(partial(volume.write_file, directive.attempt, path, version, chunks))

        def write_watched(write: Callable[[], None]) -> None:
            with watch_volume(volume.root):
                write()

        run_concurrently(write_watched, writes)


def prepare_directory(
    config: AgentConfig,
    repository: CheckpointRepository,
    directive: Directive,
    volume: Volume | None,
    patterns: Set[str],
    is_needed: Callable[[], bool],
) -> tuple[Volume | None, str]:
    """Restore the directive's checkpoint, if any, and move incomplete checkpoints aside.

    Returns the directory, which a new pod may learn only from the checkpoint, and the name of the checkpoint in it.
    Raises RestoreDelayedError, DamagedCheckpointError, StoreError, TransferCanceledError or OSError.
    """
    part: Part | None = None
    downloads: list[_Download] = []
    if directive.restore is not None:
        part, downloads = _locate(repository, directive.restore.checkpoint, volume, config.nodes, is_needed)
        patterns = {*patterns, layouts.get_name_pattern(part.name)}
        if volume is None or is_allowed_root(config, Path(part.root)):
            volume = Volume(Path(part.root), config)
    if volume is None:
        return None, ""
    attempt, step = directive.attempt, part.checkpoint.step if part else -1
    if volume.join(attempt, directive.slot):
        with suppress(OSError):  # This comes first, because the previous attempt may have failed on a full volume.
            volume.remove_old_attempts(step)
        for download in downloads:
            download.fetch(volume, directive, config.nodes, private=False)
        for checkpoint in volume.list_parts():
            if not is_on_lineage(checkpoint, attempt, directive.lineage):
                volume.discard(checkpoint)
        volume.move_incomplete_aside(attempt, step, patterns)
        if part is not None and layouts.has_deepspeed_files(part.name, part.files):
            (volume.root / layouts.DEEPSPEED_POINTER).write_text(part.name)
        if part is not None and part.saves_last:
            for download in downloads:
                download.fetch(volume, directive, config.nodes, private=True)
            volume.restore_last(attempt, part)
        volume.write_baseline(attempt, step)
    for download in downloads:
        download.fetch(volume, directive, config.nodes, private=True)
    while not volume.is_prepared(attempt):
        if not is_needed():
            raise TransferCanceledError
        time.sleep(POLL_SECONDS)
    return volume, part.name if part else ""


def is_allowed_root(config: AgentConfig, root: Path) -> bool:
    """Return whether a discovered directory is within `checkpoint.directory`. Without that field, any directory is."""
    return root.resolve().is_relative_to(Path(config.checkpoint_directory or "/").resolve())


def _locate(
    repository: CheckpointRepository,
    checkpoint: CheckpointId,
    volume: Volume | None,
    nodes: int,
    is_needed: Callable[[], bool],
) -> tuple[Part, list[_Download]]:
    """Describe a checkpoint and the downloads that it needs. The store is not contacted if the volume has all of it."""
    local = volume.read_part(checkpoint) if volume is not None else None
    if local is not None and len(local.slots) == nodes:
        current = layouts.list_files(Path(local.root), local.name)
        if local.files.items() <= current.items():
            return local, []
    if local is not None and checkpoint not in repository.list_checkpoints():
        raise RestoreDelayedError("the pods are still uploading the files that they need from each other")
    downloads = [_Download(repository, checkpoint, is_needed)]
    best = downloads[0].best
    if best is not None and best != checkpoint:
        with suppress(ObjectNotFoundError):  # Slow uploads skip checkpoints.
            downloads.append(_Download(repository, best, is_needed))
    return downloads[0].part, downloads
