"""Describes the interfaces that must stay compatible between releases, so that `baseline.py` can compare two commits.

They are the stored formats, what the pods of a running job exchange with the operator, and what an agent exchanges with
the trainer of a pinned image. Of the CRDs, only the values that stored runs depend on are described.

A description maps the path of each field, such as `wire.config.nodes`, to its facts: the JSON Schema keywords that
constrain it. Class names do not appear, so they can change freely. What has no schema, such as a binary layout, is
described by its result for a fixed input, under a path that begins with `value.`.

Nothing here imports PyTorch. That leaves out the trainer's `TrainState`, which the golden checkpoint checks instead.
"""

import dataclasses
import hashlib
import json
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, get_args

import msgspec
import msgspec.inspect

from ciuic import ipc
from ciuic.ipc import fork_points, phase_durations, progress
from ciuic.ipc.messages import RankMessage
from ciuic.ipc.processes import ProcessRecord
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_agent.saves.disk import Journal
from ciuic_api import records
from ciuic_api.spec.fingerprint import build_fingerprint
from ciuic_api.spec.job import JobSpec
from ciuic_api.training import compatibility
from ciuic_api.training.defaults import DEFAULTS, FORMER_DEFAULTS
from ciuic_api.training.model import Preset
from ciuic_api.training.spec import Training
from ciuic_api.wire import messages
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import Attempt
from ciuic_store import datasets, manifest
from ciuic_store.omissions import StoredOmissions
from ciuic_store.parts import CheckpointPart
from ciuic_store.pins import Pin
from ciuic_store.results import ResultsRecord
from ciuic_store.run_archive import RunSummary
from ciuic_store.snapshots import memory_tier, shard_format
from ciuic_trainer.data import dataset, sampler
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.records import RECORD_DTYPE, WHOLE_TEXT

Facts = dict[str, Any]
Description = dict[str, Facts]
Values = Iterator[tuple[str, Any]]

STRUCTS: dict[str, Any] = {
    "wire.report": messages.Report,
    "wire.directive": messages.Directive,
    "wire.config": AgentConfig,
    "record.spec": records.AcceptedSpec,
    "record.history": records.History,
    "record.failures": records.Failures,
    "store.manifest": manifest.Manifest,
    "store.run": manifest.RunMetadata,
    "store.part": CheckpointPart,
    "store.attempt": Attempt,
    "store.owner": messages.Owner,
    "store.pin": Pin,
    "store.archive": RunSummary,
    "store.dataset": datasets.Manifest,
    "store.results": ResultsRecord,
    "store.omissions": StoredOmissions,
    "disk.journal": Journal,
    "tokens.manifest": dataset.Manifest,
    "trainer.process": ProcessRecord,
    "trainer.fork": fork_points.Request,
    **{f"trainer.message.{kind.__name__}": kind for kind in get_args(RankMessage)},
}
UNSHARED_PREFIX = "trainer.process.checkpoints.save."
"""Only the startup hook reports a script's saves, and each agent brings its own hook."""
STRICT_PREFIXES = tuple(
    f"{name}." for name in ("store.manifest", "store.run") if not STRUCTS[name].__struct_config__.omit_defaults
)
"""The readers of these fields reject unknown ones, so a new field must be absent unless it is used. A struct that omits
its defaults meets this rule by itself."""
DEFAULT_PREFIXES = ("value.default.", "value.fingerprint.", "value.key.")
"""These values follow from the defaults of the spec."""

FIXED_FACTS = ("type", "required", "default", "pattern", "value")
UPPER_LIMITS = ("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties")
LOWER_LIMITS = ("minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties")


class Format(NamedTuple):
    """A group of interfaces with a number that tells readers which version they have before them."""

    constant: str
    """The constant in the source that holds the number."""
    number_path: str
    prefixes: tuple[str, ...]


FORMATS = (
    Format("MANIFEST_VERSION", "value.manifest.format", ("store.manifest.", "store.run.", "value.manifest.")),
    Format("KEY_VERSION", "value.compatibility.format", ("value.compatibility.",)),
    Format("shard_format.FORMAT", "value.shard.format", ("value.shard.",)),
    Format("ORDER_VERSION", "value.order.format", ("value.order.",)),
    Format("dataset.FLAGGED_FORMAT", "value.tokens.format", ("tokens.", "value.tokens.")),
    Format("TRAINER_FORMAT", "value.trainer.format", ("trainer.", "value.trainer.")),
)


def describe_interfaces() -> Description:
    """Describe the wire messages, the stored formats, and the derived values that existing runs depend on."""
    description: Description = {}
    for name, struct in STRUCTS.items():
        description |= describe_struct(name, struct)
    description = {name: facts for name, facts in description.items() if not name.startswith(UNSHARED_PREFIX)}
    values = {
        "agent": _list_agent_values(),
        "compatibility": _list_explicit_keys(),
        "default": _list_defaults(),
        "fingerprint": _list_default_fingerprint(),
        "former_default": iter(FORMER_DEFAULTS.items()),
        "key": _list_default_keys(),
        "manifest": _list_manifest_values(),
        "order": _list_order_values(),
        "shard": _list_shard_values(),
        "tokens": _list_token_values(),
        "trainer": _list_trainer_values(),
    }
    for group, entries in values.items():
        description |= {f"value.{group}.{name}": {"value": value} for name, value in entries}
    as_recorded: Description = json.loads(json.dumps(description))  # Tuples become lists.
    return as_recorded


# --- Values that follow from the defaults ---


def _list_defaults() -> Values:
    for kind, defaults in DEFAULTS.items():
        for path, value in defaults.items():
            yield f"{kind}.{path}", value


def _list_default_fingerprint() -> Values:
    spec = JobSpec.model_validate({"nodes": 1, "training": {"steps": 1}})
    for field, items in build_fingerprint(spec, "image").items():
        yield f"trainer.{field}", items


def _list_default_keys() -> Values:
    for preset in Preset:
        yield preset, _build_key(model={"preset": preset})


def _build_key(**fields: Any) -> str:
    return compatibility.build_compatibility_key(Training.model_validate({"steps": 1, **fields}))


# --- Values that are part of a format ---


def _list_explicit_keys() -> Values:
    """Yield the compatibility keys of specs that leave nothing in the key to a default."""
    yield "format", compatibility.KEY_VERSION
    common: dict[str, Any] = {"seed": 7, "sequenceLength": 64}
    for preset in Preset:
        yield preset, _build_key(model={"preset": preset}, data={"overlongRecords": "Truncate"}, **common)
    common |= {"model": {"pretrained": "owner/model", "revision": "v1"}, "data": {"overlongRecords": "Skip"}}
    yield "lora", _build_key(lora={"rank": 4, "alpha": 8, "targetModules": ["q_proj"], "quantize": True}, **common)
    yield "freeze", _build_key(freeze=["lm_head"], **common)


def _list_agent_values() -> Values:
    yield "path", messages.PATH
    yield "headers", [messages.HEADER_NAMESPACE, messages.HEADER_JOB, messages.HEADER_JOB_UID]


def _list_manifest_values() -> Values:
    yield "format", manifest.MANIFEST_VERSION


def _list_order_values() -> Values:
    yield "format", sampler.ORDER_VERSION
    source = sampler.SourceSampler(range(1, 80), seed=7)  # These shards fill several windows.
    yield "samples", [source.sample(epoch, index) for epoch in (0, 1) for index in range(0, source.size, 400)]
    yield "mixture", [Mixture().with_weights((3, 1, 2), 5).locate(position) for position in range(5, 17)]


def _list_shard_values() -> Values:
    yield "format", _parse_number(shard_format.FORMAT)
    identity = shard_format.ShardIdentity(CheckpointId(5, 2), rank=1, world_size=3)
    specs = [shard_format.TensorSpec("a", "BF16", (3,)), shard_format.TensorSpec("b", "F32", (2, 2))]
    tensors = json.loads(shard_format.build_layout(identity, specs, {"train": {}}).header[8:])
    for name, value in tensors.pop("__metadata__").items():
        yield f"metadata.{name}", value
    yield "tensors", tensors


def _list_token_values() -> Values:
    yield "format", _parse_number(dataset.FLAGGED_FORMAT)
    yield "names", [dataset.FORMAT, dataset.FLAGGED_FORMAT]
    yield "token", {"dtype": dataset.DTYPE, "no_loss": dataset.NO_LOSS, "document_start": dataset.DOCUMENT_START}
    yield "record", {"dtype": RECORD_DTYPE.descr, "whole_text": WHOLE_TEXT}


def _parse_number(format_name: str) -> int:
    return int(format_name.rpartition("-")[2])


def _list_trainer_values() -> Values:
    """Yield what the agent and the trainer share. A binary layout is one value, so even an addition changes it."""
    yield "format", ipc.TRAINER_FORMAT
    for variable in dataclasses.fields(RankEnv):
        yield f"env.{variable.name}", variable.type
    yield "progress_bytes", progress.FILE_BYTES
    yield "progress_fields", [*progress._INTEGERS, *progress._FLOATS]
    yield "progress_phases", progress._PHASES
    yield "progress_sources", {source.name: source.value for source in progress.Source}
    layouts = progress._ACTIVITY, progress._SLOT_HEADER, progress._BODY, progress._VALUE
    yield "progress_types", [layout.format for layout in (*layouts, phase_durations._COUNT, phase_durations._SECONDS)]
    yield "progress_sample", hashlib.sha256(_write_progress_sample()).hexdigest()
    header = [
        (0, memory_tier._FIELDS.format, memory_tier._MAGIC.decode()),
        (memory_tier._COMMIT_OFFSET, memory_tier._WORD.format, memory_tier._COMMITTED),
        (memory_tier._UPLOAD_FINISHED_OFFSET, memory_tier._WORD.format, memory_tier._UPLOAD_FINISHED),
        (memory_tier._UPLOAD_REQUESTED_OFFSET, memory_tier._WORD.format, memory_tier._UPLOAD_REQUESTED),
        (memory_tier._VERDICT_OFFSET, memory_tier._VERDICT.format),
        (memory_tier._PROGRESS_OFFSET, memory_tier._PROGRESS.format),
    ]
    yield "snapshot_header", {"bytes": memory_tier.HEADER_BYTES, "fields": header}


def _write_progress_sample() -> bytes:
    """Return a progress file in which each field has a value of its own, so that no field can move unnoticed.

    `ProgressWriter` is not used, because it adds the time and the process ID.
    """
    numbers: dict[str, Any] = {name: zlib.crc32(name.encode()) for name in (*progress._INTEGERS, *progress._FLOATS)}
    full = progress.Progress(phase=Phase.CHECKPOINT, source=progress.Source.FRAMEWORK, **numbers)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "progress")
        progress.create(path)
        progress.ActivityWriter(path).write(progress.Activity(collectives=1, forward_passes=2))
        with progress._map(path, writable=True) as mapping:
            progress._RECORDS.write(mapping, 1, progress._pack_progress(full))
            progress._RECORDS.write(mapping, 2, progress._pack_progress(dataclasses.replace(full, loss=None)))
            progress._VALUES.write(mapping, 1, progress._VALUE.pack(0.5, 3, b"accuracy"))
            phase_durations.add(mapping, progress._DURATIONS_OFFSET_BYTES, 1, 0.25)
            return bytes(mapping)


# --- Structs ---


def describe_struct(name: str, struct: Any) -> Description:
    """Describe a type that msgspec can encode, and every field in it."""
    schema = msgspec.json.schema(struct)
    definitions = schema.get("$defs", {})
    field_names = dict(_list_field_names(msgspec.inspect.type_info(struct)))
    for definition in definitions.values():  # An array's schema lacks the names, so equal types could swap unnoticed.
        for item, field_name in zip(
            definition.get("prefixItems", ()), field_names.get(definition["title"], ()), strict=False
        ):
            item["name"] = field_name
    return dict(_walk(name, schema, definitions, is_required=False))


def _list_field_names(node: object) -> Iterator[tuple[str, list[str]]]:
    """Yield the name and the field names of each class in a type of `msgspec.inspect`."""
    if isinstance(node, msgspec.inspect.StructType | msgspec.inspect.NamedTupleType):
        yield node.cls.__name__, [field.encode_name for field in node.fields]
    if isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field):
        node = msgspec.structs.astuple(node)
    if isinstance(node, tuple):
        for child in node:
            yield from _list_field_names(child)


def _walk(
    path: str, node: dict[str, Any], definitions: dict[str, Any], is_required: bool
) -> Iterator[tuple[str, Facts]]:
    node = _resolve(node, definitions)
    options = [_resolve(option, definitions) for option in node.get("anyOf", ())]
    for option in options:
        node = option | node
    facts = {key: node[key] for key in (*FIXED_FACTS, *UPPER_LIMITS, *LOWER_LIMITS, "enum", "name") if key in node}
    facts["required"] = is_required
    if options:
        facts["type"] = sorted({str(option.get("type", "enum")) for option in options})
    if isinstance(facts.get("default"), dict | list | tuple) and ("properties" in node or "prefixItems" in node):
        facts["default"] = {}  # The fields have their own defaults, and more fields may be added.
    yield path, {key: value for key, value in facts.items() if key != "required" or value}

    for name, child in node.get("properties", {}).items():
        yield from _walk(f"{path}.{name}", child, definitions, name in node.get("required", ()))
    for position, child in enumerate(node.get("prefixItems", ())):
        yield from _walk(f"{path}.{position}", child, definitions, position < node.get("minItems", 0))
    for key in ("items", "additionalProperties"):
        if isinstance(node.get(key), dict):
            yield from _walk(f"{path}.*", node[key], definitions, is_required=False)


def _resolve(node: dict[str, Any], definitions: dict[str, Any]) -> dict[str, Any]:
    if "$ref" not in node:
        return node
    target: dict[str, Any] = definitions[node["$ref"].rpartition("/")[2]]
    return target | {key: value for key, value in node.items() if key != "$ref"}
