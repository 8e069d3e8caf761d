"""Tests that real agents store and restore what a command writes outside its checkpoint directory."""

import shutil
import string
import sys
import threading
import time
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_store.omissions import Cause
from ciuic_store.repository import CheckpointRepository
from ciuic_store.versions import open_newest_version
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import has_exited, request_start
from tests.component.agent.directory_job import FRAMEWORK, Job, send_command
from tests.support.checkpoint_files import read_tree
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.justified_warnings import HOST_DISK
from tests.support.stored_versions import read_newest_files
from tools.processes.s3_server import S3Server

TOKEN = f"hf_{string.ascii_letters[:34]}"
DOWNLOAD = "Path('data.bin').write_text('downloaded'); os.truncate('data.bin', 2 * 10**9); time.sleep(0.05)"
STEP = "from ciuic import progress; progress.step({})"


@pytest.fixture
def job(agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path) -> Job:
    return Job(agent_server, new_agent, s3, tmp_path)


async def end(job: Job, exit_code: int) -> list:
    for pod in job.pods.values():
        send_command(pod, f"sys.exit({exit_code})")

    def is_stored(report) -> bool:
        return report.attempt == len(job.lineage) and has_exited(report) and report.uploads_done

    return [await job.server.wait_for_report(pod.incarnation, "the uploads", is_stored) for pod in job.pods.values()]


def read_results(run: CheckpointRepository) -> dict:
    return {
        name: content for name, content in read_newest_files(run).items() if name.startswith(("run/", "pod-1/run/"))
    }


def write(name: str, text: str) -> str:
    return f"Path('run').mkdir(exist_ok=True); Path('run/{name}').write_text(f'{text}')"


async def test_results_are_stored_whatever_their_content_but_without_downloads(job: Job, run, tmp_path) -> None:
    await job.launch(FRAMEWORK, shared=False)
    await job.execute(f"{DOWNLOAD}; {STEP.format(1)}; {write('same', '=')}; {write('rank', '{rank}')}; save(1)")
    await job.execute(f"{write('args.json', TOKEN)}; {write('.env', 'A=1')}", 0)
    export = f"""
final = Path('{tmp_path}/elsewhere'); final.mkdir()
with checkpoints.exports.writing(final):
    (final / 'config.json').write_text('config'); (final / 'model.safetensors').write_text('weights')"""
    await job.execute(export, 0)
    reports = await end(job, 0)
    expected = {"run/same": b"=", "run/rank": b"0", "pod-1/run/rank": b"1", "run/args.json": TOKEN.encode()}
    assert read_results(run) == expected
    files = read_newest_files(run)
    assert "checkpoint-1/rank_0.bin" in files and "data.bin" not in files
    assert {b"config", b"weights"} <= set(files.values())
    chunks = b"".join(run.chunks.read_chunk(name, range(size)) for name, size in run.chunks.list_chunks().items())
    assert b"downloaded" not in chunks
    assert f"run/.env: {Cause.CREDENTIAL_NAME}" in reports[0].checkpoint_use.omitted_results
    assert not reports[1].checkpoint_use.omitted_results
    omitted = {omission.reason: omission.count for omission in open_newest_version(run).omitted.list_all()}
    assert (omitted[Cause.DATA], omitted[Cause.CREDENTIAL_NAME]) == (2, 1)
    assert "data.bin" in reports[0].checkpoint_use.findings[0].cause
    warnings = [warning for report in reports for warning in report.warnings if HOST_DISK not in warning.message]
    assert not warnings, "a warning of the agent would fail the job"


async def end_while_a_sidecar_replaces(job: Job, path: Path):
    has_ended = threading.Event()

    def replace_again_and_again() -> None:
        while not has_ended.is_set():
            path.with_name("new.lock").write_text(str(time.monotonic_ns()))
            path.with_name("new.lock").replace(path)

    sidecar = threading.Thread(target=replace_again_and_again)
    sidecar.start()
    try:
        (report,) = await end(job, 0)
    finally:
        has_ended.set()
        sidecar.join()
    return report


async def test_job_does_not_succeed_without_a_model_that_a_sidecar_keeps_changing(job: Job, run) -> None:
    await job.launch(FRAMEWORK, shared=False, nodes=1)
    await job.execute(f"{STEP.format(1)}; save(1)")
    await job.execute(f"with checkpoints.exports.writing(Path('run')): {write('model.safetensors', 'weights')}")
    report = await end_while_a_sidecar_replaces(job, job.pods[0].directory / "run/model.safetensors")
    assert report.list_agent_warnings(Reason.OUTPUTS_NOT_SAVED) or "run/model.safetensors" in read_results(run)


async def test_file_that_a_sidecar_keeps_changing_is_named_and_fails_nothing(job: Job, run) -> None:
    await job.launch(FRAMEWORK, shared=False, nodes=1)
    await job.execute(f"{STEP.format(1)}; {write('score', '1')}; save(1)")
    beat = job.pods[0].directory / "run/beat"
    report = await end_while_a_sidecar_replaces(job, beat)
    assert not report.list_agent_warnings(Reason.OUTPUTS_NOT_SAVED)
    results = read_results(run)
    named = [item.names for item in open_newest_version(run).omitted.list_all() if item.reason == Cause.CHANGED]
    assert results["run/score"] == b"1" and (named == [(str(beat),)] or "run/beat" in results)


async def test_a_real_optimizer_step_separates_a_download_from_the_results(job: Job, run) -> None:
    await job.launch(FRAMEWORK, shared=False, nodes=1)
    await job.execute(f"""
import torch
net = torch.nn.Linear(4, 4); optimizer = torch.optim.SGD(net.parameters())
net(torch.ones(4)); {write("vocab.json", "0")}; {DOWNLOAD}
for _ in range(3): net(torch.ones(4)).sum().backward(); optimizer.step()
{write("test.json", "1")}""")
    await end(job, 0)
    assert read_results(run) == {"run/vocab.json": b"0", "run/test.json": b"1"}
    assert "data.bin" not in read_newest_files(run)


async def test_a_reported_save_counts_before_the_first_step_but_brings_no_download(job: Job, run, tmp_path) -> None:
    await job.launch(FRAMEWORK, shared=False, nodes=1)
    export = "with checkpoints.exports.writing(Path('{0}')): Path('{0}/model.safetensors').write_text('{1}')\n"
    (tmp_path / "early").mkdir()
    await job.execute(export.format(tmp_path / "early", "early"))
    await job.execute(f"{DOWNLOAD}; {STEP.format(1)}; save(1); time.sleep(0.05)")
    await job.execute(export.format(".", "late"))
    await end(job, 0)
    assert sum(run.chunks.list_chunks().values()) < 10**7
    assert {b"early", b"late"} <= set(read_newest_files(run).values())


async def test_results_come_back_in_a_new_pod_whose_checkpoint_is_on_a_volume(job: Job, run) -> None:
    await job.launch(FRAMEWORK, shared=True, nodes=1)
    await job.execute(f"{STEP.format(1)}; save(1); {write('first', '1')}; {write('log', 'old')}")
    await job.execute(write("lost.key", "x"))
    await job.wait_for_commit("1.a1")
    await end(job, 1)
    results = job.pods[0].directory / "run"
    shutil.rmtree(results)  # All pods of this test see one disk.

    job.create_pod(0, FRAMEWORK, shared=True, nodes=1)
    await job.stop_ranks()
    await job.start(CheckpointId(1, 1), keep_last=1)
    await job.wait_for_training("{root}/checkpoint-1")
    assert read_tree(results) == {"first": b"1", "log": b"old"}
    await job.execute(f"os.remove('{results}/first'); {STEP.format(2)}; save(2)")
    await job.wait_for_commit("2.a2")
    await end(job, 0)
    assert [content for name, content in read_newest_files(run).items() if "run/" in name] == [b"old"]
    [omission] = open_newest_version(run).omitted.list_unexpected()
    assert omission.count == 1 and omission.names[0].endswith("/run/lost.key")


async def test_a_program_without_steps_keeps_what_it_writes_to_a_path_in_its_arguments(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, run, tmp_path: Path
) -> None:
    output, volume = tmp_path / "output", tmp_path / "volume"
    volume.mkdir()
    (volume / "old").write_text("old")
    script = (
        "import os, sys; out = sys.argv[1][6:]; os.mkdir(out)\nfor d in out, sys.argv[2]: open(d + '/m', 'w').write(d)"
    )
    agent = new_agent(
        command=(sys.executable, "-c", script, f"--out={output}", str(volume)),
        environment=s3.environment(),
        store=s3.config(),
        checkpoint_directory="",
        persistent_paths=(str(volume),),
    )
    await request_start(agent_server, agent)
    await agent_server.wait_for_report(0, "the uploads", lambda report: has_exited(report) and report.uploads_done)
    assert read_newest_files(run) == {f"{output}/m".lstrip("/"): str(output).encode()}
