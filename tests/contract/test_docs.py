"""Checks the commands, links and YAML samples in the documentation."""

import ast
import re
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest
import typer.main
import yaml

from ciuic_api.spec.job import JobSpec
from tests.support import ROOT
from tests.support.cli_apps import app, machine_app
from tests.support.documentation import SAMPLES, TEXTS, complete_spec, extract_script

GUIDES = sorted({Path(page).name for page in TEXTS if page.startswith(("docs/guides/", "docs/zh/guides/"))})
MAX_WORDS = 1500
SAMPLE_IDS = [
    f"{page}-{number}" for page, samples in groupby(SAMPLES, itemgetter(0)) for number, _ in enumerate(samples, 1)
]


@pytest.mark.parametrize(("page", "sample"), SAMPLES, ids=SAMPLE_IDS)
def test_yaml_sample_is_valid(page: str, sample: dict[str, Any]) -> None:
    JobSpec.model_validate(complete_spec(sample))


def anchors(text: str) -> set[str]:
    """Return the link anchors that GitHub generates for the headings of a Markdown page."""
    return {
        re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        for heading in re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    }


@pytest.mark.parametrize("page", TEXTS)
def test_relative_links_resolve(page: str) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", TEXTS[page]):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = (ROOT / page).parent / path if path else ROOT / page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target.read_text()), link


@pytest.mark.parametrize("page", [page for page in TEXTS if page.startswith(("docs/guides/", "docs/scripts/"))])
def test_page_for_users_is_short(page: str) -> None:
    """Words in code blocks count, but the borders of tables do not."""
    words = [word for word in TEXTS[page].split() if re.search(r"\w", word)]
    assert len(words) <= MAX_WORDS, f"{page} has {len(words)} words. Move its rare cases to docs/reference."


def test_pages_that_the_product_names_exist() -> None:
    """Messages, docstrings and the chart send readers to pages, which a merge of pages can remove."""
    products = ("agent", "api", "charts", "cli", "deploy", "operator", "rank", "store", "trainer_image")
    suffixes = (".py", ".js", ".yaml", ".tpl", ".txt")
    links = {
        (str(file.relative_to(ROOT)), page, anchor)
        for product in products
        for file in (ROOT / product).rglob("*")
        if file.suffix in suffixes
        for page, anchor in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", file.read_text())
    }
    assert links
    for file, page, anchor in sorted(links):
        assert (ROOT / page).exists(), f"{file} names {page}"
        assert not anchor or anchor in anchors((ROOT / page).read_text()), f"{file} names {page}#{anchor}"


def list_functions(file: Path) -> set[str]:
    """Return the names of a module's functions, and those of its methods as `Class.method`."""
    names = set()
    for node in ast.parse(file.read_text()).body:
        if isinstance(node, ast.ClassDef):
            names |= {f"{node.name}.{child.name}" for child in node.body if hasattr(child, "name")}
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            names.add(node.name)
    return names


def test_tour_of_the_code_links_to_functions_that_exist() -> None:
    links = re.findall(r"\[`([\w.]+)`\]\(\.\./\.\./(\S+?\.py)\)", TEXTS["docs/design/index.md"])
    assert len(links) > 30
    assert [name for name, path in links if name not in list_functions(ROOT / path)] == []


def parse_outline(page: str) -> list[str]:
    """Return the heading levels and the code blocks of a page, in order."""
    return re.findall(r"^#+(?= )|^ *```.*?^ *```$", TEXTS[page], re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("guide", GUIDES)
def test_chinese_guide_has_the_same_headings_and_code(guide: str) -> None:
    assert parse_outline(f"docs/zh/guides/{guide}") == parse_outline(f"docs/guides/{guide}")


def test_chinese_pages_have_the_commands_that_are_run_from_the_english_ones() -> None:
    assert extract_script("docs/quick-start.md")
    for page in ("quick-start.md", *(f"guides/{guide}" for guide in GUIDES)):
        assert extract_script(f"docs/zh/{page}") == extract_script(f"docs/{page}"), page


def test_guide_shows_the_sweep_that_is_run() -> None:
    assert (ROOT / "deploy/examples/sweep.py").read_text() in TEXTS["docs/guides/python.md"]


def test_guide_shows_the_manifest_with_the_tricks() -> None:
    _, _, manifest = (ROOT / "deploy/examples/article-tricks.yaml").read_text().partition("\n")
    assert manifest in TEXTS["docs/guides/articles.md"]


@pytest.mark.parametrize("program", ["kubectl deepseek", "deepseekjob"])
def test_documented_cli_options_exist(program: str) -> None:
    commands = vars(typer.main.get_command(machine_app if program == "deepseekjob" else app))["commands"]
    texts = [text.replace("\\\n", " ") for text in TEXTS.values()]  # Join continued lines.
    documented = [line for text in texts for line in re.findall(rf"(?m)(?:^|`|\| ){program} ([^`#|&\n]+)", text)]
    assert len(documented) > 10
    for line in documented:
        name, *arguments = re.sub(r"^-n \S+ ", "", line).partition(" -- ")[0].split()
        command = commands[name]
        if arguments and hasattr(command, "commands"):
            command = command.commands.get(arguments[0], command)
        options = {option for entry in command.params if not entry.hidden for option in entry.opts} | {"--help", "--"}
        assert {word.partition("=")[0] for word in arguments if word.startswith("-")} <= options, line


def test_documented_image_tags_match_the_chart_version() -> None:
    chart = yaml.safe_load((ROOT / "charts/deepseekjob/Chart.yaml").read_text())
    tags = [tag for text in TEXTS.values() for tag in re.findall(r"/ml/deepseek-train:([\w.]+)", text)]
    tags += [tag for text in TEXTS.values() for tag in re.findall(r"charts/deepseekjob --version ([\w.]+)", text)]
    assert len(tags) > 4 and {*tags} == {chart["appVersion"]}
