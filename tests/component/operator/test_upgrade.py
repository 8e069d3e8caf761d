"""Upgrades from the baseline commit and rolls back, with a real API server, real operators, real agents and running
jobs.

The target of the upgrade is the working tree plus new fields in the spec, the status and both wire messages, as a next
release would have. Both operators run with the permissions of the working tree. The upgrade starts from
BASELINE_COMMIT, or else from the recorded baseline.
"""

import ast
import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT, WORKLOADS
from tests.support.processes.live_job import LiveJob
from tools.baseline import read_baseline
from tools.processes import api_server
from tools.processes.api_server import ApiServer
from tools.processes.kubelet import Pods
from tools.processes.operator_process import grant, operator_process
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("components")

SOURCES = ("agent", "api", "operator", "rank", "store", "trainer_image")
# A factory that msgspec does not know keeps the field from being omitted as a default.
WIRE_FIELD = "next_field: int = msgspec.field(default_factory=lambda: 1)"
NEXT_FIELDS = (
    ("spec/job.py", "JobSpec", "next_feature: bool = False"),
    ("status/job.py", "TrainingProgress", "next_counter: int = 7"),
    ("wire/messages.py", "Report", WIRE_FIELD),
    ("wire/messages.py", "Directive", WIRE_FIELD),
    ("wire/agent_config.py", "AgentConfig", WIRE_FIELD),
)
PRINT_CRDS = """
import json
from tools import crd
items = [crd.custom_resource_definition(), crd.record_resource_definition(), crd.node_record_resource_definition()]
print(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
"""
STEPPING_SCRIPT = """
import itertools, os, sys, time
import ciuic.progress
with open(sys.argv[1], "a") as log:
    print(ciuic.__file__, file=log)
first_step = 1000 * int(os.environ["CIUIC_ATTEMPT"])
ciuic.progress.restored(first_step)  # A later start is progress, so no restart backs off.
for step in itertools.count(first_step + 1):
    time.sleep(0.2)
    ciuic.progress.step(step)
"""
REPORTING_SCRIPT = """
import os, runpy, sys
from pathlib import Path
from ciuic import progress
attempt, report_step = os.environ["CIUIC_ATTEMPT"], progress.step

def step(number):
    report_step(number)
    Path(".report").write_text(attempt)
    Path(".report").replace(f"report-{attempt}.txt")
    if Path(sys.argv[1]).with_name("finish").exists():
        sys.exit()

progress.step = step
runpy.run_path(sys.argv[2])
"""
"""Runs the loop in its second argument, leaves a result in each attempt, and ends when a file appears."""
TRAINER_ENVIRONMENT = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}


@dataclass(frozen=True)
class Release:
    directory: Path

    @property
    def environment(self) -> dict[str, str]:
        return {"PYTHONPATH": os.pathsep.join(str(self.directory / name) for name in SOURCES)}

    @property
    def stores_results_of_each_attempt(self) -> bool:
        return any("RESULT_MARK" in path.read_text() for path in (self.directory / "store").rglob("*.py"))

    @property
    def reads_found_files(self) -> bool:
        return "is_found" in (self.directory / "store/ciuic_store/parts.py").read_text()

    def apply_crds(self, api: ApiServer) -> None:
        crds = subprocess.check_output([sys.executable, "-c", PRINT_CRDS], env=self.environment, cwd=self.directory)
        api.kubectl("apply", "--server-side", "--force-conflicts", "-f", "-", stdin=json.loads(crds))


def copy_working_tree(directory: Path) -> Release:
    for name in (*SOURCES, "tools"):
        shutil.copytree(ROOT / name, directory / name)
    return Release(directory)


def check_out_baseline(directory: Path) -> Release:
    commit = os.environ.get("BASELINE_COMMIT") or read_baseline()[0]
    archive = subprocess.run(["git", "archive", commit, *SOURCES, "tools"], cwd=ROOT, capture_output=True)
    assert archive.returncode == 0, f"the baseline commit {commit} is not in this clone; run `git fetch --unshallow`"
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return Release(directory)


def build_next_release(directory: Path) -> Release:
    copy_working_tree(directory)
    for file, model, field in NEXT_FIELDS:
        path = directory / "api/ciuic_api" / file
        lines = path.read_text().splitlines(keepends=True)
        (node,) = [node for node in ast.parse("".join(lines)).body if getattr(node, "name", "") == model]
        lines.insert(node.end_lineno or 0, f"    {field}\n")
        path.write_text("".join(lines))
    return Release(directory)


class RunningJob:
    """A job in its own namespace. New pods get the agent of the release that `use_agent` has selected."""

    def __init__(self, api: ApiServer, directory: Path, environment: dict[str, str]) -> None:
        directory.mkdir()
        api.create_namespace(directory.name)
        self.job = LiveJob(api, directory.name)
        self.log = directory / "log"
        self._environment = environment
        self.pods = Pods(self.job, directory, environment, None)
        self.kubelet = asyncio.create_task(self.pods.run())

    def use_agent(self, release: Release) -> None:
        self._environment.update(release.environment)

    def list_warnings(self) -> list[str]:
        return [warning["reason"] for warning in self.job.status().get("warnings", ())]

    def set_run_policy(self, **fields: Any) -> None:
        self.job.kubectl("patch", "dsj/tiny", "--type=merge", "-p", json.dumps({"spec": {"runPolicy": fields}}))

    def kill_rank(self) -> int:
        """Kill a rank, and return the attempt that must follow."""
        attempt: int = self.job.status()["attempt"]
        os.kill(list(self.pods.agents.values())[-1].ranks()[-1], signal.SIGKILL)
        return attempt + 1

    async def wait_for_training(self, attempt: int) -> dict[str, Any]:
        status = await self.job.wait_for_status(f"attempt {attempt} runs", state="Running", attempt=attempt)
        step = status["progress"].get("step", 0)
        await eventually("it makes steps", lambda: self.job.status()["progress"].get("step", 0) > step, pause=0.2)
        return self.job.status()

    async def replace_agent(self, release: Release) -> dict[str, Any]:
        """Suspend and resume the job, and return its status in between."""
        self.set_run_policy(suspend=True)
        before = await self.job.wait_for_status("it is suspended", state="Suspended")
        self.use_agent(release)
        self.set_run_policy(suspend=False)
        return before

    async def resume_with_agent(self, release: Release) -> None:
        """Let another agent restore what the current one has stored."""
        before = await self.replace_agent(release)
        after = await self.wait_for_training(before["attempt"] + 1)
        assert after["checkpoints"]["restored"]["step"] == before["checkpoints"]["lastCommitted"]["step"] > 0


@pytest.fixture
def own_api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """Start an API server that no other test uses, because its CRDs are replaced."""
    with api_server.running(tmp_path_factory.mktemp("api")) as server:
        yield server


@pytest.fixture
def s3(tmp_path: Path) -> Iterator[S3Server]:
    server = S3Server(tmp_path / "s3")
    server.start()
    yield server
    server.stop()


@pytest.fixture
async def add_job(own_api: ApiServer, s3: S3Server, tmp_path: Path) -> AsyncIterator[Callable[[str], RunningJob]]:
    jobs: list[RunningJob] = []

    def add(name: str) -> RunningJob:
        jobs.append(RunningJob(own_api, tmp_path / name, s3.environment() | TRAINER_ENVIRONMENT))
        return jobs[-1]

    yield add
    for each in jobs:
        each.kubelet.cancel()
        each.pods.stop()
        print(each.job.status(), each.pods.log())


def describe_store(s3: S3Server) -> dict[str, Any]:
    return {"path": f"s3://{s3.bucket}/runs", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}


async def test_upgrade_and_rollback_restart_no_healthy_job_and_recover_killed_ranks(
    own_api: ApiServer, s3: S3Server, add_job: Callable[[str], RunningJob], tmp_path: Path
) -> None:
    old = check_out_baseline(tmp_path / "old")
    new = build_next_release(tmp_path / "new")
    script = tmp_path / "stepping.py"
    script.write_text(STEPPING_SCRIPT)
    reporting_script = tmp_path / "reporting.py"
    reporting_script.write_text(REPORTING_SCRIPT)
    old.apply_crds(own_api)
    healthy = add_job("healthy")
    faulty = add_job("faulty")
    saving = add_job("saving")
    reporting = add_job("reporting")

    with operator_process(grant(own_api), tmp_path / "operator") as operator:
        await operator.start(**old.environment)
        for each in (healthy, faulty, saving, reporting):
            each.use_agent(old)
        for each in (healthy, faulty):
            each.job.apply(command=[sys.executable, str(script), str(each.log)], watchdog={"restarts": {"max": 20}})
        counter = str(WORKLOADS / "saving_counter.py")
        arguments = {saving: [counter, os.devnull], reporting: [str(reporting_script), str(reporting.log), counter]}
        for each in (saving, reporting):
            each.job.apply(
                nodes=1,
                command=[sys.executable, *arguments[each]],
                checkpoint={"directory": str(tmp_path / f"{each.log.parent.name}-output"), **describe_store(s3)},
            )
            each.pods.has_own_directories = True
        for each in (healthy, faulty, saving, reporting):
            await each.wait_for_training(1)
        pod_uids = healthy.job.uids()

        # Helm applies the CRDs first, so the old operator sees fields that it does not know.
        new.apply_crds(own_api)
        await eventually("the new field is reported", lambda: "UnknownField" in faulty.list_warnings(), pause=0.2)
        patch = '{"status": {"progress": {"nextCounter": 42}}}'
        faulty.job.kubectl("patch", "dsj/tiny", "--subresource=status", "--type=merge", "-p", patch)
        status = await faulty.wait_for_training(faulty.kill_rank())
        assert status["progress"]["nextCounter"] == 42

        await operator.stop()
        attempt = faulty.kill_rank()
        healthy.set_run_policy(ttlSecondsAfterFinished=86400)
        await operator.start(**new.environment)
        await faulty.wait_for_training(attempt)
        await eventually("the field is known", lambda: "UnknownField" not in healthy.list_warnings(), pause=0.2)
        faulty.pods.lose(next(iter(faulty.pods.agents)))  # The new operator builds a pod for the old agent.
        await faulty.wait_for_training(attempt + 1)
        for each in (saving, reporting):
            await each.resume_with_agent(new)

        # A rollback also begins with the CRDs.
        old.apply_crds(own_api)
        await eventually("the field is gone", lambda: "nextFeature" not in faulty.job.body()["spec"], pause=0.2)
        await faulty.wait_for_training(faulty.kill_rank())

        await operator.stop()
        attempts = {each: each.kill_rank() for each in (faulty, saving, reporting)}
        await operator.start(**old.environment)
        for each, attempt in attempts.items():
            await each.wait_for_training(attempt)
        await saving.resume_with_agent(old)

        # A release that cannot restore the files beside the checkpoints waits, and an upgrade then finds all of them.
        await reporting.replace_agent(old)
        if not old.reads_found_files:
            await eventually("it is refused", lambda: "by a newer version" in reporting.job.status()["message"])
            new.apply_crds(own_api)
            await operator.stop()
            await operator.start(**new.environment)
            await reporting.replace_agent(new)
        reporting.log.with_name("finish").touch()
        status = await reporting.job.wait_for_status("it completes", state="Complete")
        results = {path.name: path.read_text() for path in s3.find_files("results/**/report-*.txt")}
        trained = {2, 3, status["attempt"]} | ({1} if old.stores_results_of_each_attempt else set())
        assert results == {f"report-{number}.txt": str(number) for number in trained}

        status = await healthy.wait_for_training(1)
        assert status["restarts"]["total"] == 0 and healthy.job.uids() == pod_uids
        assert healthy.log.read_text().split() == [str(old.directory / "rank/ciuic/__init__.py")] * 2
        assert operator.logged_errors() == []


async def test_built_in_trainer_outlives_an_edit_during_the_upgrade_and_resumes_after_a_rollback(
    own_api: ApiServer, s3: S3Server, add_job: Callable[[str], RunningJob], tmp_path: Path
) -> None:
    old = check_out_baseline(tmp_path / "old")
    new = build_next_release(tmp_path / "new")
    spec = {"nodes": 1, "training": {"steps": 100_000, "checkpointEverySteps": 5}, "checkpoint": describe_store(s3)}
    old.apply_crds(own_api)

    with operator_process(grant(own_api), tmp_path / "operator") as operator:
        await operator.start(**old.environment)
        earlier = add_job("earlier")
        earlier.use_agent(old)
        earlier.job.apply(**spec)
        await earlier.wait_for_training(1)
        pod_uids = earlier.job.uids()

        new.apply_crds(own_api)
        await operator.stop()
        earlier.set_run_policy(ttlSecondsAfterFinished=86400)
        await operator.start(**new.environment)
        status = await earlier.job.wait_for_status("the edit is seen", observedGeneration=2)
        assert status["state"] == "Running", status["message"]
        await earlier.wait_for_training(1)
        assert earlier.job.uids() == pod_uids
        earlier.set_run_policy(suspend=True)  # One trainer at a time leaves enough CPU for the rest.
        await earlier.job.wait_for_status("it is suspended", state="Suspended")

        # This job lacks the defaults of the old CRD, until the rollback adds them.
        later = add_job("later")
        later.use_agent(new)
        later.job.apply(**spec)
        await later.wait_for_training(1)
        await eventually("a checkpoint", lambda: "lastCommitted" in later.job.status()["checkpoints"], pause=0.2)
        pod_uids = later.job.uids()

        old.apply_crds(own_api)
        await eventually("the field is gone", lambda: "nextFeature" not in later.job.body()["spec"], pause=0.2)
        await later.wait_for_training(1)
        await operator.stop()
        await operator.start(**old.environment)
        status = await later.wait_for_training(1)
        assert later.job.uids() == pod_uids

        later.pods.lose(next(iter(later.pods.agents)))
        resumed = await later.wait_for_training(2)
        assert resumed["checkpoints"]["restored"]["step"] >= status["checkpoints"]["lastCommitted"]["step"] > 0
        assert operator.logged_errors() == []
