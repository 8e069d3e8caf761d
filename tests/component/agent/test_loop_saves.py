"""Tests that a real agent stores what a real PyTorch loop saves outside any checkpoint directory."""

import asyncio
import shutil
import string
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.messages import AgentState
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directory_job import SCRIPT, Job, send_command
from tests.support.checkpoint_files import read_tree, write_file
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.stored_files import read_stored_files
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

LOOP = SCRIPT.replace(
    "BEGIN",
    """
import io, subprocess, torch, safetensors.torch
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


async def test_save_is_stored_with_its_output_directory(job: Job) -> None:
    write_file(job.base / "shared/output/data.csv")
    await job.launch(LOOP, shared=True, nodes=1, checkpoint_directory="")
    await job.execute(
        "write('vocab.json'); step(); torch.save(optimizer.state_dict(), root / 'optimizer.pt')\n"
        "torch.save(net.state_dict(), root / 'last.tmp'); os.replace(root / 'last.tmp', root / 'last.pt')\n"
        "(root / 'latest').symlink_to('last.pt'); write('large.bin', 'x' * 2**21)\n"
        f"write('token.txt', '{TOKEN}'); write('.netrc'); write('samples/1.txt'); step()"
    )
    saved = {"vocab.json", "optimizer.pt", "last.pt", "latest", "large.bin", "token.txt", "samples/1.txt"}
    assert await list_stored(job, "1.a1") == saved

    # Another process renames a save.
    await job.execute(
        "safetensors.torch.save_file(net.state_dict(), root / 'new.tmp')\n"
        "subprocess.run(['mv', root / 'new.tmp', root / 'model.safetensors']); step()"
    )
    assert await list_stored(job, "2.a1") == saved | {"model.safetensors"}


BUFFER = "step(); torch.save({'net': net.state_dict(), 'optimizer': optimizer.state_dict()}, buffer := io.BytesIO())\n"


@pytest.mark.parametrize(
    "code",
    [
        f"{BUFFER}(root / 'last.pt').write_bytes(buffer.getvalue())",
        f"{BUFFER}unclosed = open(root / 'last.pt', 'wb'); unclosed.write(buffer.getbuffer())",
        f"{BUFFER}buffer.seek(0)\nwith open(root / 'x', 'w+b') as file: shutil.copyfileobj(buffer, file, 99)\n"
        "os.replace(root / 'x', root / 'last.pt')",
        f"file = open(root / 'last.pt', 'wb')\n{BUFFER}file.write(buffer.getvalue()); file.close()",
    ],
    ids=["at_once", "unclosed", "in_pieces", "opened_first"],
)
async def test_save_through_a_buffer_is_a_checkpoint(job: Job, code: str) -> None:
    await job.launch(LOOP, shared=True, nodes=1, checkpoint_directory="")
    await job.execute(f"{code}\n(root.parent / 'sample.png').write_bytes(b'other'); step()")
    assert await list_stored(job, "1.a1") == {"last.pt"}
    await job.stop_ranks()
    await job.start(CheckpointId(1, 1))
    await job.wait_for_training("{root}/last.pt")


async def test_kill_inside_a_buffered_overwrite_brings_back_the_last_save(job: Job) -> None:
    await job.launch(LOOP, shared=True, nodes=1, checkpoint_directory="")
    await job.execute(f"{BUFFER}(root / 'last.pt').write_bytes(buffer.getvalue())")
    saved = (job.roots[0] / "last.pt").read_bytes()
    await job.execute(f"{BUFFER}file = open(root / 'last.pt', 'wb')")
    assert await job.stop_ranks() == {CheckpointId(1, 1)}
    await job.start(CheckpointId(1, 1))
    await job.wait_for_training("{root}/last.pt")
    assert (job.roots[0] / "last.pt").read_bytes() == saved


async def test_restart_gets_the_path_of_the_newest_file_with_the_optimizer(job: Job) -> None:
    config = {"shared": True, "nodes": 1, "checkpoint_directory": ""}
    await job.launch(LOOP, **config)
    await job.execute(
        "step(); torch.save({'net': net.state_dict(), 'optimizer': optimizer.state_dict()}, root / 'full.tmp')\n"
        "os.replace(root / 'full.tmp', root / 'full.pt')\n"
        "step(); torch.save(net.state_dict(), root / 'best.pt'); torch.save(optimizer.state_dict(), root / 'adam.pt')"
    )
    assert CheckpointId(2, 1) in await job.stop_ranks()
    await job.start(CheckpointId(2, 1))
    await job.wait_for_training("{root}/full.pt")
    await job.execute("assert os.environ['CIUIC_RESUME_STEP'] == '1'")
    await job.execute("step(); torch.save(net.state_dict(), root / 'best.pt'); step()")
    await job.wait_for_commit("3.a2")

    job.create_pod(0, LOOP, **config)
    shutil.rmtree(job.base / "shared")
    await job.stop_ranks()
    await job.start(CheckpointId(3, 2))
    await job.wait_for_training("{root}/full.pt")


NEEDS_PATH = {"shared": True, "nodes": 1, "checkpoint_directory": "", "resume_args": ("$(CIUIC_RESUME_FROM)",)}
SAVE_AVERAGE = "torch.save({key: item * 0.99 for key, item in net.state_dict().items()}, root / 'ema.pt')\n"


@pytest.mark.parametrize(
    "code",
    [
        f"torch.save(net.state_dict(), root / 'model.pt')\n{SAVE_AVERAGE}",
        "for name, factor in ('model.pt', 1), ('ema.pt', 0.99):\n"
        "    torch.save({key: item * factor for key, item in net.state_dict().items()}, buffer := io.BytesIO())\n"
        "    (root / 'new').write_bytes(buffer.getvalue()); os.replace(root / 'new', root / name)\n",
        "torch.save(net.state_dict(), root / 'model.pt'); net.weight.data *= 2\n"
        "torch.save(net.state_dict(), root / 'ema.pt'); net.weight.data /= 2\n",
    ],
    ids=["plain", "buffered", "swapped"],
)
async def test_restart_gets_the_model_and_not_its_average(job: Job, code: str) -> None:
    await job.launch(LOOP, **NEEDS_PATH)
    await job.execute(f"step()\n{code}torch.save(optimizer.state_dict(), root / 'adam.pt'); step()")
    await job.start(max(await job.stop_ranks()))
    await job.wait_for_training("{root}/model.pt")

    await job.execute(f"step()\n{SAVE_AVERAGE}step()")
    newest = max(await job.stop_ranks())
    assert newest.attempt == 2
    await job.start(newest)
    await job.execute("assert sys.argv[2:] == [str(root / 'model.pt')], sys.argv")


async def test_success_ends_the_warning_about_an_unknown_model(job: Job) -> None:
    await job.launch(LOOP, **NEEDS_PATH)
    await job.execute(f"step()\n{SAVE_AVERAGE}step()")
    await job.server.wait_for_report(0, "the warning", lambda r: r.checkpoint_use and r.checkpoint_use.findings)
    send_command(job.pods[0], "sys.exit(0)")
    await job.server.wait_for_report(
        0, "an end without it", lambda r: r.state is AgentState.EXITED and not r.checkpoint_use.findings
    )


async def test_restart_without_a_known_model_stops_until_a_pattern_names_it(job: Job) -> None:
    await job.launch(LOOP, **NEEDS_PATH)
    await job.execute(
        "step()\nfor name, factor in ('model-1.pt', 1), ('ema-1.pt', 0.99):\n"
        "    torch.save({'flat.weight': net.weight.flatten() * factor}, root / name)\nstep()"
    )
    warned = await job.server.wait_for_report(
        0, "the warning", lambda r: r.checkpoint_use and r.checkpoint_use.findings
    )
    (finding,) = warned.checkpoint_use.findings
    assert "ema-*.pt, model-*.pt" in finding.cause and "checkpoint.pattern" in finding.remedy
    await job.wait_for_commit("1.a1")
    await job.stop_ranks()
    await job.start(CheckpointId(1, 1))
    refused = await job.server.wait_for_report(0, "the refusal", lambda r: r.attempt == 2 and r.failure)
    assert refused.checkpoint_use.refused_start == finding and not refused.ranks

    job.create_pod(0, LOOP, **NEEDS_PATH | {"checkpoint_directory": str(job.roots[0]), "checkpoint_pattern": "model-*"})
    shutil.rmtree(job.base / "shared")
    await job.stop_ranks()
    await job.start(CheckpointId(1, 1))
    await job.wait_for_training("{root}/model-1.pt")

    job.create_pod(0, LOOP, **NEEDS_PATH | {"resume_args": ("--continue",)})
    await job.stop_ranks()
    await job.start(CheckpointId(1, 1))
    await job.execute("assert sys.argv[2:] == ['--continue'] and (root / 'ema-1.pt').exists()")


async def test_save_is_followed_to_another_directory_but_not_to_a_volume(job: Job) -> None:
    volume = job.base / "volume"
    volume.mkdir()
    await job.launch(LOOP, shared=True, nodes=1, checkpoint_directory="", persistent_paths=(str(volume),))
    save = "step(); write('new/x'); torch.save(net.state_dict(), root / 'new/last.pt')\n"
    await job.execute(f"{save}shutil.move(root / 'new/last.pt', root); step()")
    assert await list_stored(job, "1.a1") == {"last.pt", "new/x"}

    await job.execute(f"{save}shutil.move(root / 'new/last.pt', '{volume}'); step()")
    await job.execute(f"torch.save(net.state_dict(), '{volume}/best.pt'); step()")
    assert await job.stop_ranks() == {CheckpointId(1, 1)}
    assert {path.name for path in volume.iterdir()} == {"last.pt", "best.pt"}


@pytest.mark.suite("components")
async def test_restart_waits_only_for_the_newest_two_of_fifty_epochs(job: Job) -> None:
    config = {"shared": True, "nodes": 1, "checkpoint_directory": ""}
    await job.launch(LOOP, **config)
    await job.execute("step()")
    for first, last in ((1, 1), (2, 48), (49, 49), (50, 50)):  # Saves in quick succession make one checkpoint.
        await job.execute(
            f"for epoch in range({first}, {last + 1}):\n"
            "    state = {'net': net.state_dict(), 'epoch': epoch}\n"
            "    state['padding'] = torch.ones(2**21 if epoch in (1, 48, 49, 50) else 1)\n"
            "    torch.save(state, root / f'epoch-{epoch}.pt'); step()"
        )
        await job.wait_for_commit(f"{last}.a1")
    assert len(await list_stored(job, "50.a1")) == 50

    job.create_pod(0, LOOP, **config)
    shutil.rmtree(job.base / "shared")
    await job.stop_ranks()
    await job.start(CheckpointId(50, 1))
    await job.wait_for_training("{root}/epoch-50.pt")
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
    step = 1 if is_used else 2
    stored = await list_stored(job, f"{step}.a1")
    # A model that makes no checkpoint is stored like any other file, with the checkpoint or after it.
    assert stored - {str(other)} == {"last.pt" if is_used else "other.pt"}
    assert await job.stop_ranks() == {CheckpointId(step, 1)}


async def test_job_without_checkpoints_says_that_its_ranks_may_restart_apart(job: Job) -> None:
    script = LOOP.replace('os.environ["CIUIC_RESUME_FROM"]', '""')
    await job.launch(script, shared=True, checkpoint_directory=None, store=None)
    await job.execute("step(); torch.save(net.state_dict(), root / 'last.pt')", 0)
    await job.pods[0].wait_for_log("the ranks may restart at different steps")


@pytest.mark.suite("components")
async def test_excluded_save_is_not_stored(job: Job) -> None:
    await job.launch(LOOP, shared=True, nodes=1, checkpoint_directory="", excluded_paths=("debug.pt",))
    await job.execute("step(); torch.save(net.state_dict(), root / 'debug.pt')")
    await job.execute("step(); torch.save(net.state_dict(), root / 'last.pt'); step()")
    assert await list_stored(job, "2.a1") == {"last.pt"}
    assert await job.stop_ranks() == {CheckpointId(2, 1)}


@pytest.mark.parametrize("owner", [0, 1])
async def test_load_of_a_copy_fails_once_another_pod_has_saved_the_file_again(job: Job, owner: int) -> None:
    save = "torch.save({{'net': net.state_dict(), 'epoch': {}}}, root / 'best.pt')"
    check = "assert torch.load(root / 'best.pt')['epoch'] == {}"
    reader = 1 - owner
    await job.launch(LOOP, shared=False)
    await job.execute("step()")
    await job.execute(save.format(1), owner)
    await job.execute("step()")
    await job.start(max(await job.stop_ranks()))
    await job.execute(f"{check.format(1)}; step(); {check.format(1)}")

    # The reader loads the file before any scan can have reported the change.
    await asyncio.gather(
        job.execute(f"{save.format(2)}; Path('{job.base}/saved').touch()", owner),
        job.execute(
            f"while not Path('{job.base}/saved').exists(): time.sleep(0.001)\n"
            "try: sys.exit(torch.load(root / 'best.pt'))\nexcept FileNotFoundError: pass",
            reader,
        ),
    )
    await eventually("the copy is gone", lambda: not (job.roots[reader] / "best.pt").exists())
    await job.start(max(await job.stop_ranks()))
    await job.execute(check.format(2))


@pytest.mark.parametrize("has_store", [True, False])
async def test_loop_on_a_shared_volume_gets_its_path_and_the_job_touches_only_its_saves(
    job: Job, has_store: bool
) -> None:
    volume = job.base / "shared"
    config = NEEDS_PATH | {"nodes": 2, "persistent_paths": (str(volume),)} | ({} if has_store else {"store": None})
    state = "{'net': net.state_dict(), 'optimizer': optimizer.state_dict()}"
    await job.launch(LOOP, **config)
    for number in (1, 2):
        await job.execute("step()")
        write_file(volume / f"output/step-{number}/colleague.pt")
        await job.execute(
            f"write('notes.txt'); torch.save({state}, root / 'step-{number}/new')\n"
            f"os.replace(root / 'step-{number}/new', root / 'step-{number}/last.pt')",
            0,
        )
    await job.execute("step()")
    if has_store:
        await job.wait_for_commit("2.a1")
        stored = read_stored_files(job.s3.bucket_path / job.s3.config().prefix, "2.a1")
        assert stored.keys() == {"step-1/last.pt", "step-2/last.pt"}
    files = read_tree(volume / "output")
    await job.execute(f"checkpoints.begin_save(root / 'step-2/last.pt', names_directory=False, content={state})", 0)
    await job.execute("write('step-2/last.pt', 'torn')", 0)
    await job.start(max(await job.stop_ranks()))
    await job.execute("assert sys.argv[2:] == [str(root / 'step-2/last.pt')], sys.argv")
    assert read_tree(volume / "output") == files

    report = await job.server.wait_for_report(
        0, "the directory", lambda r: r.checkpoint_use and r.checkpoint_use.directory
    )
    job.directory = report.checkpoint_use.directory
    for slot in (0, 1):
        job.create_pod(slot, LOOP, **config)
    await job.start(max(await job.stop_ranks()))
    await job.execute("assert sys.argv[2:] == [str(root / 'step-2/last.pt')], sys.argv")
    assert read_tree(volume / "output") == files
