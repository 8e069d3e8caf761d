"""The differential suite reports each kind of harm. The jobs here are imitations that do the harm on purpose."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.differential.corpus import PROGRAMS, SCRIPTS, Program
from tests.support.differential.runs import JobEnd, Run, compare
from tests.support.justified_warnings import collect_warnings, list_unjustified

PROGRAM = Program("example", "1", varying=("out/*.log",))
FOREIGN = "colleague/private.yaml"


async def run_plain(run: Run) -> JobEnd:
    (run.directory / "work").write_text("1\n1\n" if run.has_fault else "1\n")
    (run.volume / "out/model").write_text("weights")
    (run.volume / f"out/{run.directory.name}.log").touch()
    return JobEnd(has_succeeded=True, restarts=int(run.has_fault), log="")


def replace_with_copy(path: Path) -> None:
    copy = path.with_name("copy")
    copy.write_bytes(path.read_bytes())
    copy.replace(path)


Harm = Callable[[Run, JobEnd], object]
"""Changes the files of a run, or returns another end."""
HARMS: list[tuple[str, Harm]] = [
    ("other result: out/model is b'other'", lambda run, _: (run.volume / "out/model").write_text("other")),
    ("other result: out/model is missing", lambda run, _: (run.volume / "out/model").unlink()),
    ("other result: out/export is b''", lambda run, _: (run.volume / "out/export").touch()),
    ("other result: out/.*log is 2 files", lambda run, _: (run.volume / "out/second.log").touch()),
    ("new failure: only the plain Job", lambda _, end: replace(end, has_succeeded=False)),
    ("new failure: 2 restarts instead of 1", lambda _, end: replace(end, restarts=2)),
    ("false mismatch", lambda _, end: replace(end, log='"cause": "The state differs from that of checkpoint 4."')),
    ("unjustified warning", lambda _, end: replace(end, warnings=collect_warnings([("NoProgress", "")], {}))),
    ("lost work: 3 units instead of 2", lambda run, _: (run.directory / "work").write_text("1\n1\n1\n")),
    (f"foreign file changed: {FOREIGN}", lambda run, _: (run.volume / FOREIGN).unlink()),
    (f"foreign file changed: {FOREIGN}", lambda run, _: replace_with_copy(run.volume / FOREIGN)),
    (
        f"foreign file uploaded: {FOREIGN}",
        lambda run, end: replace(end, stored={"archive": b"header" + (run.volume / FOREIGN).read_bytes()}),
    ),
]


async def test_equal_runs_pass(tmp_path: Path) -> None:
    (await compare(PROGRAM, tmp_path, run_plain, run_plain)).check()


@pytest.mark.parametrize(("message", "harm"), HARMS)
async def test_harm_is_reported(tmp_path: Path, message: str, harm: Harm) -> None:
    async def run_ours(run: Run) -> JobEnd:
        end = await run_plain(run)
        changed = harm(run, end)
        return changed if isinstance(changed, JobEnd) else end

    comparison = await compare(PROGRAM, tmp_path, run_plain, run_ours)
    with pytest.raises(AssertionError, match=f"with a killed rank: {message}"):
        comparison.check()


def test_warning_about_a_fault_needs_the_fault_and_must_clear() -> None:
    cleared = collect_warnings([("Training", ""), ("NoProgress", "")], {})
    remaining = collect_warnings([], {"warnings": [{"reason": "NoProgress", "cause": ""}]})
    assert not list_unjustified("compatibility/trl", cleared, has_fault=True)
    assert list_unjustified("compatibility/trl", cleared, has_fault=False)
    assert list_unjustified("compatibility/trl", remaining, has_fault=True)


def test_programs_know_nothing_of_this_project() -> None:
    assert len({program.name for program in PROGRAMS}) == len(PROGRAMS)
    for script in SCRIPTS.glob("*.*"):
        assert script.name == "workload.py" or "ciuic" not in script.read_text().lower(), script
