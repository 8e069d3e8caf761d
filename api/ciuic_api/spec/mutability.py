"""CEL transition rules that define which fields of an existing job can change, and when."""

from typing import NamedTuple

from pydantic.alias_generators import to_camel

from ciuic_api.schema import cel
from ciuic_api.training.defaults import FORMER_DEFAULTS
from ciuic_api.training.spec import HUB_FIELDS, IMMUTABLE_FIELDS, RAW_DATA_FIELDS, Lora, Training

_STATE = "oldSelf.?status.?state.orValue('')"
_HAS_NO_CHECKPOINT = " && ".join(
    f"!oldSelf.?status.?checkpoints.?{name}.hasValue()" for name in ("lastCheckpoint", "lastCommitted")
)


class _Window(NamedTuple):
    """The time in which a field can be edited."""

    condition: str
    refusal: str
    """Completes the sentence "The field cannot be changed"."""


_UNTIL_COMPLETE = _Window(f"{_STATE} != 'Complete'", "after the job has completed")
_UNTIL_CHECKPOINT = _Window(
    f"{_UNTIL_COMPLETE.condition} && ({_HAS_NO_CHECKPOINT} || oldSelf.?status.?internal.?hasEarlyEdit.orValue(false))",
    "after the job has saved a checkpoint or completed",
)
# The operator needs the size of running ranks to stop them.
_WHILE_IDLE = _Window(
    f"{_UNTIL_CHECKPOINT.condition}"
    f" && ({_STATE} in ['Failed', 'Suspended'] || !oldSelf.?status.?internal.?ranksStarted.orValue(false))",
    f"while the ranks run, or {_UNTIL_CHECKPOINT.refusal}",
)
_UNTIL_CLASS = _Window("oldSelf.?status.?internal.?classError.hasValue()", "after the job has its class")


def _build_rule(dotted: str, window: _Window, is_unchanged: str = "") -> dict[str, str]:
    """Build a CEL rule that forbids changing a field outside of a window."""
    rule = f"({is_unchanged or _compare_field(dotted)}) || {window.condition}"
    remedy = f"delete the job and apply it again {_describe_resume(dotted)}"
    return cel(rule, f"{dotted} cannot be changed {window.refusal}; {remedy}", field_path=".spec")


def _compare_field(dotted: str) -> str:
    """Compare a field from the root, which also catches adding or removing it."""
    if dotted == "training.lora":
        return _compare_lora()
    names = dotted.split(".")
    present = {}
    for side in ("self", "oldSelf"):
        tests = " && ".join(f"has({side}.spec.{'.'.join(names[:depth])})" for depth in range(1, len(names) + 1))
        present[side] = f"({tests})" if len(names) > 1 else tests
    is_equal = (
        f"{present['self']} == {present['oldSelf']}"
        f" && (!{present['self']} || self.spec.{dotted} == oldSelf.spec.{dotted})"
    )
    former = FORMER_DEFAULTS.get(dotted.removeprefix("training."))
    if former is not None:  # The API server has stored it in older jobs.
        literal = f"'{former}'" if isinstance(former, str) else str(former).lower()
        has_former = (f"(!{present[side]} || {side}.spec.{dotted} == {literal})" for side in present)
        return f"({is_equal} || {' && '.join(has_former)})"
    return is_equal


def _compare_lora() -> str:
    """Compare `training.lora` field by field, because the API server has stored `quantize: false` in older jobs."""
    is_present = " == ".join(f"{side}.spec.?training.?lora.hasValue()" for side in ("self", "oldSelf"))
    fields = (f"({_compare_field(f'training.lora.{to_camel(name)}')})" for name in Lora.model_fields)
    return " && ".join((is_present, *fields))


def _compare_data_paths() -> str:
    """Compare the data paths, but not the weights of data sources."""
    return " == ".join(
        f"(!has({side}.spec.training) ? [] : has({side}.spec.training.data.sources)"
        f" ? {side}.spec.training.data.sources.map(s, s.path) : [{side}.spec.training.data.path])"
        for side in ("self", "oldSelf")
    )


def _compare_sources(name: str) -> str:
    """Compare an optional field of all data sources."""
    has_sources = " && ".join(
        f"has({side}.spec.training) && has({side}.spec.training.data.sources)" for side in ("self", "oldSelf")
    )
    comparisons = (
        " == ".join(f"{side}.spec.training.data.sources.map(s, {items})" for side in ("self", "oldSelf"))
        for items in (f"has(s.{name})", f"has(s.{name}), s.{name}")
    )
    return f"!({has_sources}) || {' && '.join(comparisons)}"


def _describe_resume(dotted: str) -> str:
    if dotted == "training.data":
        return "with another checkpoint.run, unless the same data has only moved"
    if dotted in COMPATIBILITY_FIELDS or dotted.startswith(SOURCES_FIELD):
        return (
            "with another checkpoint.run: existing checkpoints require the same model, data, sequence length and seed"
        )
    if dotted in ("checkpoint.path", "checkpoint.run"):
        return "(its checkpoints stay at the old location)"
    return "(to resume from its checkpoints, give the new job its checkpoint.run, which is NAMESPACE/NAME by default)"


SOURCES_FIELD = "training.data.sources"
COMPATIBILITY_FIELDS = (
    *(f"training.{name}" for name in IMMUTABLE_FIELDS),
    *(f"training.data.{to_camel(name)}" for name in (*RAW_DATA_FIELDS, *HUB_FIELDS, "overlong_records")),
)
"""The fields whose values must match a checkpoint for a job to resume from it."""

SIZE_FIELDS = ("nodes", "ranksPerNode", "accelerator", "customAccelerator")
LOCATION_FIELDS = tuple(f"checkpoint.{name}" for name in ("path", "run", "directory", "s3"))
RUN_FIELDS = (*SIZE_FIELDS, *LOCATION_FIELDS, *COMPATIBILITY_FIELDS, "training.data.path", SOURCES_FIELD)
"""The fields that checkpoints depend on, except for the weights of the sources. Until the job has a checkpoint,
changing one starts the job over in new pods."""

REPLACES_PODS = (
    "elastic.minNodes",
    "code",
    "datasets",
    "packageIndex",
    "env",
    "resources",
    "image",
    "podTemplate",
    "command",
    "args",
    "launchMode",
    "hook",
    "network",
    "memory",
    "cache",
    *(f"checkpoint.{name}" for name in ("transferConcurrency", "secretName")),
    *(f"checkpoint.{name}" for name in ("pattern", "exclude", "completionMarker", "resumeArgs", "automaticSaves")),
    *(
        f"training.{name}"
        for field, info in Training.model_fields.items()
        if (name := info.alias or field) not in IMMUTABLE_FIELDS
    ),
)
"""The fields that are part of the pods, so that changing one replaces all pods. Fields that are neither listed here nor
in RUN_FIELDS take effect without a restart."""

TRANSITIONS = (
    cel(
        "has(self.spec.training) == has(oldSelf.spec.training)",
        "training cannot be added or removed; delete the job and apply another",
        ".spec",
    ),
    _build_rule("className", _UNTIL_CLASS),
    _build_rule("training.data", _UNTIL_CHECKPOINT, _compare_data_paths()),
    *(
        _build_rule(f"{SOURCES_FIELD}[].{name}", _UNTIL_CHECKPOINT, _compare_sources(name))
        for name in (*HUB_FIELDS, "columns")
    ),
    *(_build_rule(dotted, _UNTIL_CHECKPOINT) for dotted in (*COMPATIBILITY_FIELDS, *LOCATION_FIELDS)),
    *(_build_rule(dotted, _WHILE_IDLE) for dotted in SIZE_FIELDS),
    _build_rule("training", _UNTIL_COMPLETE),  # A rule for each of its fields would add 13 KB to the CRD.
    *(_build_rule(dotted, _UNTIL_COMPLETE) for dotted in REPLACES_PODS if not dotted.startswith("training.")),
)
