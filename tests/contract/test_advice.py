"""Checks that whoever reads a job's messages can follow their advice.

Messages are read from the source, so that the rare ones are checked too.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from typer.main import get_command

from ciuic_api.spec.mutability import LOCATION_FIELDS, SIZE_FIELDS, TRANSITIONS
from ciuic_operator import planner
from ciuic_operator.model.plan import EmitEvent
from tests.support import ROOT
from tests.support.cli_apps import app, machine_app
from tests.unit.operator.planner_cases.catalog import CASES

SOURCES = (
    "api/ciuic_api",
    "operator/ciuic_operator",
    "agent/ciuic_agent",
    "trainer_image/ciuic_trainer",
    "rank/ciuic",
    "store/ciuic_store",
)
OTHER_PROGRAMS = ("ciuic_trainer/commands/", "ciuic_store/__main__.py", "ciuic_store/local_files.py")
"""These are commands with options of their own."""
SHARED_OPTIONS = {"--local", "--store", "--store-secret"}
"""The commands that read a job's files need these too, however the job was started."""
COMMAND_CONDITIONS = re.compile(r"\b(is_attended|is_started_by_command|is_local|(signer|_config)\.project)\b")
"""A message under such a condition is only for someone who has typed `run`."""
COMMAND_MESSAGES = (
    "planner/recovery/local_restarts.py",  # Only for one machine.
    "signatures.py: Install the package.",  # It advises to use `run` in the first place.
)
BEFORE_TRAINING = (
    "ciuic_api/spec/",
    "ciuic_api/training/",
    "ciuic_api/launchers.py",
    "ciuic_operator/controller/",
    "planner/lifecycle/startup.py",
    "watchdog/pending_pods.py",
    "ciuic_store/backends/",
    "ciuic_store/repository/access.py",
)
"""These report settings with which a job cannot get its first checkpoint, so it can still be edited."""
FIXED_FIELDS = "|".join(re.escape(field) for field in (*LOCATION_FIELDS, *SIZE_FIELDS))
EDIT_OF_FIXED_FIELD = re.compile(rf"\b(?i:set|change|choose|raise|lower|another) (another )?({FIXED_FIELDS})\b")


class Message(NamedTuple):
    file: str
    text: str
    is_for_command: bool

    def __str__(self) -> str:
        return f"{self.file}: {self.text}"


def find_messages(node: ast.AST, file: str, is_for_command: bool = False) -> Iterator[Message]:
    """Yield the strings that have several words, except docstrings."""
    match node:
        case ast.Expr(value=ast.Constant()):
            pass
        case ast.Constant(value=str(text)) if " " in text:
            yield Message(file, text, is_for_command)
        case ast.JoinedStr(values=parts):
            text = "".join(str(part.value) if isinstance(part, ast.Constant) else "X" for part in parts)
            if " " in text:
                yield Message(file, text, is_for_command)
        case ast.If(test=test) if COMMAND_CONDITIONS.search(ast.unparse(test)):
            is_negated = isinstance(test, ast.UnaryOp)
            for branch, is_typed in ((node.body, not is_negated), (node.orelse, is_negated)):
                for child in branch:
                    yield from find_messages(child, file, is_for_command or is_typed)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from find_messages(child, file, is_for_command)


@cache
def list_messages() -> list[Message]:
    files = (file for source in SOURCES for file in (ROOT / source).rglob("*.py"))
    return [
        message for file in files for message in find_messages(ast.parse(file.read_text()), str(file.relative_to(ROOT)))
    ]


def list_run_options() -> set[str]:
    commands = (get_command(program).get_command(None, "run") for program in (app, machine_app))
    return {name for command in commands for option in command.params for name in option.opts if name.startswith("--")}


def find_options(text: str) -> set[str]:
    """Return the options in a text, except those that belong to a command other than `run`."""
    text = re.sub(r"^kubectl (?!deepseek run).*|`(?!(kubectl deepseek |deepseekjob )?run |--)[^`]*`", "", text)
    text = re.sub(r"resumeArgs: \[.*?\]", "", text)  # These are the script's.
    return set(re.findall(r"(?<![\w-])--[a-z][\w-]*", text))


def test_message_for_a_job_file_names_no_option_of_run() -> None:
    options = list_run_options() - SHARED_OPTIONS
    assert {"--data", "--time", "--max-restarts"} <= options
    assert find_options("Check the URI in --data, or use `run --name a`.") == {"--data", "--name"}
    wrong = [
        str(message)
        for message in list_messages()
        if find_options(message.text) & options
        and message.text.isascii()
        and not message.is_for_command
        and not any(part in str(message) for part in (*OTHER_PROGRAMS, *COMMAND_MESSAGES))
    ]
    assert not wrong, "\n".join(wrong)


def test_advice_on_a_field_that_a_checkpoint_fixes_asks_for_a_new_job() -> None:
    assert EDIT_OF_FIXED_FIELD.search("Set checkpoint.path.")
    wrong = [
        str(message)
        for message in list_messages()
        if EDIT_OF_FIXED_FIELD.search(message.text)
        and "new job" not in message.text
        and not any(part in message.file for part in BEFORE_TRAINING)
    ]
    assert not wrong, "\n".join(wrong)


def test_refused_edit_asks_for_nothing_before_the_job_is_deleted() -> None:
    for rule in TRANSITIONS:
        advice = rule["message"].partition("; ")[2]
        assert advice.startswith("delete the job and apply") and not re.search(r"\b(first|before)\b", advice), advice


def test_job_without_spares_is_not_told_of_one() -> None:
    plans = [planner.plan(case.world) for case in CASES if not case.world.job.has_spares]
    texts = [f"{plan.status.reason} {plan.status.message}" for plan in plans]
    texts += [f"{warning.reason} {warning.describe()}" for plan in plans for warning in plan.status.warnings]
    texts += [f"{a.reason} {a.message}" for plan in plans for a in plan.actions if isinstance(a, EmitEvent)]
    assert any("replaces pod" in text for text in texts)
    assert [text for text in texts if re.search(r"(?i)(?<!tiny-)spare", text)] == []
