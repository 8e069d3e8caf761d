"""Describes the interfaces that must stay compatible between releases, and compares them with the recorded baseline.

They are the stored checkpoints, what the pods of a running job exchange with the operator, and what an agent exchanges
with the trainer of a pinned image. The CRDs are alpha and may change.

`python -m tools.baseline` records the current commit as the baseline. `tests/contract/test_baseline.py` then allows
only additions, and the upgrade test starts from that commit. See docs/design/tenants-and-upgrades.md.

A description maps the path of each field, such as `wire.config.nodes`, to its facts: the JSON Schema keywords that
constrain it. Class names do not appear, so they can change freely.
"""

import dataclasses
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import msgspec

from ciuic.ipc import TRAINER_FORMAT, fork_points, progress
from ciuic.ipc.messages import RankMessage
from ciuic.ipc.processes import ProcessRecord
from ciuic.ipc.rank_env import RankEnv
from ciuic_api import records
from ciuic_api.spec.fingerprint import build_fingerprint
from ciuic_api.spec.job import JobSpec
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.model import Preset
from ciuic_api.wire import messages
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import Attempt
from ciuic_store.manifest import Manifest, RunMetadata
from ciuic_store.parts import CheckpointPart
from ciuic_store.pins import Pin

Facts = dict[str, Any]
Description = dict[str, Facts]

ROOT = Path(__file__).resolve().parents[1]
BASELINE_FILE = ROOT / "tests/golden/baseline.json"

STRUCTS: dict[str, Any] = {
    "wire.report": messages.Report,
    "wire.directive": messages.Directive,
    "wire.config": AgentConfig,
    "record.spec": records.AcceptedSpec,
    "store.manifest": Manifest,
    "store.run": RunMetadata,
    "store.part": CheckpointPart,
    "store.attempt": Attempt,
    "store.owner": messages.Owner,
    "store.pin": Pin,
    # A breaking change of these also needs a new TRAINER_FORMAT.
    "trainer.process": ProcessRecord,
    "trainer.fork": fork_points.Request,
    **{f"trainer.message.{kind.__name__}": kind for kind in get_args(RankMessage)},
}
STRICT_PREFIXES = tuple(
    f"{name}." for name in ("store.manifest", "store.run") if not STRUCTS[name].__struct_config__.omit_defaults
)
"""The readers of these fields reject unknown ones, so a new field must be absent unless it is used. A struct that omits
its defaults meets this rule by itself."""

FIXED_FACTS = ("type", "required", "default", "pattern", "value")
UPPER_LIMITS = ("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties")
LOWER_LIMITS = ("minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties")


def describe_interfaces() -> Description:
    """Describe the wire messages, the stored formats, and the derived values that existing runs depend on."""
    description: Description = {}
    for name, struct in STRUCTS.items():
        description |= describe_schema(name, msgspec.json.schema(struct))
    description |= {f"value.{name}": {"value": value} for name, value in _derive_values()}
    as_recorded: Description = json.loads(json.dumps(description))  # Tuples become lists.
    return as_recorded


def _derive_values() -> Iterator[tuple[str, Any]]:
    """Yield what a run stores about its settings. If it changed, a job could not resume from the run's checkpoints."""
    for preset in Preset:
        spec = JobSpec.model_validate({"nodes": 1, "training": {"steps": 1, "model": {"preset": preset}}})
        assert spec.training is not None
        yield f"key.{preset}", build_compatibility_key(spec.training)
    spec = JobSpec.model_validate({"nodes": 1, "training": {"steps": 1}})
    for field, items in build_fingerprint(spec, "image").items():
        yield f"fingerprint.trainer.{field}", list(items)
    yield "trainer.format", TRAINER_FORMAT
    for variable in dataclasses.fields(RankEnv):
        yield f"trainer.env.{variable.name}", variable.type
    yield "trainer.progress_bytes", progress.FILE_BYTES
    yield "agent.path", messages.PATH
    yield "agent.headers", [messages.HEADER_NAMESPACE, messages.HEADER_JOB, messages.HEADER_JOB_UID]


def describe_schema(name: str, schema: dict[str, Any]) -> Description:
    return dict(_walk(name, schema, schema.get("$defs", {}), is_required=False))


def _walk(
    path: str, node: dict[str, Any], definitions: dict[str, Any], is_required: bool
) -> Iterator[tuple[str, Facts]]:
    node = _resolve(node, definitions)
    options = [_resolve(option, definitions) for option in node.get("anyOf", ())]
    for option in options:
        node = option | node
    facts = {key: node[key] for key in (*FIXED_FACTS, *UPPER_LIMITS, *LOWER_LIMITS, "enum") if key in node}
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


def find_breaking_changes(baseline: Description, current: Description) -> Iterator[str]:
    """Yield a message for each difference that is not an addition."""
    added = [path for path in current if path not in baseline]
    for path in added:
        facts = current[path]
        if path.rpartition(".")[0] not in baseline:
            continue  # Older versions never see the content of a new field.
        if facts.get("required"):
            yield f"{path} is new and required; make it optional"
        if "default" in facts and path.startswith(STRICT_PREFIXES):
            yield f"{path} is new and has a default, which older readers reject; leave it out unless it is used"
    for path, old in baseline.items():
        if path not in current:
            yield f"{path} was removed or renamed; keep it"
            continue
        yield from (f"{path}: {change}" for change in _compare_facts(old, current[path]))


def _compare_facts(old: Facts, new: Facts) -> Iterator[str]:
    for key in FIXED_FACTS:
        if old.get(key) != new.get(key):
            yield f"{key} changed from {old.get(key)!r} to {new.get(key)!r}"
    for key in (*UPPER_LIMITS, *LOWER_LIMITS):
        if key in new and (key not in old or (new[key] < old[key] if key in UPPER_LIMITS else new[key] > old[key])):
            yield f"{key} was tightened from {old.get(key)} to {new[key]}"
    if "enum" in new and "enum" not in old:
        yield "its values were restricted"
    elif "enum" in new and (removed := [value for value in old["enum"] if value not in new["enum"]]):
        yield f"the values {removed} were removed"


def read_baseline() -> tuple[str, Description]:
    """Return the commit and the description of the baseline."""
    recorded = json.loads(BASELINE_FILE.read_text())
    return recorded["commit"], recorded["interfaces"]


def main() -> None:
    def run_git(*arguments: str) -> str:
        return subprocess.run(["git", *arguments], cwd=ROOT, check=True, capture_output=True, text=True).stdout.strip()

    if run_git("status", "--porcelain", "--", "agent", "api", "operator", "rank", "store"):
        sys.exit("the product has uncommitted changes; commit them, because the baseline is a commit")
    # One line for each field keeps the differences between two baselines readable.
    description = describe_interfaces()
    lines = ",\n".join(f"{json.dumps(path)}: {json.dumps(facts)}" for path, facts in sorted(description.items()))
    commit = run_git("log", "-1", "--format=%H", "--", "agent", "api", "operator", "rank", "store")
    BASELINE_FILE.write_text(f'{{"commit": "{commit}", "interfaces": {{\n{lines}\n}}}}\n')
    print(f"Recorded {commit} in {BASELINE_FILE.relative_to(ROOT)}.")


if __name__ == "__main__":
    main()
