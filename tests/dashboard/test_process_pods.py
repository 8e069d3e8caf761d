"""Watches a job with the longest name, with a real API server, operator and store, and real agents as processes."""

import asyncio
import json
import os
import re
import shlex
import signal
import sys
import threading
from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from ciuic_api.stored_status import pack_status
from tests.component.operator import conftest as component
from tests.dashboard.layout import LONG_NAME, check_widths
from tests.support.browsers import run_dashboard
from tests.support.cluster.commands import bind_command
from tests.support.cluster.jobs import wait_until
from tools.processes.kubelet import Pods
from tools.processes.s3_server import S3Server
from tools.processes.waiting import GUARD_SECONDS

pytestmark = pytest.mark.suite("pods")
api = component.api
account = component.account
operator = component.operator
job = component.job

SCRIPT = """
import os, pathlib, sys, time
from ciuic import progress

directory, label, rank = pathlib.Path(os.environ["TEST_DIRECTORY"]), sys.argv[1], os.environ["RANK"]
(directory / f"pid-{rank}").write_text(str(os.getpid()))
step = 0 if os.environ["CIUIC_ATTEMPT"] == "1" else 8
while not (directory / "finish").exists():
    time.sleep(0.25)
    step += 1
    progress.step(step, loss=1 / step)
    (directory / f"step-{os.environ['CIUIC_ATTEMPT']}").open("a").write(f"{step}\\n")
(directory / "output").mkdir(exist_ok=True)
(directory / "output" / "model").write_text(label)
"""
"""A later attempt resumes from step 8."""
STARTS_OVER = """
import os, pathlib, time
from ciuic import progress

for step in range(1, 9):
    time.sleep(0.4)
    progress.step(step, loss=1 / step)
output = pathlib.Path(os.environ["TEST_DIRECTORY"], "output")
output.mkdir(exist_ok=True)
(output / "model").write_text(os.environ["CIUIC_ATTEMPT"])
raise RuntimeError("It fails each time.")
"""


@pytest.fixture
def run_async():
    """Return a function that starts a coroutine in another thread, because Playwright has this one's event loop."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    yield lambda coroutine: asyncio.run_coroutine_threadsafe(coroutine, loop)
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture
def s3(tmp_path, monkeypatch):
    server = S3Server(tmp_path / "s3")
    server.start()
    for name, value in (server.environment() | {"CIUIC_TRUSTED_STORES": server.endpoint}).items():
        monkeypatch.setenv(name, value)
    yield server
    server.stop()


@pytest.fixture
def store(s3):
    return {"path": f"s3://{s3.bucket}/runs", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}


@pytest.fixture
def root(page, job, operator, run_async, store):
    """Start the operator and the dashboard, and return the prefix of the routes."""
    job.name = LONG_NAME
    job.labels = {}
    run_async(operator.start()).result(GUARD_SECONDS)
    options = ("-n", job.namespace, "--store", store["path"], "--store-endpoint", store["s3"]["endpoint"])
    with run_dashboard(job.api.kubeconfig, *options) as link:
        page.goto(link)
        page.wait_for_selector(".empty .command")
        yield f"{link.partition('#')[0]}#/"


@pytest.fixture
def work(tmp_path):
    """Return the directory of the script's files."""
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


@pytest.fixture
def start_script(job, s3, store, run_async, tmp_path, work):
    """Return a function that applies the job and runs its pods. The pods of an earlier call are lost."""
    with ExitStack() as running:

        def start(label, script=SCRIPT, **spec):
            running.close()
            job.kubectl("delete", "pods", "--all", "--grace-period=0", "--force")
            (tmp_path / label).mkdir()
            pods = Pods(job, tmp_path / label, s3.environment() | {"TEST_DIRECTORY": str(work)}, None)
            command = [sys.executable, "-u", "-c", script, label]
            spec.setdefault("checkpoint", store | {"directory": str(work / "output")})
            job.apply(nodes=1, command=command, **spec)
            running.callback(pods.stop)
            running.callback(lambda: run_async(asyncio.sleep(0)).result(GUARD_SECONDS))  # The cancellation comes first.
            running.callback(run_async(pods.run()).cancel)

        yield start


def download(page, job, destination):
    """Run the command that the page shows, and return the file that the script has written."""
    _, _, *arguments = shlex.split(page.locator("#download code").inner_text())
    bind_command(sys.executable, job.api.kubeconfig)("-m", "ciuic_cli", *arguments, str(destination))
    (model,) = destination.rglob("model")
    return model.read_text()


def test_deleted_pod_results_and_a_reused_name(page, root, job, start_script, tmp_path, work, screenshots):
    address = f"{root}jobs/{job.namespace}/{LONG_NAME}"
    start_script("first")
    wait_until("the script trains", lambda: job.status().get("progress", {}).get("step", 0) > 40)
    job.kubectl("delete", "pods", "--all", "--wait=false")
    wait_until("the job recovers", lambda: any("lostSteps" in each for each in job.status().get("failureHistory", ())))
    last_step = int((work / "step-1").read_text().split()[-1])
    page.goto(f"{address}/failures/1")
    lost = page.locator(".stat", has_text="Lost steps")
    expect(lost.locator(".note")).to_contain_text("failed after step")
    # SIGTERM can come between the report of a step and its line in the file.
    assert lost.locator("dd > div").all_inner_texts() in [
        [str(step - 8), f"failed after step {step}"] for step in (last_step, last_step + 1)
    ]
    check_widths(page, screenshots, "deleted-pod")

    page.goto(address)
    (work / "finish").touch()
    expect(page.locator(".heading .pill")).to_have_text("Complete")
    assert download(page, job, tmp_path / "complete") == "first"
    check_widths(page, screenshots, "complete")

    job.kubectl("delete", "dsj", LONG_NAME)
    (work / "finish").unlink()
    (work / "output" / "model").unlink()
    start_script("second")
    expect(page.locator(".heading .pill")).to_have_text("Running")
    expect(page.locator(".heading")).to_contain_text("Attempt 3")
    expect(page.locator(".stat", has_text="Restarts")).to_contain_text("earlier jobs")
    check_widths(page, screenshots, "reused")

    (work / "finish").touch()
    expect(page.locator(".heading .pill")).to_have_text("Complete")
    page.goto(f"{root}runs/{job.namespace}")
    page.locator(".name[href^='#/runs/']").click()
    assert download(page, job, tmp_path / "deleted") == "first"
    check_widths(page, screenshots, "deleted")


def test_stopped_rank_is_not_healthy(page, root, job, start_script, work, screenshots):
    start_script("only", ranksPerNode=2, launchMode="PerRank")
    wait_until("the script trains", lambda: job.status().get("progress", {}).get("step", 0) > 8)
    os.kill(int((work / "pid-1").read_text()), signal.SIGSTOP)
    page.goto(f"{root}jobs/{job.namespace}/{LONG_NAME}")
    expect(page.locator("#rank-1")).to_have_attribute("title", "Rank 1: Stalled")
    expect(page.locator("#rank-0")).to_have_attribute("title", "Rank 0: Healthy")
    check_widths(page, screenshots, "stopped-rank")


def test_job_that_cannot_start_says_what_it_needs_and_when_it_tries_again(page, root, job, screenshots):
    job.apply(nodes=1, resources={"requests": {"cpu": "64"}}, scheduling={"releaseAfterSeconds": 1})
    (pod,) = wait_until("the pod exists", job.pods)
    job.mark_unschedulable(pod)
    page.goto(f"{root}jobs/{job.namespace}/{LONG_NAME}")
    expect(page.locator("#requests")).to_contain_text("cpu 64")
    job.api.kubectl(*shlex.split(page.locator("#requests .command code").inner_text())[1:])
    check_widths(page, screenshots, "unschedulable")

    # A first backoff would be too short for the page to show it, so the job has released its pods often before.
    status = job.status()
    status["internal"]["release"] = {"count": 20, "generation": 1}
    job.kubectl(
        "patch",
        "dsj",
        LONG_NAME,
        "--subresource=status",
        "--type=merge",
        "-p",
        json.dumps({"status": pack_status(status)}),
    )
    job.bind(pod, "node")
    waiting = {"reason": "CreateContainerConfigError", "message": 'secret "hub-token" not found'}
    container = {"name": "trainer", "image": "a", "imageID": "", "ready": False, "restartCount": 0}
    patch = {"status": {"containerStatuses": [container | {"state": {"waiting": waiting}}]}}
    job.kubectl("patch", "pod", pod, "--subresource=status", "-p", json.dumps(patch))
    banner = page.locator(".banner.bad")
    expect(banner).to_contain_text(re.compile("tries again at .*At the last try: .*hub-token.*deepseek restart"))
    assert job.status()["internal"]["release"]["count"] == 21
    check_widths(page, screenshots, "released")
    page.goto(f"{root}jobs/{job.namespace}")
    expect(page.locator(".cause")).to_contain_text("tries again at")


def test_job_names_the_job_that_it_waits_for(page, root, job, store, screenshots):
    def apply(name, earlier=None):
        job.name = name
        source = f"{store['path']}/{job.namespace}/{earlier}/results/"
        job.apply(nodes=1, checkpoint=store, datasets=[{"source": source, "path": "/input/"}] if earlier else [])

    apply(LONG_NAME)
    apply("evaluate", LONG_NAME)
    apply("egg", "hen")
    apply("hen", "egg")
    waiting, blocked = (page.locator("tr", has=page.locator(".name", has_text=name)) for name in ("evaluate", "egg"))
    expect(waiting).to_contain_text(re.compile(f"Pending.*WaitingForJob.*Waiting for job {LONG_NAME}"))
    expect(blocked).to_contain_text(re.compile("Cannot start.*EarlierJobBlocked.*job hen"))
    expect(page.get_by_role("button", name="Needs attention 2")).to_be_visible()
    check_widths(page, screenshots, "pipeline")
    for name, banner in (("evaluate", ".banner.info"), ("egg", ".banner.bad")):
        page.goto(f"{root}jobs/{job.namespace}/{name}")
        expect(page.locator(banner, has_text="Job")).to_be_visible()
        check_widths(page, screenshots, name)


@pytest.mark.parametrize(("code", "state"), [(0, "Complete"), (3, "Failed")])
def test_job_that_only_prints_offers_no_download(page, root, job, store, start_script, screenshots, code, state):
    watchdog = {"exitCodeRules": [{"codes": [3], "action": "Fail"}]}
    start_script("only", script=f"print('Hello.'); raise SystemExit({code})", checkpoint=store, watchdog=watchdog)
    page.goto(f"{root}jobs/{job.namespace}/{LONG_NAME}")
    expect(page.locator(".heading .pill")).to_have_text(state)
    expect(page.locator("#download")).to_contain_text("has stored no files")
    expect(page.locator("#download .command")).to_have_count(0)
    check_widths(page, screenshots, f"no-files-{code}")


def test_script_that_starts_over_shows_only_its_own_steps(page, root, job, start_script, screenshots):
    start_script("only", script=STARTS_OVER)
    wait_until("the third attempt has failed", lambda: job.status().get("restarts", {}).get("total") == 3)
    page.goto(f"{root}jobs/{job.namespace}/{LONG_NAME}")
    expect(page.locator(".stat", has_text="Stored checkpoint")).to_contain_text("checkpoint 10")
    expect(page.locator(".stat", has_text="Stored checkpoint").locator(".value")).to_have_text("step 8")
    expect(page.locator(".card", has_text="Lost time")).to_contain_text("Backoff")
    check_widths(page, screenshots, "starts-over")
    marks = page.evaluate("async () => (await import('/static/state.js')).state.data.history.checkpoints")
    assert {mark["step"] for mark in marks} == {8}
    page.goto(f"{root}jobs/{job.namespace}/{LONG_NAME}/failures/1")
    expect(page.locator(".steps")).to_contain_text("failed again")
    check_widths(page, screenshots, "starts-over-failure")
