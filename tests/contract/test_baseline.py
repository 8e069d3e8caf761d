"""Checks that the interfaces have changed only by addition since the baseline, and that no break can be recorded."""

import copy
import sys
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any, Literal

import msgspec
import pytest

from ciuic.ipc import progress
from ciuic_api.training.defaults import DEFAULTS, Kind
from tests.support import ROOT
from tools import baseline, interfaces

Field = tuple[Any, ...]
SHORT, LONG = (Annotated[str, msgspec.Meta(max_length=length)] for length in (8, 9))


def test_changes_since_the_baseline_are_additive() -> None:
    _, recorded = baseline.read_baseline()
    changes = [str(change) for change in baseline.find_breaking_changes(recorded, interfaces.describe_interfaces())]
    assert changes == [], 'see "Change an interface" in CONTRIBUTING.md'


def test_baseline_has_every_struct_and_format_number() -> None:
    """What the baseline lacks counts as an addition, so it could change freely."""
    _, recorded = baseline.read_baseline()
    expected = {*interfaces.STRUCTS, *(entry.number_path for entry in interfaces.FORMATS)}
    assert expected - recorded.keys() == set(), "run `python -m tools.baseline`"


def compare(old: list[Field], new: list[Field], name: str = "wire.report", **options: Any) -> str:
    """Return the breaking changes between two versions of a struct that is nested in a message."""

    def describe(fields: list[Field]) -> interfaces.Description:
        inner: Any = msgspec.defstruct("Inner", fields, **options)
        outer = msgspec.defstruct("Outer", [("inner", tuple[inner, ...] | None, None)])
        return interfaces.describe_struct(name, outer)

    return " ".join(map(str, baseline.find_breaking_changes(describe(old), describe(new))))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ([("a", int)], [("a", int), ("b", int, 0)], ""),
        ([("a", SHORT)], [("a", LONG)], ""),
        ([("a", Literal["x"])], [("a", Literal["x", "y"])], ""),
        ([("a", int)], [("a", int), ("b", int)], "new and required"),
        ([("a", int, 0)], [("b", int, 0)], "removed or renamed"),
        ([("a", int, 0)], [("a", int, 1)], "default changed"),
        ([("a", int, 0)], [("a", int)], "required changed"),
        ([("a", int)], [("a", int | None)], "type changed"),
        ([("a", LONG)], [("a", SHORT)], "tightened"),
        ([("a", str)], [("a", LONG)], "tightened"),
        ([("a", Literal["x", "y"])], [("a", Literal["x"])], "were removed"),
    ],
)
def test_only_additions_are_allowed(old: list[Field], new: list[Field], message: str) -> None:
    found = compare(old, new)
    assert message in found and bool(found) == bool(message)


def test_positional_fields_can_be_added_only_at_the_end() -> None:
    assert not compare([("a", int)], [("a", int), ("b", str, "")], array_like=True)
    assert compare([("a", int, 0)], [("b", str, ""), ("a", int, 0)], array_like=True)
    assert "holds b instead of a" in compare([("a", int), ("b", int)], [("b", int), ("a", int)], array_like=True)


def test_new_field_of_a_strict_format_must_be_absent_by_default() -> None:
    assert "older readers reject" in compare([], [("a", int, 0)], "store.manifest")
    assert not compare([], [("a", int | msgspec.UnsetType, msgspec.UNSET)], "store.manifest")


@pytest.mark.parametrize(
    ("path", "number"),
    [
        ("store.manifest.world_size", "manifest"),
        ("store.run.data_digest", "manifest"),
        ("value.compatibility.lora", "compatibility"),
        ("value.shard.metadata.rank", "shard"),
        ("value.order.samples", "order"),
        ("tokens.manifest.shards", "tokens"),
        ("trainer.fork.attempt_dir", "trainer"),
        ("value.trainer.snapshot_header", "trainer"),
        ("wire.config.nodes", None),
        ("store.pin", None),
        ("store.archive.uid", None),
        ("record.history.samples", None),
        ("disk.journal.run", None),
        ("value.agent.path", None),
        ("value.former_default.data.overlongRecords", None),
    ],
)
def test_only_a_higher_number_of_its_own_format_allows_a_break(path, number):
    _, recorded = baseline.read_baseline()
    broken = {name: facts for name, facts in recorded.items() if name != path}

    def is_refused(number_path, difference):
        current = broken | {number_path: {"value": recorded[number_path]["value"] + difference}}
        return any(refusal.startswith(f"{path}:") for refusal in baseline.list_refusals(recorded, current))

    numbers = [entry.number_path for entry in interfaces.FORMATS]
    allowing = [(name, step) for name in numbers for step in (-1, 0, 1) if not is_refused(name, step)]
    assert allowing == ([(f"value.{number}.format", 1)] if number else [])


@pytest.fixture
def recorded_file(tmp_path, monkeypatch):
    """Point the tool at a project whose baseline is the working tree, and which has no golden test yet."""
    file = tmp_path / "baseline.json"
    file.write_bytes(msgspec.json.encode({"commit": "old", "interfaces": interfaces.describe_interfaces()}))
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p tests.support.plugins.selection\n")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p xdist.plugin")
    monkeypatch.setattr(baseline, "ROOT", tmp_path)
    monkeypatch.setattr(baseline, "BASELINE_FILE", file)
    monkeypatch.setattr(baseline, "find_product_commit", lambda: "new")
    return file


def add_golden_tests(project, statement):
    """Add a golden test that passes, and one with this statement in a suite that does not run by default."""
    directory = project / "tests/component"
    directory.mkdir(parents=True)
    (directory / "test_golden_first.py").write_text("def test_opens(): pass")
    text = f"import pytest\n@pytest.mark.suite('components')\ndef test_continues(): {statement}"
    (directory / "test_golden_second.py").write_text(text)


def edit_progress_record(monkeypatch, replacements):
    """Let the tool see the progress module with these edits of its source."""
    source = Path(progress.__file__).read_text()
    for old, new in replacements.items():
        assert old in source
        source = source.replace(old, new)
    module = ModuleType("ciuic.ipc.edited_progress")
    module.__package__ = "ciuic.ipc"
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(source, vars(module))
    monkeypatch.setattr(interfaces, "progress", module)


def assert_refused(file, message, arguments=()):
    before = file.read_bytes()
    with pytest.raises(SystemExit, match=message):
        baseline.main(arguments)
    assert file.read_bytes() == before


ADDED_FIELD = {
    "_INTEGERS = (": '_INTEGERS = ("tokens",',
    "    pid: int = 0\n": "    pid: int = 0\n    tokens: int = 0\n",
}
PROGRESS_EDITS = {
    "added field": ADDED_FIELD,
    "swapped fields": {'"step",\n    "micro_step",': '"micro_step",\n    "step",'},
    "retyped fields": {"{len(_INTEGERS)}Q": "{len(_INTEGERS)}q"},
    "swapped bytes": {
        "_PHASES.index(progress.phase), progress.source": "progress.source, _PHASES.index(progress.phase)"
    },
    "swapped counters": {
        "activity.collectives, activity.forward_passes": "activity.forward_passes, activity.collectives"
    },
    "reordered phases": {"_PHASES = tuple(Phase)": "_PHASES = tuple(Phase)[::-1]"},
    "other mark for None": {"0x7FF8_C1C1_C1C1_C1C1": "0x7FF8_C1C1_C1C1_C1C2"},
}


@pytest.mark.parametrize("edit", PROGRESS_EDITS)
def test_changed_progress_record_is_refused_under_the_same_number(recorded_file, monkeypatch, edit):
    add_golden_tests(recorded_file.parent, "pass")
    edit_progress_record(monkeypatch, PROGRESS_EDITS[edit])
    assert_refused(recorded_file, r"value\.trainer\.progress_.* raise TRAINER_FORMAT")


def test_edit_that_keeps_the_progress_layout_is_recorded(recorded_file, monkeypatch):
    edit_progress_record(monkeypatch, {"_get_integers": "_read_integers"})
    before = baseline.read_baseline()
    baseline.main()
    assert baseline.read_baseline() == before


def test_changed_progress_record_is_recorded_with_a_higher_number(recorded_file, monkeypatch):
    add_golden_tests(recorded_file.parent, "pass")
    edit_progress_record(monkeypatch, ADDED_FIELD)
    monkeypatch.setattr("ciuic.ipc.TRAINER_FORMAT", 1000)
    baseline.main()
    assert "tokens" in baseline.read_baseline()[1]["value.trainer.progress_fields"]["value"]


def test_higher_number_is_refused_if_golden_data_does_not_open(recorded_file, monkeypatch):
    add_golden_tests(recorded_file.parent, "assert False")
    monkeypatch.setattr("ciuic_store.snapshots.shard_format.FORMAT", "ciuic-shard-1000")
    assert_refused(recorded_file, "golden tests failed")


@pytest.fixture
def changed_default(recorded_file, monkeypatch):
    defaults = copy.deepcopy(DEFAULTS)
    defaults[Kind.TINY]["sequenceLength"] = 12345
    monkeypatch.setattr(interfaces, "DEFAULTS", defaults)


def test_changed_default_is_recorded_if_the_golden_runs_continue(recorded_file, changed_default):
    add_golden_tests(recorded_file.parent, "pass")
    baseline.main()
    assert baseline.read_baseline()[1][f"value.default.{Kind.TINY}.sequenceLength"] == {"value": 12345}


@pytest.mark.parametrize(
    ("statement", "message"), [("assert False", "failed"), ("pytest.skip()", "skipped"), (None, "no file matches")]
)
def test_changed_default_is_refused_unless_every_golden_test_passes(recorded_file, changed_default, statement, message):
    if statement:
        add_golden_tests(recorded_file.parent, statement)
    assert_refused(recorded_file, message)


def test_addition_is_recorded_without_the_golden_tests(recorded_file, monkeypatch):
    monkeypatch.setitem(interfaces.STRUCTS, "store.note", msgspec.defstruct("Note", [("text", str)]))
    baseline.main()
    assert "store.note.text" in baseline.read_baseline()[1]


@pytest.mark.parametrize(("arguments", "commit"), [([], "old"), (["--release"], "new")])
def test_only_a_release_moves_the_start_of_the_upgrade_test(recorded_file, arguments, commit):
    baseline.main(arguments)
    assert baseline.read_baseline()[0] == commit


def test_release_cannot_record_a_break_either(recorded_file, monkeypatch):
    edit_progress_record(monkeypatch, ADDED_FIELD)
    assert_refused(recorded_file, "raise TRAINER_FORMAT", ["--release"])
