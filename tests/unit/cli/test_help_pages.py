"""Tests that every help page has an example that the command accepts."""

import shlex
from typing import Any

import pytest
import typer.main
from typer.testing import CliRunner

from ciuic_cli.__main__ import app
from ciuic_cli.views.help_pages import EQUIVALENTS, EVERYDAY_COMMANDS, OTHER_COMMANDS, PROGRAM, list_examples

ROOT: Any = typer.main.get_command(app)
COMMANDS = ROOT.commands | {
    f"{group} {name}": command
    for group, parent in ROOT.commands.items()
    for name, command in getattr(parent, "commands", {}).items()
}


@pytest.mark.parametrize("page", ["", *COMMANDS])
def test_help_page_has_valid_examples(page: str) -> None:
    text = " ".join(CliRunner().invoke(app, [*page.split(), "--help"]).output.split())
    assert list_examples(page), "add an example to help_pages.EXAMPLES"
    for example in list_examples(page):
        assert example in text and example.startswith(f"{PROGRAM} {page}")
        command = ROOT
        words = shlex.split(example.removeprefix(PROGRAM))
        while hasattr(command, "commands"):
            command = command.commands[words.pop(0)]
        command.make_context(command.name, words)  # This parses the arguments without running the command.


def test_main_page_describes_everyday_commands_and_names_the_others() -> None:
    others = [name for names in OTHER_COMMANDS.values() for name in names]
    assert sorted([*EVERYDAY_COMMANDS, *others]) == sorted(ROOT.commands)
    text = " ".join(CliRunner().invoke(app, ["--help"]).output.split())
    for name, command in ROOT.commands.items():
        assert name in text
        assert (command.help[:25] in text) == (name in EVERYDAY_COMMANDS)


@pytest.mark.parametrize("name", EQUIVALENTS)
def test_command_of_another_tool_names_its_equivalent(name: str) -> None:
    result = CliRunner().invoke(app, [name, "my-job"], env={"COLUMNS": "200"})
    assert result.exit_code == 2 and f"{PROGRAM} {EQUIVALENTS[name]}" in result.output
    assert EQUIVALENTS[name].split()[0] in ROOT.commands
