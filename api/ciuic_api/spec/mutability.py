"""CEL transition rules that define which fields of an existing job can change, and when."""

from pydantic.alias_generators import to_camel

from ciuic_api.reasons import Reason
from ciuic_api.schema import cel
from ciuic_api.training.spec import HUB_FIELDS, IMMUTABLE_FIELDS, RAW_DATA_FIELDS, Training

_IS_NOT_COMPLETE = "!has(oldSelf.status) || !has(oldSelf.status.state) || oldSelf.status.state != 'Complete'"
_AWAITS_RUN_CHOICE = (
    "has(oldSelf.status) && has(oldSelf.status.state) && oldSelf.status.state == 'Failed'"
    f" && has(oldSelf.status.reason) && oldSelf.status.reason == '{Reason.RUN_HAS_OTHER_SETTINGS}'"
)
_AWAITS_CLASS = "has(oldSelf.status) && has(oldSelf.status.internal) && has(oldSelf.status.internal.classError)"
_EXCEPTIONS = {"checkpoint.run": _AWAITS_RUN_CHOICE, "className": _AWAITS_CLASS}
"""An immutable field can be corrected while the job waits for that."""


def _build_immutability_rule(dotted: str, once_complete: bool = False) -> dict[str, str]:
    """Build a CEL rule that forbids changing a field. It is evaluated at the root, so it also catches adding or removing
    the field."""
    names = dotted.split(".")
    present = {}
    for side in ("self", "oldSelf"):
        tests = " && ".join(f"has({side}.spec.{'.'.join(names[:depth])})" for depth in range(1, len(names) + 1))
        present[side] = f"({tests})" if len(names) > 1 else tests
    rule = (
        f"{present['self']} == {present['oldSelf']}"
        f" && (!{present['self']} || self.spec.{dotted} == oldSelf.spec.{dotted})"
    )
    if dotted in _EXCEPTIONS:
        rule = f"({rule}) || {_EXCEPTIONS[dotted]}"
    cause = f"{dotted} cannot be changed"
    if once_complete:
        rule = f"({rule}) || {_IS_NOT_COMPLETE}"
        cause += " after the job has completed"
    return cel(rule, f"{cause}; delete the job and apply it again {_describe_resume(dotted)}", field_path=".spec")


def _build_data_path_rule() -> dict[str, str]:
    """Build a CEL rule that forbids changing the data paths, but allows changing the weights of data sources."""
    paths = [
        f"(!has({side}.spec.training) ? [] : has({side}.spec.training.data.sources)"
        f" ? {side}.spec.training.data.sources.map(s, s.path) : [{side}.spec.training.data.path])"
        for side in ("self", "oldSelf")
    ]
    message = f"training.data cannot be changed; delete the job and apply it again {_describe_resume(DATA_PATH_FIELD)}"
    return cel(" == ".join(paths), message, field_path=".spec")


def _build_source_rule(name: str) -> dict[str, str]:
    """Build a CEL rule that forbids changing an optional field of any data source."""
    has_sources = " && ".join(
        f"has({side}.spec.training) && has({side}.spec.training.data.sources)" for side in ("self", "oldSelf")
    )
    comparisons = (
        " == ".join(f"{side}.spec.training.data.sources.map(s, {items})" for side in ("self", "oldSelf"))
        for items in (f"has(s.{name})", f"has(s.{name}), s.{name}")
    )
    message = f"training.data.sources[].{name} cannot be changed; delete the job and apply it again with another checkpoint.run"
    return cel(f"!({has_sources}) || {' && '.join(comparisons)}", message, field_path=".spec")


def _describe_resume(dotted: str) -> str:
    if dotted == DATA_PATH_FIELD:
        return "with another checkpoint.run, unless the same data has only moved"
    if dotted in COMPATIBILITY_FIELDS:
        return (
            "with another checkpoint.run: existing checkpoints require the same model, data, sequence length and seed"
        )
    if dotted in ("checkpoint.path", "checkpoint.run"):
        return "(it resumes from checkpoints at the new location, or starts at step 0)"
    return "(it resumes from its checkpoints; with a command and no checkpoint.run, first set that to NAMESPACE/NAME)"


DATA_PATH_FIELD = "training.data.path"
COMPATIBILITY_FIELDS = (
    *(f"training.{name}" for name in IMMUTABLE_FIELDS),
    *(f"training.data.{to_camel(name)}" for name in (*RAW_DATA_FIELDS, *HUB_FIELDS, "overlong_records")),
)
"""The fields whose values must match a checkpoint for a job to resume from it."""

IMMUTABLE = (
    *("className", "nodes", "ranksPerNode", "accelerator", "customAccelerator"),
    *(DATA_PATH_FIELD, *COMPATIBILITY_FIELDS),
    *(f"checkpoint.{name}" for name in ("path", "run", "directory", "s3")),
)
"""The fields that cannot change after a job is created."""

REPLACES_PODS = (
    "elastic.minNodes",
    *("code", "datasets", "packageIndex", "env", "resources", "disabledAdapters"),
    *("image", "podTemplate", "command", "args", "launchMode", "prefork", "startupHook", "network", "memory", "cache"),
    *(f"checkpoint.{name}" for name in ("everySteps", "transferConcurrency", "secretName", "memory")),
    *(f"checkpoint.{name}" for name in ("pattern", "exclude", "completionMarker", "resumeArgs", "automaticSaves")),
    *(
        f"training.{name}"
        for field, info in Training.model_fields.items()
        if (name := info.alias or field) not in IMMUTABLE_FIELDS
    ),
)
"""The fields that are part of the pods, so that changing one replaces all pods. Fields that are neither listed here nor
immutable take effect without a restart."""

TRANSITIONS = (
    cel(
        "has(self.spec.training) == has(oldSelf.spec.training)",
        "training cannot be added or removed; delete the job and apply another",
        ".spec",
    ),
    _build_data_path_rule(),
    *(_build_source_rule(name) for name in (*HUB_FIELDS, "columns")),
    *(_build_immutability_rule(dotted) for dotted in IMMUTABLE if dotted != DATA_PATH_FIELD),
    *(_build_immutability_rule(dotted, once_complete=True) for dotted in REPLACES_PODS),
)
