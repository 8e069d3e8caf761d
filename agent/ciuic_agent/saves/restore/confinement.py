"""Decides which of the paths in a stored checkpoint a restore may write to.

A script without `checkpoint.directory` names its directory only while it runs, but the files must be in place before it
starts. The directory therefore travels with the checkpoint, through a store that others may be able to write to. The
agent signs each directory that the script reports, with a key of the namespace that is never stored. A later pod or job
can thus tell what a script has reported from what only the store says.

Invariants:

- A restore writes only below `checkpoint.directory`, the workspace, a signed directory, or one that this pod's
  script has reported. The directory `/` stands only for the files that are directly in it.
- A local run has a key of its own, which a new machine lacks. It may also restore below its project directory, but
  replaces a file only in a signed directory.
- A found file outside these needs a signed place. Without one, the job starts without the file and says so.
- It creates a link that leads elsewhere, such as to a base model, only if the script had created the same link.
- A checkpoint with another directory is refused and kept. It is never skipped, which would silently lose progress.
"""

import dataclasses
import hmac
import json
import logging
import os
from collections.abc import Iterable, Sequence, Set
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import STATE_PREFIX
from ciuic_agent.checkpoints.source import RestoreRefusedError
from ciuic_agent.saves.patterns import find_container, is_top_level, is_within_any
from ciuic_agent.saves.restore.plan import RestorePlan
from ciuic_api.moved_paths import move_path
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.parts import CheckpointPart, FileTree, read_version

logger = logging.getLogger(__name__)


class PathSigner:
    """Signs and verifies paths with the key from `Directive.path_key`.

    Paths in the project of a local run are signed as relative ones, so a copy has no signature for the original.
    """

    def __init__(self, key: str, project: str = "") -> None:
        self.project = project
        self._key = key.encode()

    def sign(self, *paths: str) -> str:
        """Return the signature of a directory, or of a link's name and target."""
        if self.project:
            paths = tuple(move_path(path, {self.project: "\0"}) for path in paths)  # No real path has this character.
        return hmac.new(self._key, json.dumps(paths).encode(), "sha256").hexdigest()[:32]

    def verify(self, signature: str, *paths: str) -> bool:
        return hmac.compare_digest(signature.encode(), self.sign(*paths).encode())

    def sign_part(self, part: CheckpointPart, roots: Iterable[str] = ()) -> CheckpointPart:
        """Sign the watched directories, those of the stages, the places of found files, and all links."""
        directories = {*roots, *(stage.directory for stage in part.stages if stage.directory)}
        if part.places is not None:
            signatures = {place: self.sign(place) for place in part.places.signatures}
            part = replace(part, places=replace(part.places, signatures=signatures))
        return replace(
            part,
            project=self.project,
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
    trusted = [*known, *_list_signed_directories(plan, signer)]
    directories = plan.list_stage_directories()
    if not is_automatic:
        directories += [plan.root, *plan.list_other_roots(), *filter(None, [plan.workspace])]
    for directory in directories:
        if not _is_trusted(directory, trusted):
            advice = (
                "It comes from another namespace or cluster, or it was modified. If your script saves there, apply a"
                " new job with a checkpoint.directory that contains this directory"
            )
            if signer.project:
                advice = "If your command saves there, name that directory with --checkpoint-directory"
            raise RestoreRefusedError(
                f"checkpoint {plan.part.checkpoint} was not restored, because only the store says that its files belong"
                f" in {directory!r:.200}. {advice}"
            )
    roots = [plan.root] if is_automatic else directories
    if not is_automatic:
        plan = _confine_found_files(plan, signer, roots)
        roots = [*roots, *plan.places]
    for path in (plan.name or plan.root, *plan.files):
        if not is_within_any(path, roots) and not ("/" in roots and is_top_level(path)):
            raise DamagedCheckpointError(f"its file {path} is outside the checkpoint")
    for path, file in plan.files.items():
        way = path if file.entry.version.link else path.rpartition("/")[0]  # A link can take the place of a directory.
        if f"/{STATE_PREFIX}" in way:
            raise DamagedCheckpointError(f"its file {path} is in the agent's own directory")
    inner = {path: mode for path, mode in plan.directories.items() if _is_inner_directory(path, roots)}
    plan = dataclasses.replace(plan, directories=inner)
    if any(file.entry.version.link for file in plan.files.values()):
        return _drop_unsafe_links(plan, signer, roots)
    return plan


def _confine_found_files(plan: RestorePlan, signer: PathSigner, roots: Sequence[str]) -> RestorePlan:
    """Return a plan with its signed places, and without the found files that are in neither these nor the roots."""
    signed = {item for part in plan.parts.values() if part.places for item in part.places.signatures.items()}
    places = {place for place, signature in signed if signer.verify(signature, place) and _is_trusted(place, [place])}
    known = places.union(roots)
    files = dict(plan.files)
    for path, file in plan.files.items():
        if file.is_outside and find_container(path, known) is None and not ("/" in known and is_top_level(path)):
            del files[path]
    unsigned = tuple(sorted(plan.files.keys() - files.keys()))
    return dataclasses.replace(plan, files=files, places=tuple(sorted(places)), unsigned=unsigned)


def keep_existing_files(plan: RestorePlan, signer: PathSigner, own_saves: Set[str]) -> RestorePlan:
    """Return a plan that replaces only files in signed directories, and those that the run has saved or restored here.

    Raises RestoreRefusedError if another file is in the way of one that the resume needs.
    """
    signed = _list_signed_directories(plan, signer)
    files = dict(plan.files)
    for path, file in plan.files.items():
        if path in own_saves or is_within_any(path, signed) or read_version(path) == file.entry.version:
            continue
        obstacle = _find_obstacle(Path(path))
        if obstacle is None:
            continue
        if plan.is_required(path):
            raise RestoreRefusedError(
                f"checkpoint {plan.part.checkpoint.step} was not restored, because it was saved elsewhere and would"
                f" replace {str(obstacle)!r:.200}. Move that away, and repeat the command"
            )
        logger.warning("%r is not restored, because %r exists", path, str(obstacle))
        del files[path]
    return dataclasses.replace(plan, files=files)


def _find_obstacle(path: Path) -> Path | None:
    """Return what would have to make way for a new file."""
    for parent in path.parents:
        if read_version(parent) is not None:  # It is a link or a file.
            return parent
    return path if os.path.lexists(path) else None


def _list_signed_directories(plan: RestorePlan, signer: PathSigner) -> list[str]:
    signed = {item for part in plan.parts.values() for item in part.signed_directories.items()}
    return [directory for directory, signature in signed if signer.verify(signature, directory)]


def _list_links(part: CheckpointPart) -> list[tuple[str, str]]:
    return [(name, entry.version.link) for name, entry in part.files.items() if entry.version.link]


def _is_inner_directory(path: str, roots: Sequence[str]) -> bool:
    return os.path.normpath(path) == path and is_within_any(path, roots) and f"/{STATE_PREFIX}" not in path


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
