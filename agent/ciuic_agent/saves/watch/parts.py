"""Decides which of a pod's files go into its part of a checkpoint or an update, and describes them for a restore."""

import os
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from ciuic.protocol.records import CheckpointId
from ciuic_agent.saves.disk import Disk, find_largest_directory
from ciuic_agent.saves.patterns import Declarations, find_container, is_within, is_within_any, list_ancestors
from ciuic_agent.saves.restore.confinement import PathSigner
from ciuic_agent.saves.watch.found_files import FoundFiles
from ciuic_agent.saves.watch.tracker import Tracker
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Directive
from ciuic_store.parts import (
    DEFAULT_MODE,
    NO_CHECKPOINT,
    CheckpointPart,
    FileEntry,
    SaveKind,
    SaveRecord,
    list_older_numbered_saves,
    mask_numbers,
)

LARGE_MIRROR_BYTES = 2 * 1024**3


class PartBuilder:
    """Builds the parts of one pod in one attempt from the tracker's last scan. Use it within `Disk.access`."""

    def __init__(
        self,
        config: AgentConfig,
        directive: Directive,
        disk: Disk,
        found: FoundFiles,
        tracker: Tracker,
        declarations: Declarations,
        get_members: Callable[[], tuple[int, ...]],
    ) -> None:
        """Prepare to describe this pod's parts in one attempt.

        `get_members` returns the pods that are known to share this pod's volume.
        """
        self._config = config
        self._attempt = directive.attempt
        self._keep = directive.keep
        self._signer = PathSigner(directive.path_key, config.project)
        self._disk = disk
        self._found = found
        self._tracker = tracker
        self._declarations = declarations
        self._get_members = get_members

    @property
    def stores_older_saves(self) -> bool:
        """Whether the store keeps all the older saves that the script keeps.

        A persistent volume keeps them by itself, and `checkpoint.keep` is the user's limit for the store.
        """
        return (
            self._keep.follows_script
            and len(self._get_members()) == 1
            and not self._disk.is_persistent(self._disk.base)
        )

    def drop_replaced_saves(
        self, files: dict[str, FileEntry], kept: Sequence[str], new_saves: dict[str, SaveRecord]
    ) -> dict[str, FileEntry]:
        """Leave out the older saves that the store need not keep, unless a link such as `best` leads to them.

        These are those of a framework, such as `checkpoint-100`, and with `keep` also a loop's `epoch-3.pt`.
        """
        if self.stores_older_saves:
            return files
        saves = self._disk.journal.saves
        replaced = {path for path, save in saves.items() if save.kind is SaveKind.FRAMEWORK}
        if not self._keep.follows_script:
            declared = {path: save for path, save in saves.items() if save.kind is SaveKind.DECLARED}
            replaced |= list_older_numbered_saves(declared | new_saves, self._keep.last)
        targets = (os.path.realpath(path) for path, entry in files.items() if entry.version.link)
        replaced -= {find_container(target, replaced) for target in targets}
        remaining = {}
        for path, entry in files.items():
            save = find_container(path, replaced)
            if save is None or entry.version.modified_ns > saves[save].modified_ns or is_within_any(path, kept):
                remaining[path] = entry
        return remaining

    def find_unlimited_save(self, files: dict[str, FileEntry]) -> str:
        """Return the masked name of a series of undeclared saves that exceeds `checkpoint.keep`, or "".

        Undeclared files such as `fold-3.pt` may be results, so `keep` must not remove them.
        """
        if self._keep.follows_script:
            return ""
        declared = {path for path, save in self._disk.journal.saves.items() if save.kind >= SaveKind.DECLARED}
        steps: dict[str, set[int]] = {}
        for path, entry in files.items():
            if entry.role.is_saved and find_container(path, declared) is None:
                steps.setdefault(mask_numbers(self._disk.shorten(path)), set()).add(entry.step)
        return min((name for name in steps if len(steps[name]) > self._keep.last), default="")

    def describe_empty_part(self) -> CheckpointPart:
        return CheckpointPart(
            checkpoint=CheckpointId(0, self._attempt),
            token=NO_CHECKPOINT,
            kind=SaveKind.MIRRORED,
            root=self._disk.base,
            name="",
            slots=self._get_members(),
            nodes=self._config.nodes,
            world_size=self._config.nodes * self._config.ranks_per_node,
            files={},
            has_discovered_root=self._disk.is_discovered(self._disk.base),
        )

    def fill_part(self, part: CheckpointPart, files: dict[str, FileEntry], on_volume: Iterable[str]) -> CheckpointPart:
        """Give a part its files by name, with the facts that a restore needs about them.

        `on_volume` has the paths of the files that all pods on the volume store.
        """
        disk = self._disk
        listing = self._tracker.scan.listing
        entries = {}
        for name, entry in sorted(files.items()):
            path = part.get_path(name)
            if path in listing:
                entry = self._found.mark(path, replace(entry, mode=disk.modes.get(path, DEFAULT_MODE)))
            entries[name] = entry
        paths = map(part.get_path, files) if disk.inputs else ()
        unlisted = disk.inputs.keys() - listing.keys()
        part = replace(
            part,
            files=entries,
            directories=self._list_directories(on_volume, is_final=part.is_final),
            deleted_inputs={path: disk.inputs[path] for path in sorted(unlisted) if not os.path.lexists(path)},
            marks=disk.journal.marks,
            workspace=disk.workspace,
            replaced_inputs={path: disk.inputs[path] for path in paths if path in disk.inputs},
            unused=tuple(disk.journal.unused) if part.token == NO_CHECKPOINT else (),
        )
        return self._signer.sign_part(self._found.complete_part(part), disk.journal.roots)

    def _list_directories(self, paths: Iterable[str], *, is_final: bool) -> dict[str, int]:
        """Return the directories with their modes that have one of some files, or that have no file at all.

        One with only the job's inputs is left out, and so is that of a save that is left out or has just begun.
        """
        disk = self._disk
        needed = list_ancestors([*paths, *self._tracker.list_unstorable()])
        occupied = list_ancestors(self._tracker.scan.listing)
        directories = {}
        for path, mode in sorted(disk.directories.items()):
            save = find_container(path, disk.journal.unfinished) or find_container(path, disk.journal.saves)
            if save is None and not is_final:
                save = self._declarations.find_entry(path)
            is_empty = path not in occupied and (save is None or save in needed)
            is_own_duty = self._disk.slot == self._get_members()[0] or disk.is_apart(path)
            if is_own_duty and (path in needed or is_empty):
                directories[path] = mode
        return directories

    def find_large_directory(self, files: dict[str, FileEntry], written: Iterable[str]) -> str:
        """Return the largest directory if the files outside the saves exceed LARGE_MIRROR_BYTES, or else "".

        A dataset or an environment would be stored once for each pod, and be fetched by each new one.
        """
        if sum(entry.version.size_bytes for entry in files.values()) <= LARGE_MIRROR_BYTES:
            return ""
        disk = self._disk
        saves = {*disk.journal.saves, *disk.journal.written, *written}
        sizes = Counter[str]()
        for path, entry in files.items():
            if find_container(path, saves) is None:
                sizes[path.rpartition("/")[0]] += entry.version.size_bytes
        if sizes.total() <= LARGE_MIRROR_BYTES:
            return ""
        root = disk.find_place(max(sizes, key=sizes.__getitem__)) or disk.base
        return find_largest_directory(root, {path: size for path, size in sizes.items() if is_within(path, root)})

    def select_share(
        self, files: dict[str, FileEntry], own: CheckpointPart | None, *, is_final: bool
    ) -> dict[str, FileEntry]:
        """Return what this pod stores of a shared volume, which outlives its pods and needs only the final update.

        Each pod keeps its share of the checkpoint, and the first one adds the changes.
        """
        share = {own.get_path(name): entry for name, entry in own.files.items()} if own else {}
        is_first = is_final and self._disk.slot == self._get_members()[0]
        selected = {path: entry for path, entry in share.items() if path in files or not is_final}
        for path, entry in files.items():
            known = self._tracker.known.get(path)
            is_changed = own is None or known is None or known.version != entry.version
            if self._disk.is_apart(path) or (is_first and is_changed):
                selected[path] = entry
        return selected
