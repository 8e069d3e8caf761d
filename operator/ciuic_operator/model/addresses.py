"""The addresses at which a job leaves its results, and from which it reads its inputs.

They follow from the spec alone, so they are known before either job has a pod. For a comparison, an address ends with
a slash, and a path on a PersistentVolumeClaim is written as `pvc://claim/path`, because two jobs may mount one claim at
different places. Endpoints are not compared, because one store can have several.
"""

import posixpath
from dataclasses import dataclass
from datetime import datetime
from itertools import accumulate
from pathlib import PurePosixPath
from typing import Any

from ciuic_api.spec.checkpoint import PVC_SCHEME
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.status.job import State
from ciuic_api.status.waits import MAX_ADDRESS_CHARACTERS
from ciuic_api.training.spec import EXPORT_DIRECTORY

RESULTS_DIRECTORY = "results"
OUTPUT_DIRECTORIES = (RESULTS_DIRECTORY, EXPORT_DIRECTORY)


@dataclass(frozen=True, slots=True, kw_only=True)
class Producer:
    """Describes a job that leaves results, for the jobs of its namespace that read them."""

    name: str
    uid: str
    created_at: datetime
    address: str
    awaited: tuple[str, ...]
    """The addresses that the job reads, or nothing once it has started."""
    state: State | None
    deleting: bool
    has_published: bool
    completed_at: datetime | None
    is_blocked: bool
    """Whether the job waits in vain for another one. A change wakes its readers, which may be in the same cycle."""

    @property
    def has_succeeded(self) -> bool:
        return self.state is State.COMPLETE and self.has_published

    @property
    def precedence(self) -> tuple[datetime, bool, str]:
        """The newest job at an address counts. Times are in seconds, so of two equally new ones, the unfinished."""
        return self.created_at, not self.has_succeeded or self.deleting, self.name


def list_result_addresses(address: str) -> list[str]:
    """Return where a job has its results if it writes this input: above it, or in it if it is that job's run."""
    parents = accumulate(f"{part}/" for part in address.split("/")[:-1])
    return [*parents, *(f"{address}{directory}/" for directory in OUTPUT_DIRECTORIES)]


def find_run_address(address: str) -> str | None:
    """Return the run that has its results or its export at this address."""
    run, _, directory = address.removesuffix("/").rpartition("/")
    return f"{run}/" if directory in OUTPUT_DIRECTORIES else None


def locate_results(spec: JobSpec, default_run: str) -> str | None:
    """Return the directory of a job's export or of its script's results, as its user would write it."""
    export = spec.training.get_export() if spec.training is not None else None
    if export is not None and export.path is not None:
        return f"{export.path.rstrip('/')}/"
    checkpoint = spec.checkpoint
    if checkpoint is None or checkpoint.path is None or (spec.training is not None and export is None):
        return None
    directory = RESULTS_DIRECTORY if export is None else EXPORT_DIRECTORY
    return f"{checkpoint.path.rstrip('/')}/{checkpoint.run or default_run}/{directory}/"


def list_inputs(spec: JobSpec) -> list[str]:
    """Return each dataset, model and tokenizer that a spec names."""
    locations: list[str | None] = [dataset.source for dataset in spec.datasets or ()]
    if (training := spec.training) is not None:
        locations += [training.model.pretrained, training.data.tokenizer, training.eval.path]
        locations += [source.path for source in training.data.all_sources()]
    return [location for location in locations if location]


def normalize(location: str, pod_template: dict[str, Any]) -> str | None:
    """Return the address of a location, or None if no other job can write there. The template must be valid."""
    if location.startswith("/"):
        location = _find_in_claim(PurePosixPath(location), pod_template) or ""
    if not location.startswith(("s3://", PVC_SCHEME)):
        return None
    scheme, _, path = location.partition("://")
    return f"{scheme}://{posixpath.normpath(path)}"[: MAX_ADDRESS_CHARACTERS - 1] + "/"


def _find_in_claim(path: PurePosixPath, pod_template: dict[str, Any]) -> str | None:
    mounts = find_trainer_container(pod_template).get("volumeMounts", ())
    above = [mount for mount in mounts if path.is_relative_to(mount["mountPath"])]
    if not above:
        return None
    mount = max(above, key=lambda mount: len(mount["mountPath"]))
    for volume in pod_template["spec"].get("volumes") or ():
        claim = (volume.get("persistentVolumeClaim") or {}).get("claimName")
        if claim and volume.get("name") == mount.get("name") and not mount.get("subPathExpr"):
            return f"{PVC_SCHEME}{claim}/{mount.get('subPath') or ''}/{path.relative_to(mount['mountPath'])}"
    return None
