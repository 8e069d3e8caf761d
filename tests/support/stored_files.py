"""Builds and reads the parts of a script's checkpoints."""

import json
from pathlib import Path
from typing import Any

from ciuic.protocol.records import CheckpointId
from ciuic_store.chunks import ChunkWriter
from ciuic_store.parts import CheckpointPart, FileEntry, FileRole, LocalPart, SaveKind, list_versions
from ciuic_store.repository import CheckpointRepository


def describe_part(
    root: Path | str, checkpoint: CheckpointId, slot: int = 0, nodes: int = 1, **fields: Any
) -> CheckpointPart:
    """Return a part whose save has all files in a directory."""
    if "files" not in fields:
        fields["files"] = {
            name: FileEntry(version, FileRole.SAVE) for name, version in list_versions(Path(root)).items()
        }
    defaults: dict[str, Any] = {"token": "save", "kind": SaveKind.FRAMEWORK, "name": ".", "world_size": nodes}
    return CheckpointPart(checkpoint=checkpoint, root=str(root), slots=(slot,), nodes=nodes, **defaults | fields)


def view_part(part: CheckpointPart) -> LocalPart:
    return LocalPart(part, part.slots[0], lambda name: (Path(part.root, name), part.files[name].version))


def upload_part(run: CheckpointRepository, local: LocalPart, writer: ChunkWriter | None = None) -> CheckpointPart:
    stored = (writer or ChunkWriter(run)).upload(local, lambda: True)
    run.writer.put_shard(*stored.build_shard(local.slot))
    return stored


def read_stored_files(run: Path, checkpoint: str, slot: int | None = None) -> dict[str, bytes]:
    """Read a checkpoint with the standard library, so that the result does not depend on the code under test."""
    files = {}
    for index in sorted(run.glob(f"steps/{checkpoint}.*/rank-{'?????' if slot is None else f'{slot:05d}'}*")):
        if index.suffix == ".json":
            continue
        for name, entry in json.loads(index.read_bytes())["files"].items():
            extents = entry.get("extents", ())
            pieces = ((run / "chunks" / chunk).read_bytes()[start : start + size] for chunk, start, size in extents)
            files[name] = b"".join(pieces)
    return files
