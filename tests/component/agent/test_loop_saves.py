"""Tests that a real agent stores what a real PyTorch loop saves outside any checkpoint directory, and nothing else."""

import shutil
import string
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directory_job import SCRIPT, Job
from tests.support.checkpoint_files import write_file
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.stored_files import read_stored_files
from tools.processes.s3_server import S3Server

LOOP = SCRIPT.replace(
    "BEGIN",
    """
import subprocess, torch, safetensors.torch
root.mkdir(parents=True, exist_ok=True)
net = torch.nn.Linear(4, 4)
optimizer = torch.optim.Adam(net.parameters())

def step():
    net(torch.ones(4)).sum().backward()
    optimizer.step()
""",
)
TOKEN = "hf_" + string.ascii_letters[:34]


@pytest.fixture
def job(agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, credentials: None, tmp_path: Path) -> Job:
    return Job(agent_server, new_agent, s3, tmp_path)


async def list_stored(job: Job, checkpoint: str) -> set[str]:
    await job.wait_for_commit(checkpoint)
    return set(read_stored_files(job.s3.bucket_path / job.s3.config().prefix, checkpoint, 0))


async def test_save_is_stored_with_the_small_files_beside_it(job: Job) -> None:
    write_file(job.base / "shared/output/data.csv")
    await job.launch(LOOP, shared=True, nodes=1, checkpoint_directory="")
    await job.execute("step(); torch.save(torch.ones(99), root / 'features.pt'); time.sleep(0.1)")
    await job.server.wait_for_report(0, "the step", lambda report: report.ranks and report.ranks[0].step == 1)
    await job.execute(
        "time.sleep(1); step(); write('before.json'); torch.save(optimizer.state_dict(), root / 'optimizer.pt')\n"
        "torch.save(net.state_dict(), root / 'last.tmp'); os.replace(root / 'last.tmp', root / 'last.pt')\n"
        "write('meta.json'); (root / 'latest').symlink_to('last.pt'); write('large.bin', 'x' * 2**21)\n"
        f"write('token.txt', '{TOKEN}'); write('.netrc'); write('samples/1.txt'); step()"
    )
    saved = {"before.json", "optimizer.pt", "last.pt", "meta.json", "latest"}
    assert await list_stored(job, "2.a1") == saved

    await job.execute(f"write('meta.json', '{TOKEN}'); torch.save(net.state_dict(), root / 'last.pt'); step()")
    assert await list_stored(job, "3.a1") == saved - {"meta.json"}

    # Another process renames a large save.
    await job.execute(
        "safetensors.torch.save_file(net.state_dict() | {'large': torch.ones(2**19)}, root / 'new.tmp')\n"
        "subprocess.run(['mv', root / 'new.tmp', root / 'model.safetensors']); step()"
    )
    assert await list_stored(job, "4.a1") == saved - {"meta.json"} | {"model.safetensors"}


async def test_save_is_followed_to_another_directory_but_not_to_a_volume(job: Job) -> None:
    volume = job.base / "volume"
    volume.mkdir()
    await job.launch(LOOP, shared=True, nodes=1, checkpoint_directory="", persistent_paths=(str(volume),))
    save = "step(); write('new/x'); torch.save(net.state_dict(), root / 'new/last.pt')\n"
    await job.execute(f"{save}shutil.move(root / 'new/last.pt', root); step()")
    assert await list_stored(job, "1.a1") == {"last.pt"}

    await job.execute(f"{save}shutil.move(root / 'new/last.pt', '{volume}'); step()")
    await job.execute(f"torch.save(net.state_dict(), '{volume}/best.pt'); step()")
    assert await job.stop_ranks() == {CheckpointId(1, 1)}
    assert {path.name for path in volume.iterdir()} == {"last.pt", "best.pt"}


async def test_restart_waits_only_for_the_newest_two_of_fifty_epochs(job: Job) -> None:
    config = {"shared": True, "nodes": 1, "checkpoint_directory": ""}
    await job.launch(LOOP, **config)
    await job.execute(
        "for epoch in range(1, 51):\n"
        "    step(); padding = torch.ones(2**21 if epoch in (1, 48, 49, 50) else 1)\n"
        "    torch.save({'net': net.state_dict(), 'epoch': epoch, 'padding': padding}, root / f'epoch-{epoch}.pt')\n"
        "step()"
    )
    assert len(await list_stored(job, "50.a1")) == 50

    job.create_pod(0, LOOP, **config)
    shutil.rmtree(job.base / "shared")
    await job.stop_ranks()
    await job.start(CheckpointId(50, 1))
    await job.wait_for_training("")
    missing = {epoch for epoch in range(1, 51) if not (job.roots[0] / f"epoch-{epoch}.pt").exists()}
    assert missing == {1, 48}
    await job.execute("assert torch.load(root / 'epoch-1.pt')['epoch'] == 1; step()")
    await job.execute("while len(list(root.glob('epoch-*'))) < 50: time.sleep(0.02)")
    await job.execute("torch.save(net.state_dict(), root / 'epoch-51.pt'); step()")
    assert len(await list_stored(job, "51.a2")) == 51


@pytest.mark.parametrize("is_used", [False, True])
async def test_saves_outside_the_checkpoint_directory_count_only_if_that_is_unused(job: Job, is_used: bool) -> None:
    await job.launch(LOOP, shared=True, nodes=1)
    if is_used:
        await job.execute("step(); torch.save(net.state_dict(), root / 'last.pt')")
    other = job.base / "elsewhere/other.pt"
    other.parent.mkdir()
    await job.execute(f"for _ in range(2): step(); torch.save(net.state_dict(), '{other}')\nstep()")
    assert await list_stored(job, "1.a1" if is_used else "2.a1") == {"last.pt" if is_used else "other.pt"}
    assert len(await job.stop_ranks()) == 1


async def test_job_without_checkpoints_says_that_its_ranks_may_restart_apart(job: Job) -> None:
    script = LOOP.replace('os.environ["CIUIC_RESUME_FROM"]', '""')
    await job.launch(script, shared=True, checkpoint_directory=None, store=None)
    await job.execute("step(); torch.save(net.state_dict(), root / 'last.pt')", 0)
    await job.pods[0].wait_for_log("the ranks may restart at different steps")


async def test_excluded_save_is_not_stored(job: Job) -> None:
    await job.launch(LOOP, shared=True, nodes=1, checkpoint_directory="", excluded_paths=("debug.pt",))
    await job.execute("step(); torch.save(net.state_dict(), root / 'debug.pt')")
    await job.execute("step(); torch.save(net.state_dict(), root / 'last.pt'); step()")
    assert await list_stored(job, "2.a1") == {"last.pt"}
    assert await job.stop_ranks() == {CheckpointId(2, 1)}
