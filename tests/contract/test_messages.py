"""Checks that the first lines of messages use the user's terms, and that problems have remedies."""

import ast
from collections.abc import Iterator
from pathlib import Path

from ciuic_api.reasons import Entry, Reason
from ciuic_api.signatures import SIGNATURES, Signature
from ciuic_api.status.waits import WaitKind
from ciuic_operator import planner
from tests.support import ROOT
from tests.support.internal_terms import find_internal_term
from tests.unit.operator.planner_cases.catalog import CASES

MESSAGE_SOURCES = (
    "operator/ciuic_operator/outputs/alerts",
    "operator/ciuic_operator/model",
    "operator/ciuic_operator/watchdog",
    "operator/ciuic_operator/planner",
    "cli/ciuic_cli/views",
)


def list_phrases(file: Path) -> Iterator[str]:
    """Yield the strings of a module that have several words, except docstrings.

    Each placeholder becomes the digit 1.
    """
    nodes = list(ast.walk(ast.parse(file.read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        text = ""
        if isinstance(node, ast.JoinedStr):
            text = "".join(str(part.value) if isinstance(part, ast.Constant) else "1" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            text = node.value
        if " " in text:
            yield text


def test_message_templates_have_no_internal_terms() -> None:
    files = [file for source in MESSAGE_SOURCES for file in (ROOT / source).rglob("*.py")]
    assert [(file.name, text) for file in files for text in list_phrases(file) if find_internal_term(text)] == []


def test_catalog_has_no_internal_terms() -> None:
    texts = [*Reason, *(kind.subject for kind in WaitKind)]
    entries: list[Entry | Signature] = [*(reason.entry for reason in Reason), *SIGNATURES]
    for entry in entries:
        texts += [*entry.cause, *(entry.remedy or ())]
    assert [text for text in texts if find_internal_term(text)] == []


def test_planned_messages_have_no_internal_terms() -> None:
    statuses = [planner.plan(case.world).status for case in CASES]
    texts = [text for status in statuses for text in (status.message, *(entry.describe() for entry in status.warnings))]
    assert [text for text in texts if find_internal_term(text)] == []
