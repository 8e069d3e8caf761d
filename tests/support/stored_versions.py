"""Stores versions of a script's directories, as the pods of a job would."""

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import Attempt
from ciuic_store.backends.factory import open_store
from ciuic_store.chunks import ChunkWriter
from ciuic_store.omissions import Omission, StoredOmissions
from ciuic_store.parts import NO_CHECKPOINT, CheckpointPart, FileEntry, FileVersion, LocalPart, SaveKind, read_version
from ciuic_store.repository import CheckpointRepository
from ciuic_store.versions import merge_parts, open_newest_version

from .stored_files import describe_part

Files = Mapping[str, bytes | str]
"""The content of each file, or the target of each link."""


def store_files(
    run: CheckpointRepository, files: Files, checkpoint: CheckpointId, slot: int = 0, **fields: Any
) -> CheckpointPart:
    """Upload the chunks of a pod's files, and return their index, whose root is /out."""
    with tempfile.TemporaryDirectory() as directory:
        paths = {name: Path(directory, str(number)) for number, name in enumerate(files)}
        versions: dict[str, FileVersion] = {}
        for name, content in files.items():
            if isinstance(content, str):
                paths[name].symlink_to(content)
            else:
                paths[name].write_bytes(content)
            version = read_version(paths[name])
            assert version is not None
            versions[name] = version
        entries = {name: FileEntry(version) for name, version in versions.items()}
        token = str(checkpoint) if checkpoint.step else NO_CHECKPOINT
        part = describe_part("/out", checkpoint, slot, files=entries, token=token, name="", kind=SaveKind.MIRRORED)
        local = LocalPart(part, slot, lambda name: (paths[name], versions[name]))
        return replace(ChunkWriter(run).upload(local, lambda: True), **fields)


def store_update(
    run: CheckpointRepository, files: Files, attempt: int = 1, slot: int = 0, step: int = 0, **fields: Any
) -> None:
    """Store an update, by default a final one, of the checkpoint that the attempt has taken at `step`."""
    part = store_files(run, files, CheckpointId(step, attempt), slot, **{"is_final": True} | fields)
    run.updates.put_update(attempt, slot, part)


def store_results(
    run: CheckpointRepository, files: Files, attempt: int = 1, slot: int = 0, omitted: tuple[Omission, ...] = ()
) -> None:
    """Store an index of results, as stored runs have them, for a command in /work. The files have absolute paths."""
    part = store_files(run, files, CheckpointId(0, attempt), slot, root="/work", workspace="/work")
    stem = run.updates._layout.get_key("mirror", run.updates._layout.get_name(attempt), str(slot))
    run.updates._store.put(f"{stem}.omitted.json", msgspec.json.encode(StoredOmissions(omitted)))
    run.updates._store.put(f"{stem}.results.json", msgspec.json.encode(part))


def store_checkpoint(run: CheckpointRepository, step: int, *pods: Files, attempt: int = 1, **fields: Any) -> None:
    checkpoint = CheckpointId(step, attempt)
    for slot, files in enumerate(pods):
        run.writer.put_shard(*store_files(run, files, checkpoint, slot, nodes=len(pods), **fields).build_shard(slot))
    assert not run.writer.commit(checkpoint, [Attempt(attempt=attempt)], len(pods))


def list_newest_names(config: StoreConfig) -> set[str]:
    """Return the names that `download` would give."""
    run = CheckpointRepository(open_store(config), config.prefix, compatibility_key="")
    return {file.name for file in merge_parts(open_newest_version(run))}


def read_newest_files(run: CheckpointRepository, attempt: int | None = None) -> dict[str, bytes | str]:
    files = merge_parts(open_newest_version(run, attempt))
    return {file.name: file.link or b"".join(file.as_stored_file().read(0)) for file in files}
