"""Tests that each program shows only what works in its place, with examples that its commands accept."""

import re
import shlex
from typing import Any

import pytest
import typer.main
from typer.testing import CliRunner

from ciuic_cli.__main__ import COMMANDS, build_app
from ciuic_cli.completion import complete
from ciuic_cli.views.help_pages import EQUIVALENTS, ClusterPage, MachinePage, list_examples
from ciuic_cli.views.places import CLUSTER, MACHINE, Place
from tests.support.cli_apps import KUBERNETES_WORDS, app, machine_app

PROGRAMS = {CLUSTER.program: (CLUSTER, app), MACHINE.program: (MACHINE, machine_app)}
ROOTS: dict[str, Any] = {program: typer.main.get_command(entry[1]) for program, entry in PROGRAMS.items()}


def list_pages(command: Any, page: str = "") -> dict[str, Any]:
    pages = {page: command}
    for name, child in getattr(command, "commands", {}).items():
        pages |= list_pages(child, f"{page} {name}".strip())
    return pages


def invoke(place: Place, *arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(PROGRAMS[place.program][1], arguments, env={"COLUMNS": "300"})
    return result.exit_code, " ".join(result.output.split())


@pytest.mark.parametrize(("program", "page"), [(name, page) for name in ROOTS for page in list_pages(ROOTS[name])])
def test_help_page_has_valid_examples(program: str, page: str) -> None:
    place = PROGRAMS[program][0]
    _, text = invoke(place, *page.split(), "--help")
    assert list_examples(place, page), "add an example in places.py"
    for example in list_examples(place, page):
        assert example in text and example.startswith(f"{program} {page}")
        command = ROOTS[program]
        words = shlex.split(example.removeprefix(program))
        while hasattr(command, "commands"):
            command = command.commands[words.pop(0)]
        command.make_context(command.name, words)  # This parses the arguments without running the command.
    assert "--local" not in text
    assert "<bool>" not in text.replace("--help -h <bool>", "")  # Typer creates this option itself.
    if place.is_local and page:
        assert KUBERNETES_WORDS.findall(text) == []


@pytest.mark.parametrize("program", PROGRAMS)
def test_main_page_states_its_place_and_names_all_of_its_commands(program: str) -> None:
    place = PROGRAMS[program][0]
    _, text = invoke(place, "--help")
    assert ("on this machine," in text, "in a Kubernetes cluster" in text) == (place.is_local, not place.is_local)
    others = [name for names in place.other_commands.values() for name in names]
    assert sorted([*place.everyday_commands, *others]) == sorted(ROOTS[program].commands)
    for name, command in ROOTS[program].commands.items():
        assert name in text
        assert (command.help[:25] in text) == (name in place.everyday_commands)


@pytest.mark.parametrize("page", [ClusterPage, MachinePage])
def test_main_page_is_complete_without_importing_a_command(page) -> None:
    loaded, unloaded = (CliRunner().invoke(build_app(page, names), ["--help"]).output for names in (COMMANDS, ()))
    assert unloaded == loaded


def test_every_command_and_every_replaced_text_has_a_place() -> None:
    assert [name for name in COMMANDS if not CLUSTER.has_command(name) and not MACHINE.has_command(name)] == []
    keys = set()
    for page, command in list_pages(ROOTS[MACHINE.program]).items():
        names = {name for parameter in command.params for name in (parameter.name, parameter.opts[0])}
        keys |= {page, *names, *(f"{page} {name}" for name in names)}
    assert {*MACHINE.texts, *MACHINE.hidden_options} - keys == set()


@pytest.mark.parametrize("arguments", ["-n a list", "list -n a", "status x --context b", "checkpoints list x -n a"])
def test_options_of_a_cluster_name_the_other_program(arguments: str) -> None:
    code, text = invoke(MACHINE, *arguments.split())
    assert code == 2 and "write `kubectl deepseek` instead" in text


def test_command_of_the_other_place_names_its_program() -> None:
    assert "`kubectl deepseek doctor`" in invoke(MACHINE, "doctor")[1]
    assert "`deepseekjob chat DIRECTORY`" in invoke(CLUSTER, "chat", "x")[1]


def test_completion_offers_only_what_works_in_a_cluster() -> None:
    root = ROOTS[CLUSTER.program]
    offered = "\n".join([*complete(root, [""]), *complete(root, ["run", "--"])])
    assert "finetune\t" in offered and "--nodes\t" in offered and not re.search(r"^(chat|--local)\t", offered, re.M)


@pytest.mark.parametrize("name", EQUIVALENTS)
def test_command_of_another_tool_names_its_equivalent(name: str) -> None:
    place = MACHINE if CLUSTER.has_command(name) else CLUSTER
    code, text = invoke(place, name, "my-job")
    assert code == 2 and f"{place.program} {EQUIVALENTS[name]}" in text
