"""A Chromium browser for the dashboard tests. Run them with `make test SUITE=pods`."""

import asyncio
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from ciuic_cli.dashboard.server import Dashboard, start_server
from tests.support.browsers import launch_browser
from tests.support.fakes.sample_cluster import SampleCluster, attach_store
from tools.localcluster.layout import Layout
from tools.processes.waiting import GUARD_SECONDS


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    expect.set_options(timeout=1000 * GUARD_SECONDS)
    with launch_browser() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """Open a page. The test fails if a script throws, violates the security policy or contacts another host."""
    problems: list[str] = []
    with browser.new_context(viewport={"width": 1440, "height": 900}, locale="en-US") as context:
        page = context.new_page()
        page.set_default_timeout(1000 * GUARD_SECONDS)
        page.on("pageerror", lambda error: problems.append(f"{error.stack}"))
        page.on("console", lambda log: None if "Failed to load resource" in log.text else problems.append(log.text))
        page.on("request", lambda sent: None if sent.url.startswith("http://127.0.0.1:") else problems.append(sent.url))
        yield page
    assert problems == []


@pytest.fixture(scope="session")
def screenshots() -> Path:
    """Return the directory for screenshots, which SCREENSHOTS overrides."""
    directory = Path(os.environ.get("SCREENSHOTS") or Layout.from_environment().cache / "screenshots")
    directory.mkdir(parents=True, exist_ok=True)
    return directory


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SampleCluster:
    cluster = SampleCluster()
    attach_store(cluster, tmp_path, monkeypatch)
    return cluster


@pytest.fixture
def url(cluster: SampleCluster, page: Page) -> Iterator[str]:
    """Serve the dashboard in a thread, give the page its token, and return the prefix of the job routes."""
    loop = asyncio.new_event_loop()
    dashboard = Dashboard(cluster)
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    runner, base = asyncio.run_coroutine_threadsafe(start_server(dashboard, 0), loop).result()
    page.goto(base + dashboard.launch_path)
    page.wait_for_selector("table")
    assert dashboard.token not in page.url
    yield f"{base}/#/jobs/"
    asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()
