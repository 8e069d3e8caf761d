"""Text from a job cannot give commands to the terminal."""

import io
import re

import pytest
from rich.table import Table
from rich.text import Text

from ciuic_api.pod_log import LogLine
from ciuic_cli.commands.logs import LinePrinter
from ciuic_cli.common.console import create_console

ATTACK = "a\x1b]52;c;ZXZpbA==\x07\x1b]8;;http://evil\x1b\\b\x1b]8;;\x1b\\\x1b[2J\x9b2J\x1bP+q\x1b\\\x1b\x1b[0m[2Jc"


def list_controls(text: str) -> set[str]:
    return {character for character in re.sub(r"\x1b\[[0-9;]*m|\n", "", text) if not character.isprintable()}


def test_console_prints_only_its_own_colors() -> None:
    console = create_console(file=(output := io.StringIO()), force_terminal=True)
    table = Table(ATTACK)
    table.add_row(Text(ATTACK, style="red"))
    console.print(ATTACK, table, Text.from_ansi(ATTACK))
    assert not list_controls(output.getvalue())


@pytest.mark.parametrize("records", [False, True])
def test_piped_log_has_no_controls(capsys: pytest.CaptureFixture[str], records: bool) -> None:
    LinePrinter(records=records).print_lines([LogLine(0.0, 1, 0, 0, ATTACK)])
    printed = capsys.readouterr().out
    assert printed.endswith("c\n") and not list_controls(printed)
