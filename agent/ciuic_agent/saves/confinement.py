"""Decides which of the paths in a stored checkpoint a restore may write to.

A script without `checkpoint.directory` names its directory only while it runs, but the files must be in place before it
starts. The directory therefore travels with the checkpoint, through a store that others may be able to write to. The
agent signs each directory that the script reports, with a key of the namespace that is never stored. A later pod or job
can thus tell what a script has reported from what only the store says.

Invariants:

- A restore writes only below `checkpoint.directory`, the workspace, a signed directory, or one that this pod's
  script has reported.
- It creates a link that leads elsewhere, such as to a base model, only if the script had created the same link.
- A checkpoint with another directory is refused and kept. It is never skipped, which would silently lose progress.
"""

import dataclasses
import hmac
import json
import logging
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import STATE_PREFIX
from ciuic_agent.checkpoints.source import RestoreRefusedError
from ciuic_agent.saves.patterns import is_within_any
from ciuic_agent.saves.plan import RestorePlan
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.parts import CheckpointPart, FileTree

logger = logging.getLogger(__name__)


class PathSigner:
    """Signs and verifies paths with the key from `Directive.path_key`."""

    def __init__(self, key: str) -> None:
        self._key = key.encode()

    def sign(self, *paths: str) -> str:
        """Return the signature of a directory, or of a link's name and target."""
        return hmac.new(self._key, json.dumps(paths).encode(), "sha256").hexdigest()[:32]

    def verify(self, signature: str, *paths: str) -> bool:
        return hmac.compare_digest(signature.encode(), self.sign(*paths).encode())

    def sign_part(self, part: CheckpointPart, roots: Iterable[str] = ()) -> CheckpointPart:
        """Sign the watched directories, those of the stages, and all links."""
        directories = {*roots, *(stage.directory for stage in part.stages if stage.directory)}
        return replace(
            part,
            signed_directories={directory: self.sign(directory) for directory in sorted(directories)},
            signed_links={name: self.sign(name, link) for name, link in _list_links(part)},
        )


def confine_plan(
    plan: RestorePlan, signer: PathSigner, known: Sequence[str], *, is_automatic: bool = False
) -> RestorePlan:
    """Return a plan without its unsafe links. `known` has the resolved directories that the store has not named.

    The files of an automatic save must be below its root, which the agent has chosen. Raises RestoreRefusedError for an
    unknown directory, and DamagedCheckpointError for a name that no agent writes.
    """
    signed = {item for part in plan.parts.values() for item in part.signed_directories.items()}
    trusted = [*known, *(directory for directory, signature in signed if signer.verify(signature, directory))]
    directories = plan.list_stage_directories()
    if not is_automatic:
        directories += [plan.root, *plan.list_other_roots(), *filter(None, [plan.workspace])]
    for directory in directories:
        if not _is_trusted(directory, trusted):
            raise RestoreRefusedError(
                f"checkpoint {plan.part.checkpoint} was not restored, because only the store says that its files belong"
                f" in {directory!r:.200}. It comes from another namespace or cluster, or it was modified. If your"
                " script saves there, create the job again with a checkpoint.directory that contains this directory"
            )
    roots = [plan.root] if is_automatic else directories
    for path in (plan.name or plan.root, *plan.files):
        if not is_within_any(path, roots):
            raise DamagedCheckpointError(f"its file {path} is outside the checkpoint")
    for path, file in plan.files.items():
        way = path if file.entry.version.link else path.rpartition("/")[0]  # A link can take the place of a directory.
        if f"/{STATE_PREFIX}" in way:
            raise DamagedCheckpointError(f"its file {path} is in the agent's own directory")
    if any(file.entry.version.link for file in plan.files.values()):
        return _drop_unsafe_links(plan, signer, roots)
    return plan


def _list_links(part: CheckpointPart) -> list[tuple[str, str]]:
    return [(name, entry.version.link) for name, entry in part.files.items() if entry.version.link]


def _is_trusted(directory: str, trusted: Sequence[str]) -> bool:
    if not directory.startswith("/") or os.path.normpath(directory) != directory:
        return False
    resolved = os.path.realpath(directory)  # An earlier restore may have put a link on the way.
    return is_within_any(resolved, trusted)


def _drop_unsafe_links(plan: RestorePlan, signer: PathSigner, roots: Sequence[str]) -> RestorePlan:
    """Leave out the links that lead out of the checkpoint, unless the script had created them."""
    signed = set()
    for part in plan.parts.values():
        for name, link in _list_links(part):
            if signer.verify(part.signed_links.get(name, ""), name, link):
                signed.add((str(Path(plan.root, name)), link))
    files = dict(plan.files)
    # A directory that held only unsafe links is not created, so the links that lead to it must be checked again.
    while True:
        tree = FileTree({path: file.entry.version for path, file in files.items()})
        unsafe = []
        for path, file in files.items():
            link = file.entry.version.link
            if not link or tree.is_inner_link(path, roots):
                continue
            if (path, link) not in signed or tree.is_directory(path):
                unsafe.append((path, link))
        if not unsafe:
            return dataclasses.replace(plan, files=files)
        for path, link in unsafe:
            logger.warning("the link %r to %r is not restored, because it leads out of the checkpoint", path, link)
            del files[path]
