"""Removes this pod's copies of other pods' files once their originals have changed, and reports its own originals.

A restore gives each pod files that others have written, such as `best.pt`. Nothing refreshes them while the script
runs. The script then fails on a missing file as it does without a restart, instead of reading an old one.

Each owner's `View` names some changed originals, and the next `Orders` pass them on. The coordinator replaces orders
only once all pods have them, so a name in the orders is also its receipt. That takes seconds, so a process that loads a
copy first has the agent ask the owner.
"""

import logging
import os
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from itertools import islice, takewhile
from pathlib import Path

from ciuic_agent.saves import file_policy
from ciuic_agent.saves.disk import Disk, keep_directory_time
from ciuic_agent.saves.patterns import is_within, list_ancestors
from ciuic_agent.saves.restore.plan import RestorePlan
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_store.parts import FileVersion, read_version

logger = logging.getLogger(__name__)

MAX_REPORTED = 64
ABSENT = FileVersion(-1, 0)


class Copies:
    """The copies and the originals of one pod in one attempt. A name is a path from `Disk.shorten` at its start."""

    def __init__(self, config: AgentConfig, disk: Disk, plan: RestorePlan | None, owned: Iterable[str]) -> None:
        self._disk = disk
        self._root = disk.root
        files = plan.files if plan else {}
        # A pod would have its upload without a restart too, and its absence would be stored as a deletion.
        self.versions = {path: version for path, version in disk.journal.copies.items() if path not in disk.inputs}
        size = (config.nodes, config.nodes * config.ranks_per_node)
        has_same_size = plan is not None and (plan.part.nodes, plan.part.world_size) == size
        self._owners = {path: files[path].slot for path in self.versions.keys() & files.keys() if has_same_size}
        self._at_start = {path: read_version(path) or ABSENT for path in owned if config.nodes > 1}
        self._copied = self._at_start | {path: files[path].entry.version for path in self._at_start.keys() & files}
        """The version of each original that other pods may have."""
        self._outdated: set[str] = set()
        self._deleted: set[str] = set()

    def _shorten(self, path: str) -> str:
        return path.removeprefix(f"{self._root}/") if self._root else path

    def _expand(self, name: str) -> str:
        return str(Path(self._root, name))

    # --- Originals ---

    def read_original(self, name: str) -> FileVersion | None:
        """Return the present version of a file, or None if it has yet to be downloaded."""
        path = self._expand(name)
        is_unfetched = path in self._disk.journal.unfetched
        return read_version(path) or (None if is_unfetched else ABSENT)

    def list_changed(self, listing: Mapping[str, FileVersion]) -> dict[str, FileVersion]:
        """Return some originals that have changed, with the directories that were deleted with them."""
        present = ((path, listing.get(path) or self.read_original(path)) for path in list(self._copied))
        changes = ((path, version) for path, version in present if version not in (None, self._copied.get(path)))
        changed = {path: version for path, version in islice(changes, MAX_REPORTED) if version}
        deleted = list_ancestors(path for path in changed if changed[path] == ABSENT)
        changed = {path: ABSENT for path in sorted(deleted) if not os.path.lexists(path)} | changed
        return {self._shorten(path): version for path, version in changed.items()}

    def hear(self, changed: Mapping[str, FileVersion], reported: Mapping[str, FileVersion]) -> None:
        """Take note of the changed originals in the orders. `reported` are those in this pod's view."""
        for name, version in changed.items():
            path = self._expand(name)
            if self.versions.get(path, version) != version:
                self._outdated.add(path)
            if version == ABSENT and path != self._root:
                self._deleted.add(path)
            if name in reported and version != ABSENT and version == self._at_start.get(path):
                self._copied[path] = version  # The restore may have given this version to the other pods.
            elif name in reported:
                self._copied.pop(path, None)

    # --- Copies ---

    def check(self, path: str, ask: Callable[[int, str], FileVersion | None], *, has_own_disk: bool) -> bool:
        """Return whether a copy is outdated, and must not be loaded. `ask` calls `read_original` in another pod."""
        may_be_shared = self._disk.is_persistent(path) and self._may_be_shared(path, has_own_disk)
        if path not in self.versions or may_be_shared or read_version(path) != self.versions[path]:
            return False
        if path in self._outdated:
            return True
        if ask(self._owners.get(path, 0), self._shorten(path)) in (None, self.versions[path]):
            return False
        self._outdated.add(path)
        return True

    def list_due(self, *, has_own_disk: bool) -> list[str]:
        """Return the outdated copies that have arrived. On a disk that pods may share, one may be the original."""
        arrived = self._outdated - self._disk.journal.unfetched
        return [path for path in arrived if not self._may_be_shared(path, has_own_disk)]

    def remove(self, paths: Iterable[str], open_files: Container[str]) -> None:
        """Remove outdated copies. Call this once the pod has trained, and after a search for `open_files`."""
        for path in paths:
            is_unchanged = read_version(path) == self.versions[path]
            if file_policy.follows_original(is_unchanged=is_unchanged, is_open_for_writing=path in open_files):
                logger.info("deleting this pod's copy of %s, because another pod has changed the original", path)
                self._unlink(Path(path))
            self._outdated.discard(path)

    def _unlink(self, path: Path) -> None:
        """Remove a file, and the empty directories that its owner has deleted too. They would look like saves."""
        with suppress(OSError):
            with keep_directory_time(path.parent):
                path.unlink()
            for parent in takewhile(lambda parent: str(parent) in self._deleted, path.parents):
                with keep_directory_time(parent.parent):
                    parent.rmdir()

    def _may_be_shared(self, path: str, has_own_disk: bool) -> bool:
        is_probed = bool(self._root) and is_within(path, self._root)
        return not has_own_disk if is_probed else self._disk.is_persistent(path)
