"""Builds the documentation site and tests its search and layout in Chromium."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.support import ROOT
from tools.processes.waiting import GUARD_SECONDS

pytestmark = pytest.mark.suite("pods")

ANSWERS = {
    "requirements.txt": "guides/run/",
    "upload code": "guides/run/",
    "sweep": "guides/run/",
    "mount dataset": "guides/images-and-data/",
    "cancel job": "guides/manage-jobs/",
    "delete job": "guides/manage-jobs/",
    "shell": "guides/manage-jobs/",
    "ssh": "guides/manage-jobs/",
    "slurm": "guides/own-script/",
    "CUDA out of memory": "guides/diagnose/",
}
"""The guide that answers each search."""
FIND_CLIPPED = """() => {
  const article = document.querySelector("article");
  const isClipped = (element) => element.getBoundingClientRect().right > article.getBoundingClientRect().right + 1;
  const isBroken = (name) => new Set([...name.getClientRects()].map((line) => line.top)).size > 1;
  const names = article.querySelectorAll("li > strong:first-child > code, td:first-child > code");
  return [...[...article.querySelectorAll("li, td, code")].filter(isClipped), ...[...names].filter(isBroken)]
    .map((element) => element.textContent);
}"""
"""Returns the text that extends beyond the column, and the field names that take more than one line."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Build and serve the site, and return its URL."""
    directory = tmp_path_factory.mktemp("site")
    build = [sys.executable, "-m", "mkdocs", "build", "--site-dir", str(directory)]
    subprocess.run(build, cwd=ROOT, check=True, timeout=GUARD_SECONDS)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=directory)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def search(page: Page, query: str) -> list[str]:
    """Enter a query in the search box, and return the paths of the pages found, best first."""
    box = page.get_by_role("textbox", name="Search")
    summary = page.locator(".md-search-result__meta")
    # Typing key by key would also show the results for each prefix.
    for text, response in (("", "Type to start searching"), (query, "matching document")):
        box.fill(text)
        box.press("End")  # The site starts a search when a key is released.
        expect(summary).to_contain_text(response)
    paths = page.locator(".md-search-result__item > a:first-child").evaluate_all("all => all.map((a) => a.pathname)")
    return [path.removeprefix("/") for path in paths]


def test_search_finds_the_guide_among_the_first_three_results(page: Page, site: str) -> None:
    page.goto(site)  # Each visit builds the search index again, so the queries share one.
    results = {query: search(page, query)[:3] for query in ANSWERS}
    assert {query: paths for query, paths in results.items() if ANSWERS[query] not in paths} == {}


def test_chinese_search_finds_the_whole_word_in_a_chinese_guide_first(page: Page, site: str) -> None:
    page.goto(site)
    for query in ("检查点", "卡死"):
        assert search(page, query)[0].startswith("zh/guides/"), query
        highlighted = page.locator(".md-search-result__item").first.locator("mark").all_text_contents()
        assert query in "".join(highlighted).replace("\u200b", "")


def test_api_reference_fits_the_page(page: Page, site: str, screenshots: Path) -> None:
    page.goto(f"{site}reference/api/#spec")
    expect(page.locator("li > strong:first-child > code", has_text="ranksPerNode").first).to_be_visible()
    page.screenshot(path=screenshots / "docs-api.png")
    assert page.evaluate(FIND_CLIPPED) == []
