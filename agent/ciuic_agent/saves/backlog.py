"""Decides which files a commit must wait for. It takes some of the others, and the rest is the *backlog*."""

import os
import re
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from ciuic_agent.saves.patterns import find_container, is_pointer, is_within_any, list_ancestors
from ciuic_store.omissions import Cause, Omissions
from ciuic_store.parts import CheckpointPart, FileRole, Places, SaveKind, list_older_numbered_saves, mask_numbers

MIN_COMMIT_BYTES = 4 * 1024**2
UPDATE_BYTES = 1024**3
"""An update ends after this much, so that a new pod gets the beginning of a long backlog."""
_SHARD = re.compile(r"\d+-of-\d+")


class Backlog(NamedTuple):
    directory: str
    since: float


def choose_commit_bytes(part: CheckpointPart) -> int:
    """Return how much a commit takes of the files that can wait."""
    return max(MIN_COMMIT_BYTES, part.count_saved_bytes() // len(part.slots))


def list_deferrable(part: CheckpointPart, reported: Iterable[str]) -> list[str]:
    """Return the files that a resume can do without, oldest first, so that a marker follows its data.

    `reported` are the paths that the hook has seen the script save, in that order.
    """
    replaced = {name for name, save in part.saves.items() if save.kind is SaveKind.FRAMEWORK}
    replaced |= list_older_numbered_saves(part.saves, 1)
    # Of a numbered series, only the last model counts, but with all of its shards.
    models = set({(mask_numbers(path), *_SHARD.findall(path)): path for path in reported}.values())
    others = {}
    steps = {part.checkpoint.step}
    for name, entry in part.files.items():
        is_model = entry.role.is_saved or part.get_path(name) in models
        if entry.role.is_needed or (is_model and find_container(name, replaced) is None):
            steps.update([entry.step] if entry.role.is_saved else [])
        elif not entry.is_early and not is_within_any(name, part.kept):
            others[name] = entry

    # A loop may keep a part of its state beside the save, such as a replay buffer.
    is_loop = part.kind is not SaveKind.FRAMEWORK or not part.stages
    of_save = {name for name, entry in others.items() if entry.step in steps and (is_loop or is_pointer(name))}
    # An empty file among older ones may say that they are complete, unless it is named after the save.
    directories = list_ancestors(map(part.get_path, others.keys() - of_save))
    stems = tuple(os.path.splitext(name)[0] for name, entry in part.files.items() if entry.role is FileRole.SAVE)  # noqa: PTH122
    empty = (name for name in of_save if not others[name].version.size_bytes and not name.startswith(stems))
    of_save -= {name for name in empty if part.get_path(name).rpartition("/")[0] in directories}
    versions = {name: others[name].version for name in others.keys() - of_save}
    return sorted(versions, key=lambda name: (versions[name].modified_ns, -versions[name].size_bytes, name))


def name_backlog(part: CheckpointPart, postponed: Iterable[str]) -> CheckpointPart:
    """Return a stored part that names the directories of the postponed paths, for a restore and for `download`."""
    return name_omission(part, Cause.DELAYED, {part.get_path(name).rpartition("/")[0] for name in postponed})


def name_omission(part: CheckpointPart, cause: Cause, paths: Iterable[str]) -> CheckpointPart:
    """Return a stored part that names the paths whose newest version it lacks."""
    places = part.places or Places()
    omitted = Omissions(places.omitted)
    omitted.add(cause, *sorted(paths))
    return replace(part, places=replace(places, omitted=omitted.list_all()))


def follow_backlog(known: Backlog | None, part: CheckpointPart, postponed: Iterable[str], now: float) -> Backlog | None:
    """Return the backlog after an upload. It keeps its directory while that has a part of it, for a steady warning."""
    sizes = Counter[str]()
    for name in postponed:
        sizes[part.get_path(name).rpartition("/")[0]] += part.files[name].version.size_bytes
    if not sizes:
        return None
    if known is not None and known.directory in sizes:
        return known
    return Backlog(sizes.most_common(1)[0][0], known.since if known else now)
