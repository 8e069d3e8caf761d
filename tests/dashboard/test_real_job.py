"""Watches a real job on the local cluster through a hang, its recovery and an operator restart."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from deepseekjob.cluster import kube
from deepseekjob.cluster.records import read_history
from tests.e2e import conftest as e2e
from tests.support.browsers import run_dashboard
from tests.support.cluster import jobs
from tests.support.cluster.commands import Command
from tests.support.fakes.sample_cluster import MARKUP

pytestmark = pytest.mark.suite("pods")
kubeconfig = e2e.kubeconfig
kubectl = e2e.kubectl
helm = e2e.helm
deepseek = e2e.deepseek
chart = e2e.chart
s3 = e2e.s3
operator = e2e.operator
governed = e2e.governed

NAMESPACE = "research"
OTHER_NAMESPACE = "other-team"
STEPS = 280
HANG_STEP = 100
SCRIPT = f"""
import time
from ciuic import progress
for step in range(1, 6):
    time.sleep(1)
    progress.step(step, loss=1 / step, learning_rate=0.01)
time.sleep(2)
print({MARKUP!r})
raise SystemExit(3)
"""


@pytest.fixture
def viewer(operator: e2e.Operator, kubectl: Command, tmp_path: Path) -> Iterator[Path]:
    """Create two namespaces, and return the kubeconfig of a user who has only the `view` role in the first."""
    for namespace in (NAMESPACE, OTHER_NAMESPACE):
        kubectl("create", "namespace", namespace)
    try:
        kubectl("apply", "-n", NAMESPACE, "-f", "-", stdin=jobs.SECRET)
        kubectl("create", "serviceaccount", "viewer", "-n", NAMESPACE)
        binding = ("--clusterrole=view", f"--serviceaccount={NAMESPACE}:viewer")
        kubectl("create", "rolebinding", "viewer", "-n", NAMESPACE, *binding)
        config = json.loads(kubectl("config", "view", "--flatten", "--minify", "-o", "json").stdout)
        config["users"][0]["user"] = {"token": kubectl("create", "token", "viewer", "-n", NAMESPACE).stdout.strip()}
        (tmp_path / "kubeconfig").write_text(json.dumps(config))
        yield tmp_path / "kubeconfig"
    finally:
        kubectl("delete", "namespace", NAMESPACE, OTHER_NAMESPACE)


def test_hang_is_found_within_two_clicks(
    page: Page, viewer: Path, kubectl: Command, deepseek: Command, operator: e2e.Operator, screenshots: Path
) -> None:
    training = {"eval": {"everySteps": 50}, "checkpointEverySteps": 50, "snapshots": {"everySteps": 10}}
    body = jobs.tiny("tiny", "dashboard", STEPS, training=training)
    script = jobs.script("script", SCRIPT, nodes=1)
    del script["metadata"]["labels"]
    for namespace, manifest in (
        (NAMESPACE, body),
        (NAMESPACE, script),
        (OTHER_NAMESPACE, jobs.script("hidden", "", 1)),
    ):
        kubectl("apply", "-n", namespace, "-f", "-", stdin=manifest)
    job = jobs.TrainingJob(kubectl, NAMESPACE, "tiny", {})
    with run_dashboard(viewer, "tiny", "-n", NAMESPACE) as link:
        page.set_viewport_size({"width": 1280, "height": 860})
        page.goto(link)
        base = f"{link.partition('#')[0]}#/jobs"
        expect(page.locator(".grid .cell.healthy")).to_have_count(2)
        expect(page.locator("#chart-loss canvas")).to_be_visible()

        job.wait_step(HANG_STEP)
        deepseek("chaos", "lock", "tiny", "--rank", "1", "-n", NAMESPACE)
        page.goto(f"{base}/{NAMESPACE}")
        page.get_by_role("link", name="Hang · Rank 1").click()
        expect(page.locator("#suspect")).to_have_text("Rank 1")
        expect(page.locator(".stack.suspect")).to_contain_text("fault_injection.py")
        expect(page.locator(".stack:not(.suspect)")).to_contain_text("Rank 0")
        expect(page.locator(".heading .pill")).to_have_text("Recovered")
        expect(page.locator(".breakdown li")).to_have_count(7)
        page.screenshot(path=screenshots / "dashboard-failure.png")

        page.goto(f"{base}/{NAMESPACE}/tiny")
        job.wait_step(STEPS - 70)
        expect(page.locator(".incidents")).to_contain_text("Recovered in")
        for chart in ("loss", "learningRate", "gradientNorm", "tokensPerSecond"):
            expect(page.locator(f"#chart-{chart} canvas")).to_be_visible()
        page.mouse.move(0, 0)
        page.screenshot(path=screenshots / "dashboard-job.png", full_page=True)

        operator.scale(0)
        operator.scale(1)
        job.wait_state("Complete")
        cluster = kube.connect(viewer, None, NAMESPACE)
        history = jobs.wait_until(
            "the last step is recorded",
            lambda: found if (found := read_history(cluster, job.get())) and found.samples[-1].step == STEPS else None,
        )
        assert history.samples[0].step < HANG_STEP and [start.attempt for start in history.attempts] == [1, 2]
        kubectl("delete", "pods", "-n", NAMESPACE, "-l", "ciuic.io/job=tiny")
        page.reload()
        expect(page.locator("#chart-loss canvas")).to_be_visible()
        page.locator(".incidents a").click()
        expect(page.locator(".stack.suspect")).to_contain_text("fault_injection.py")

        page.goto(f"{base}/{NAMESPACE}/script")
        expect(page.locator("#chart-learningRate canvas")).to_be_visible()
        page.get_by_role("link", name="Inspect rank 0").click()
        expect(page.locator("pre.log")).to_contain_text(MARKUP)
        page.get_by_role("link", name="Current log").click()
        expect(page.locator("#log")).to_contain_text(MARKUP)
        assert page.evaluate("window.attacked") is None and page.locator("main img").count() == 0

        for route in ("*", OTHER_NAMESPACE, f"{OTHER_NAMESPACE}/hidden", f"{OTHER_NAMESPACE}/hidden/logs"):
            page.goto(f"{base}/{route}")
            page.reload()
            expect(page.get_by_role("alert")).to_contain_text("You do not have access")
            assert page.locator("table, .stats, #log").count() == 0
        assert kubectl("get", "deepseekjobrecords", "-n", OTHER_NAMESPACE, "-o", "name").stdout
        assert kubectl(
            "get", "deepseekjobrecords", "-n", OTHER_NAMESPACE, f"--kubeconfig={viewer}", check=False
        ).returncode
    job.delete()
    records = ("get", "deepseekjobrecords", "-n", NAMESPACE, "-o", "name")
    jobs.wait_until("the records are deleted with the job", lambda: "tiny" not in kubectl(*records).stdout)
