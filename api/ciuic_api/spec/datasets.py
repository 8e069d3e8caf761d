"""The entries of `spec.datasets`, and the volumes that they need.

A pod may run without root and with a read-only image, so a dataset is always written to an emptyDir: the working
directory, one from the pod template, or one that the operator mounts for it.
"""

import re
from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath
from typing import Annotated, Any

from pydantic import Field

from ciuic_api import names
from ciuic_api.schema import Schema, keyed_by
from ciuic_api.wire.agent_config import DATASETS_PATH

from .checkpoint import S3_URI_PATTERN
from .pod.validation import find_trainer_container
from .project import DIGEST_PREFIX

MAX_DATASETS = 40
_SOURCE = re.compile(rf"{DIGEST_PREFIX}[0-9a-f]{{64}}|{S3_URI_PATTERN}")
_SYSTEM_DIRECTORY = re.compile(
    rf"/|/(cache|home|opt|root|tmp|var)|(/(bin|dev|etc|lib|lib64|proc|sbin|sys|usr)|{names.AGENT_PATH})(/.*)?"
)
"""A volume here would hide files that the image or the agent needs."""


class DatasetEntry(Schema):
    """A file or a directory that each pod downloads."""

    source: Annotated[str, Field(max_length=1024)]
    """An object or a prefix as `s3://bucket/key`, which is read with the endpoint and credentials of `checkpoint`, or
    the digest of an uploaded dataset."""
    path: Annotated[str, Field(max_length=1024)]
    """The absolute path in the pod. It ends with a slash if it is a directory."""


DatasetEntries = Annotated[
    tuple[DatasetEntry, ...] | None, Field(max_length=MAX_DATASETS, json_schema_extra=keyed_by("path"))
]


def list_dataset_volumes(entries: Sequence[DatasetEntry], template: dict[str, Any], *, has_code: bool) -> list[str]:
    """Return the directories at which the operator must mount an emptyDir."""
    if not entries:
        return []
    mounted = _list_mounts(template, has_code=has_code)
    added = [DATASETS_PATH]
    for directory in sorted(_get_directory(entry) for entry in entries):
        if not any(map(directory.is_relative_to, (*mounted, *added))):
            added.append(str(directory))
    return added


def find_dataset_errors(entries: Sequence[DatasetEntry], template: dict[str, Any], *, has_code: bool) -> Iterator[str]:
    """Yield a message for each entry that cannot be used with a valid pod template."""
    mounts = _list_mounts(template, has_code=has_code)
    taken = [PurePosixPath(path) for path in mounts if not mounts[path] or path == names.WORKSPACE_PATH]
    for dataset in entries:
        path = PurePosixPath(dataset.path)
        directory = _get_directory(dataset)
        if not _SOURCE.fullmatch(dataset.source) or not re.fullmatch(r"/([^/].*)?", dataset.path) or ".." in path.parts:
            yield (
                f"spec.datasets has the source {dataset.source!r:.200} and the path {dataset.path!r:.200};"
                " write {source: s3://BUCKET/PREFIX, path: /PATH/}"
            )
            continue
        subject = f"spec.datasets puts a dataset at {dataset.path:.200}"
        mount = max(filter(directory.is_relative_to, mounts), key=len, default=None)
        needs_own_volume = mount is None and not directory.is_relative_to(DATASETS_PATH)
        covered = [other for other in taken if other.is_relative_to(path)]
        if mount is not None and not mounts[mount]:
            yield f"{subject}, on the volume at {mount:.200}, whose files it could overwrite; use another path"
        elif covered:
            yield f"{subject}, but {covered[0]!s:.200} is already in use; give the dataset its own directory"
        elif needs_own_volume and _SYSTEM_DIRECTORY.fullmatch(str(directory)):
            yield f"{subject}, which would hide the image's directory {directory!s:.200}; use a path below /data"
        elif any(path.is_relative_to(other) for other in taken if str(other) not in mounts):
            yield f"{subject}, which is inside another dataset; give the dataset its own directory"
        taken.append(path)


def _get_directory(dataset: DatasetEntry) -> PurePosixPath:
    """Return the directory that must be writable."""
    path = PurePosixPath(dataset.path)
    return path if dataset.path.endswith("/") else path.parent


def _list_mounts(template: dict[str, Any], *, has_code: bool) -> dict[str, bool]:
    """Return whether a dataset may be written to each mount point of the trainer."""
    volumes = (template.get("spec") or {}).get("volumes") or ()
    temporary = [volume.get("name") for volume in volumes if volume.get("emptyDir") is not None]
    mounts = {names.WORKSPACE_PATH: True} if has_code else {}
    for mount in find_trainer_container(template).get("volumeMounts", ()):
        mounts[str(PurePosixPath(mount["mountPath"]))] = mount.get("name") in temporary and not mount.get("readOnly")
    return mounts
