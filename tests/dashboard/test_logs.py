"""Tests the log view and the failure page in Chromium with synthetic jobs."""

from unittest.mock import Mock
from urllib.parse import urljoin

import pytest
from msgspec.structs import replace
from playwright.sync_api import Page, expect

from ciuic_api import records
from ciuic_api.pod_log import RECORDED_ERROR_NOTE
from ciuic_api.wire.messages import MAX_OUTPUT_LINE_CHARACTERS
from ciuic_cli.dashboard import logs, runs
from deepseekjob.cluster.kube import JOBS
from deepseekjob.cluster.records import read_failures
from deepseekjob.errors import ClientError
from tests.support.fakes.sample_cluster import MARKUP, SUSPECT
from tests.support.fakes.sample_pod import SamplePod

pytestmark = pytest.mark.suite("pods")

DELETED = "runs/research/research~sweep-1e-3"
LOGS = "research/sweep-1e-4/logs"
ROWS = "#log > div:not(.boundary)"


@pytest.fixture
def pod(cluster, monkeypatch):
    return SamplePod(cluster, monkeypatch)


def search(page, text):
    page.get_by_role("searchbox").fill(text)
    page.keyboard.press("Enter")


def check_layout(page, screenshots, name):
    """Save the page on a phone and on a desktop in both languages. It must not be wider than the window."""
    for language in ("en", "zh"):
        for width in (390, 1400):
            page.set_viewport_size({"width": width, "height": 900})
            page.screenshot(path=screenshots / f"{name}-{language}-{width}.png", full_page=True)
            assert page.evaluate("document.documentElement.scrollWidth") == width
        page.dispatch_event("#language", "click")


def record_incident(cluster, incident):
    failures = records.Failures((incident,))
    path = f"{JOBS}/namespaces/research/{records.RECORD_PLURAL}/moe-236b.{records.RecordKind.FAILURES}"
    cluster.objects[path] = records.build_record("research", *["moe-236b"] * 2, records.RecordKind.FAILURES, failures)


def is_in_box(row):
    """Return whether a row of a log is in the part to which its box is scrolled."""
    return row.evaluate("""(row) => {
      const [inner, outer] = [row, row.parentElement].map((element) => element.getBoundingClientRect());
      return inner.top >= outer.top - 1 && inner.bottom <= outer.bottom + 1;
    }""")


def test_complete_log_has_all_attempts(page: Page, url: str) -> None:
    for route in (f"{url}research/sweep-1e-4/logs", url.removesuffix("jobs/") + f"{DELETED}/logs"):
        page.goto(route)
        if DELETED not in route:
            page.get_by_role("link", name="Complete log").click()
        expect(page.locator(".boundary")).to_contain_text(["Attempt 1", "Attempt 2"])
        page.get_by_role("link", name="Last", exact=True).click()
        expect(page.locator("pre.log")).to_contain_text("attempt 2 step 1499")


def test_quiet_rank_shows_its_long_line_and_follows_a_progress_bar(page, url, pod, screenshots):
    long_line = "word " * 1000 + "last"
    pod.print(f"[rank 1] {long_line}", "[rank 1] 1% (updating)", *["[rank 0] loud"] * 5000)
    page.goto(f"{url}{LOGS}/1")
    expect(page.locator(ROWS)).to_have_text(["[agent] started", long_line, "1%"])
    expect(page.locator(".log-notes")).to_contain_text("The complete log also has earlier lines")
    pod.print("[rank 1] 100%")
    expect(page.locator(ROWS)).to_have_text(["[agent] started", long_line, "100%"])
    check_layout(page, screenshots, "log-newest")


def test_search_covers_all_attempts_and_stays(page, url, pod, screenshots):
    pod.print(f"[rank 0] Step 1499 {MARKUP}", *["[rank 0] other"] * 5000)
    page.goto(url + LOGS)
    search(page, "step 1499")
    stored = ["attempt 1 step 1499", "attempt 2 step 1499"]
    expect(page.locator(ROWS)).to_have_text([*stored, f"Step 1499 {MARKUP}"])
    expect(page.locator("#log mark")).to_have_text(["step 1499", "step 1499", "Step 1499"])
    check_layout(page, screenshots, "log-search")
    page.fill("#rank", "1")
    page.keyboard.press("Enter")
    expect(page.locator(ROWS)).to_have_text(stored)
    pod.print("[rank 1] step 1499 again")
    page.get_by_role("button", name="Search").click()
    expect(page.locator(ROWS)).to_have_text([*stored, "step 1499 again"])
    search(page, "t (?token=")
    expect(page.get_by_text("No line that was read contains this text")).to_be_visible()
    search(page, "attempt")
    page.get_by_role("link", name="Later").click()
    expect(page.locator(ROWS)).to_have_count(1000)
    page.reload()
    expect(page.locator(ROWS)).to_have_count(1000)
    expect(page.get_by_role("searchbox")).to_have_value("attempt")


def test_last_page_follows_the_pod_without_the_store(page, url, pod, monkeypatch):
    page.goto(f"{url}{LOGS}/0?page=last")
    expect(page.locator(ROWS)).to_have_count(1001)
    monkeypatch.setattr(logs, "JobLog", None)
    pod.print("[rank 0] new")
    expect(page.locator(ROWS).last).to_have_text("new")
    assert page.locator(ROWS).count() == 1002 and is_in_box(page.locator(ROWS).last)
    page.evaluate("document.getElementById('log').scrollTop = 0")
    pod.print(*["[rank 0] burst"] * 600)
    expect(page.locator("#log .alarm")).to_contain_text("Lines may be left out here.")
    assert is_in_box(page.locator(ROWS).first)


def test_search_says_what_it_has_not_read(page, url, pod, monkeypatch, screenshots):
    open_store = Mock(side_effect=ClientError('user "mei" cannot create pods in the namespace "research"'))
    monkeypatch.setattr(runs, "open_run_store", open_store)
    monkeypatch.setattr(logs, "READ_SECONDS", -1)
    page.goto(f"{url}{LOGS}/0?search=loss")
    expect(page.get_by_role("alert")).to_contain_text(["cannot create pods", "Later lines were not read"])
    check_layout(page, screenshots, "log-unread")
    for _ in range(2):
        with page.expect_response("**/api/operator"):
            pass
    assert open_store.call_count == 1, "polling must not open the store"


def test_failure_across_nodes_opens_at_the_traceback(page, url, cluster, screenshots):
    (incident,) = read_failures(cluster, cluster.get_job("moe-236b")).incidents
    steps = [f"\x1b[32mstep {step}\x1b(B\x1b[m" for step in range(45)]
    traceback = ["Traceback (most recent call last):", '  File "train.py", line 7', "\x1b[31mOSError\x1b[0m: stale"]
    output = (
        records.RankLines(SUSPECT, (*steps[:10], *traceback, *steps[10:])),
        records.RankLines(0, (*steps, "w" * MAX_OUTPUT_LINE_CHARACTERS)),
    )
    record_incident(cluster, replace(incident, evidence=replace(incident.evidence, pods=127, output=output)))
    page.goto(f"{url}research/moe-236b/failures/3")
    expect(page.locator(".stats")).to_contain_text(f"Rank {SUSPECT}on node gpu-064")
    expect(page.locator(".stack strong")).to_contain_text([f"Rank {SUSPECT}", "1,023 ranks"])
    expect(page.get_by_text("Only 127 of 128 pods sent diagnostics.")).to_be_visible()
    suspect, waiting = (box.locator("div") for box in page.locator("pre.log").all())
    assert suspect.all_inner_texts()[9:13] == ["step 9", *traceback[:2], "OSError: stale"]
    assert [is_in_box(suspect.nth(index)) for index in (8, 10, 12)] == [False, True, True]
    assert is_in_box(waiting.last) and waiting.last.inner_text().endswith("w…")
    check_layout(page, screenshots, "failure-nodes")
    page.get_by_role("link", name="Current log").first.click()
    expect(page.get_by_role("heading", name="moe-236b-64-0")).to_be_visible()


def test_search_finds_any_text_in_a_very_long_line(page, url, pod):
    line = "x" * 200_000 + " ".join(f"id{number:05d}z" for number in range(6000))
    pod.print(f"[rank 0] {line}")
    page.goto(f"{url}{LOGS}/0?search=id01672z")
    expect(page.locator("#log mark")).to_have_text(["id01672z"])
    search(page, "x")
    expect(page.locator("#log mark")).to_have_count(1000)
    assert page.locator(ROWS).all_text_contents() == [line]


def test_failure_is_explained_in_chinese_with_code_and_a_marked_record(page, url, cluster, screenshots):
    (incident,) = read_failures(cluster, cluster.get_job("moe-236b")).incidents
    output = (records.RankLines(SUSPECT, ("use `rich`", RECORDED_ERROR_NOTE, "Traceback (most recent call last):")),)
    problem = incident.problem | {"cause": f"Set `{MARKUP}`, not `a' or `b'.".ljust(2000)}  # The longer cause wins.
    record_incident(cluster, replace(incident, problem=problem, evidence=replace(incident.evidence, output=output)))
    page.goto(f"{url}research/moe-236b")
    expect(page.locator(".incidents code")).to_have_text([MARKUP])
    page.click("#language")
    explanation = page.request.get(urljoin(url, "/static/reasons.json")).json()[problem["reason"]]["cause"]["zh"]
    expect(page.locator(".incidents")).to_contain_text(explanation.replace("`", ""))
    page.screenshot(path=screenshots / "failure-card-zh.png", full_page=True)
    page.locator(".incidents a").first.click()
    expect(page.locator(".lead")).to_have_text(f"Set {MARKUP}, not `a' or `b'.")
    expect(page.locator("pre.log div")).to_contain_text(["use `rich`", "以下是 agent 记录的异常", "Traceback"])
