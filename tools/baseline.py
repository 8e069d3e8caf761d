"""Describes the interfaces that must stay compatible between releases, and compares them with the recorded baseline.

`python -m tools.baseline` records the current commit as the baseline. `tests/contract/test_baseline.py` then allows only
additions, and the upgrade test starts from that commit. See docs/design/tenants-and-upgrades.md.

A description maps the path of each field, such as `spec.runPolicy.suspend`, to its facts: the JSON Schema keywords that
constrain it. Class names do not appear, so they can change freely.
"""

import hashlib
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from ciuic_api import records
from ciuic_api.schema import Schema
from ciuic_api.spec.fingerprint import build_fingerprint
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.mutability import TRANSITIONS
from ciuic_api.status.job import JobStatus
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.model import Preset
from ciuic_api.verdicts import VerdictRecord
from ciuic_api.wire import messages
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import Attempt
from ciuic_store.manifest import Manifest, RunMetadata
from ciuic_store.parts import Part
from ciuic_store.pins import Pin
from tools.crd import model_schema

Facts = dict[str, Any]
Description = dict[str, Facts]

ROOT = Path(__file__).resolve().parents[1]
BASELINE_FILE = ROOT / "tests/golden/baseline.json"

MODELS: dict[str, type[Schema]] = {"spec": JobSpec, "status": JobStatus, "nodeRecord": VerdictRecord}
STRUCTS: dict[str, Any] = {
    "wire.report": messages.Report,
    "wire.directive": messages.Directive,
    "wire.config": AgentConfig,
    "record.history": records.History,
    "record.ranks": records.RankTable,
    "record.failures": records.Failures,
    "record.spec": records.AcceptedSpec,
    "store.manifest": Manifest,
    "store.run": RunMetadata,
    "store.part": Part,
    "store.attempt": Attempt,
    "store.owner": messages.Owner,
    "store.pin": Pin,
}
STRICT_PREFIXES = (
    "spec.training.",
    *(f"{name}." for name in ("store.manifest", "store.run") if not STRUCTS[name].__struct_config__.omit_defaults),
)
"""The readers of these fields reject unknown ones, so a new field must be absent unless it is used. A struct that omits
its defaults meets this rule by itself."""

FIXED_FACTS = ("type", "required", "default", "pattern", "value")
UPPER_LIMITS = ("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties")
LOWER_LIMITS = ("minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties")
RULES = "x-kubernetes-validations"


def describe_interfaces() -> Description:
    """Describe the CRDs, the wire messages, the stored formats, and the derived values that existing runs depend on."""
    description: Description = {}
    for name, model in MODELS.items():
        schema = model_schema(model)
        if model is JobSpec:
            schema[RULES] = [*schema[RULES], *TRANSITIONS]
        description |= describe_schema(name, schema)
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
    # The rule of a range repeats its limits.
    if RULES in node and "minimum" not in node:
        facts["rules"] = sorted(entry["rule"] for entry in node[RULES])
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


def abbreviate_rules(description: Description) -> Description:
    """Replace the text of CEL rules with hashes, which is enough to recognize them later."""
    return {
        path: facts | {"rules": [_hash(rule) for rule in facts["rules"]]} if "rules" in facts else facts
        for path, facts in description.items()
    }


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def find_breaking_changes(baseline: Description, current: Description) -> Iterator[str]:
    """Yield a message for each difference that is not an addition. The rules of `baseline` must be abbreviated."""
    added = [path for path in current if path not in baseline]
    for path in added:
        facts = current[path]
        if path.rpartition(".")[0] not in baseline:
            continue  # Older versions never see the content of a new field.
        if facts.get("required"):
            yield f"{path} is new and required; make it optional"
        if "default" in facts and path.startswith(STRICT_PREFIXES):
            yield f"{path} is new and has a default, which older readers reject; leave it out unless it is used"
    new_names = {path.rpartition(".")[2] for path in added if path.startswith("spec.")} - {"*"}
    for path, old in baseline.items():
        if path not in current:
            yield f"{path} was removed or renamed; keep it"
            continue
        yield from (f"{path}: {change}" for change in _compare_facts(old, current[path]))
        for rule in current[path].get("rules", ()):
            if not _is_same_or_looser(rule, old.get("rules", ())) and not any(f".{name}" in rule for name in new_names):
                yield f"{path}: the rule `{rule}` is new or changed, and may reject existing jobs"


def _is_same_or_looser(rule: str, old_hashes: list[str]) -> bool:
    """Return whether a rule is one of the old ones, or has the form `(old) || exception`."""
    ends = [match.start() for match in re.finditer(r"\) \|\| ", rule)] if rule.startswith("(") else []
    return any(_hash(text) in old_hashes for text in (rule, *(rule[1:end] for end in ends)))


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
        sys.exit("agent/, api/ or operator/ has uncommitted changes; commit them, because the baseline is a commit")
    # One line for each field keeps the differences between two baselines readable.
    description = abbreviate_rules(describe_interfaces())
    lines = ",\n".join(f"{json.dumps(path)}: {json.dumps(facts)}" for path, facts in sorted(description.items()))
    commit = run_git("log", "-1", "--format=%H", "--", "agent", "api", "operator", "rank", "store")
    BASELINE_FILE.write_text(f'{{"commit": "{commit}", "interfaces": {{\n{lines}\n}}}}\n')
    print(f"Recorded {commit} in {BASELINE_FILE.relative_to(ROOT)}.")


if __name__ == "__main__":
    main()
