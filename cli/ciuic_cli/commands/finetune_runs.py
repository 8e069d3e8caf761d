"""Finds the run that a `finetune` command means, also if an earlier version has started it.

A run's name ends with a digest of its spec and its local files, and the command adds defaults of its own to that spec.
A *convention* is the set of these choices that one version has made. It never changes once it is released, so the name
depends only on what the user wrote. A command is tried with each convention, and keeps the one whose run exists. A new
run gets the newest.
"""

import copy
import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ciuic_api.names import default_run
from ciuic_api.status.job import State
from ciuic_api.training.defaults import Kind
from ciuic_api.training.spec import EXPORT_DIRECTORY, Data
from ciuic_store.run_archive import RunArchive, RunSummary
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.machine import Machine
from deepseekjob.cluster.recorded_job import RecordVersion
from deepseekjob.cluster.store import locate_deleted_run, open_run_store
from deepseekjob.errors import ClientError
from deepseekjob.notices import report_warning
from deepseekjob.project.datasets import describe_local_inputs, read_chat_template
from deepseekjob.project.manifest import generate_name

DIGEST_CHARACTERS = 6
HELD_OUT_EVERY = "data.heldOutEvery"
_DIGEST_SUFFIX = re.compile(rf"-[0-9a-f]{{{DIGEST_CHARACTERS}}}$")
_MODEL_PREFIX = re.compile(r"(?i)^deepseek-(?=r\d|v\d|coder)")


@dataclass(frozen=True, kw_only=True)
class Convention:
    held_out_every: int | None
    """The value of `data.heldOutEvery` that the command writes. None leaves it to the CRD."""
    neutral_values: Mapping[Kind, Mapping[str, Any]]
    """The defaults that a command may write out without beginning another run. They are left out of the spec."""
    inputs: RecordVersion
    """The kinds of local files that count."""
    marks_removed_default: bool = False
    """Whether the name shows that the user has removed `data.heldOutEvery`. Otherwise it is that of the oldest one."""


_NEUTRAL_VALUES = {
    Kind.LORA: {"epochs": 3, "learningRate.peak": 2e-4, "sequenceLength": 4096},
    Kind.FULL: {"epochs": 3, "learningRate.peak": 2e-5, "sequenceLength": 4096},
}
_OLDEST = Convention(held_out_every=None, neutral_values=_NEUTRAL_VALUES, inputs=RecordVersion.WITHOUT_MODELS)
_WITH_ALL_RECORDS = replace(_OLDEST, held_out_every=0, inputs=RecordVersion.WITH_MODELS)
CONVENTIONS = (replace(_WITH_ALL_RECORDS, marks_removed_default=True), _WITH_ALL_RECORDS, _OLDEST)
"""The newest comes first. A change of a neutral value, or of a default of the command, needs another one."""


@dataclass(frozen=True, kw_only=True)
class Command:
    """The arguments of a fine-tune, as the user wrote them."""

    hardware: Json
    model: str
    data: Json
    """The `path` or the `sources` of `training.data`."""
    settings: Json
    """The value of each dotted field that an option gives. None removes the field."""

    def build_spec(self, convention: Convention) -> Json:
        """Return the spec that a version with this convention writes. Raises ClientError."""
        training = {"model": {"pretrained": self.model}, "data": copy.deepcopy(self.data), "lora": {}}
        if convention.held_out_every is not None:
            _set_field(training, HELD_OUT_EVERY, convention.held_out_every)
        has_lora = self.settings.get("lora", {}) is not None
        neutral = convention.neutral_values[Kind.LORA if has_lora else Kind.FULL]
        for field, value in sorted(self.settings.items(), key=lambda setting: setting[0].count(".")):
            if field not in neutral or value != neutral[field]:
                _set_field(training, field, copy.deepcopy(value))
        return self.hardware | {"training": training}

    def build_name(self, convention: Convention) -> str:
        """Return the name that a version with this convention gives to the run. Raises ClientError."""
        spec = self.build_spec(convention)
        training = spec["training"]
        read_chat_template(training["data"], Path.cwd())
        identity = [spec, sorted(describe_local_inputs(training, Path.cwd(), convention.inputs).values())]
        if convention.marks_removed_default and "heldOutEvery" not in training["data"]:
            identity.append(HELD_OUT_EVERY)
        digest = hashlib.sha256(json.dumps(identity, sort_keys=True).encode()).hexdigest()
        model = Path(training["model"]["pretrained"])
        stem = model.name
        if stem == EXPORT_DIRECTORY and model.parent.name:  # That of an earlier run.
            stem = _DIGEST_SUFFIX.sub("", model.parent.name)
        return generate_name(_MODEL_PREFIX.sub("", stem), digest[:DIGEST_CHARACTERS])


def _set_field(training: Json, field: str, value: Any) -> None:
    *parents, last = field.split(".")
    owner = training
    for parent in parents:
        owner = owner.setdefault(parent, {})
        if not isinstance(owner, dict):
            raise ClientError(f"--set {field} names a field of {parent}, which has no fields; set {parent} itself")
    if value is None:
        owner.pop(last, None)
    elif isinstance(value, dict) and isinstance(owner.get(last), dict):
        owner[last] |= value
    else:
        owner[last] = value


@dataclass(frozen=True)
class StoredRuns:
    """The runs of a cluster or a machine, and those that only a store still has."""

    cluster: Cluster
    store: Json | None
    """The `checkpoint` block of the command, which is empty for the default store. With None, no store is read."""

    def find_first(self, names: Sequence[str], *, is_resumed: bool = False) -> tuple[str, Json] | None:
        """Return the name and the spec of the first of these runs that exists. Raises ClientError.

        In a cluster, a deleted job that has completed counts only with `is_resumed`. Otherwise its name is free.
        """
        for name in names:
            if job := self.cluster.find_job(name):
                return name, job["spec"]
        try:
            summaries = self._read_summaries(names)
        except ClientError as error:
            if not self.cluster.is_local:  # A local run reads the store again, and does not start without it.
                report_warning(f"the store was not searched for a deleted job of this command: {error}")
            return None
        for name, summary in summaries.items():
            if summary is not None and (summary.state != State.COMPLETE or is_resumed or self.cluster.is_local):
                return name, summary.spec
        return None

    def _read_summaries(self, names: Sequence[str]) -> dict[str, RunSummary | None]:
        location = locate_deleted_run(self.cluster, names[0], self.store) if self.store is not None else None
        if location is None:
            return {}
        runs = {name: replace(location, run=default_run(location.namespace, name)) for name in names}
        with open_run_store(self.cluster, location) as store:
            return {name: RunArchive(store, run.prefix).read_summary() for name, run in runs.items()}


def find_convention(command: Command, runs: StoredRuns) -> Convention:
    """Return the convention of the run that a command without a name continues or begins. Raises ClientError."""
    conventions = {command.build_name(CONVENTIONS[0]): CONVENTIONS[0]}
    for convention in CONVENTIONS[1:]:
        name = command.build_name(convention)
        if not _has_other_files(runs.cluster, name, command.build_spec(convention)):
            conventions.setdefault(name, convention)
    found = runs.find_first(list(conventions))
    return conventions[found[0]] if found else CONVENTIONS[0]


def _has_other_files(cluster: Cluster, name: str, spec: Json) -> bool:
    """Return whether a local run has recorded a model that its name leaves out, and that model has changed since."""
    recorded = cluster.get_run(name).read_job() if isinstance(cluster, Machine) else None
    if recorded is None:
        return False
    digests = describe_local_inputs(spec["training"], Path.cwd(), recorded.version).values()
    return any(digest not in digests for digest in recorded.file_digests.values())


def find_named_convention(name: str, runs: StoredRuns, *, is_resumed: bool) -> Convention:
    """Return the convention of the run `name`, or the newest if there is no such run. Raises ClientError."""
    match runs.find_first([name], is_resumed=is_resumed):
        case (_, {"training": {"data": dict(data)}}):  # Others may have written it, so none of it is applied.
            unwritten = Data.model_fields["held_out_every"].default
            if data.get("heldOutEvery", unwritten) == unwritten:
                return _OLDEST
    return CONVENTIONS[0]
