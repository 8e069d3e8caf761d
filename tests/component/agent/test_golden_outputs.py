"""New pods continue the checkpoints that earlier commits have stored for scripts without `checkpoint.directory`."""

import fcntl
import io
import os
import shutil
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest
import torch

from ciuic.protocol.records import CheckpointId, StateVerdict
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.messages import Report
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.repository import CheckpointRepository
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import has_exited, quiesce
from tests.support.checkpoint_files import read_tree
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.golden_runs import OUTPUTS, unpack
from tests.support.local_runs import build_environ
from tests.support.processes.agents import attempt_link, start_directive
from tests.support.stored_versions import read_newest_files
from tools.processes.agent_process import AgentProcess

SAVED = {
    "loop": [CheckpointId(20, 1)],
    "stage": [CheckpointId(10, 1)],
    "loop-files": [CheckpointId(10, 1), CheckpointId(20, 2)],
    "trainer-files": [CheckpointId(10, 1), CheckpointId(20, 2)],
}
"""The last checkpoint of each stored attempt."""
Resume = Callable[..., Awaitable[AgentProcess]]


@pytest.fixture
def golden(archive: str, tmp_path: Path) -> Path:
    return unpack(OUTPUTS[archive], archive, tmp_path / "golden")


@pytest.fixture
def work(archive: str, golden: Path) -> Iterator[Path]:
    """Provide the working directory of a new pod. A checkpoint has its signed path, so the tests must take turns."""
    base = Path("/tmp/golden", OUTPUTS[archive], archive)
    base.mkdir(parents=True, exist_ok=True)
    lock_fd = os.open(base, os.O_RDONLY)
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_EX)
        shutil.rmtree(base / "work", ignore_errors=True)
        (base / "work").mkdir()
        shutil.copy(golden / "train.py", base / "work")
        yield base / "work"
        shutil.rmtree(base / "work")
    finally:
        os.close(lock_fd)


def locate_run(golden: Path) -> StoreConfig:
    return StoreConfig(bucket="", prefix="x/tiny", directory=str(golden / "store"))


@pytest.fixture
def resume(archive: str, golden: Path, work: Path, agent_server: FakeAgentServer, new_agent: NewAgent) -> Resume:
    """Return a function that starts the next attempt in one pod."""

    async def start(slot: int = 0, nodes: int = 1, **environment: str) -> AgentProcess:
        agent = new_agent(
            start=False,
            environment={"PATH": build_environ()["PATH"], **environment},
            command=("python", "train.py"),
            nodes=nodes,
            store=locate_run(golden),
            checkpoint_directory="",
        )
        agent.working_directory = work
        agent.start()
        saved = SAVED[archive]
        lineage = (attempt_link(1), *(attempt_link(item.attempt + 1, item.attempt, item) for item in saved))
        fields = {"slot": slot, "parent": len(saved), "path_key": "key"}
        ready = await quiesce(agent_server, agent, len(lineage), lineage=lineage[:-1], **fields)
        rendezvous = ready.rendezvous or "127.0.0.1:1"  # The ranks of the loop do not connect to each other.
        directive = start_directive(len(lineage), rendezvous, restore=saved[-1], lineage=lineage, **fields)
        await agent_server.send_directive(0, directive)
        return agent

    return start


def read_visible_files(work: Path) -> dict[str, bytes]:
    return {name: content for name, content in read_tree(work).items() if "/." not in f"/{name}"}


def download(golden: Path) -> dict[str, bytes | str]:
    store = locate_run(golden)
    return read_newest_files(CheckpointRepository(DirectoryStore(store), store.prefix, compatibility_key=""))


async def wait_for_end(server: FakeAgentServer) -> Report:
    report = await server.wait_for_report(0, "the uploads", lambda r: has_exited(r) and r.uploads_done)
    assert [rank.exit_code for rank in report.ranks] == [0]
    return report


@pytest.mark.parametrize("archive", ["loop"])
@pytest.mark.parametrize("slot", [0, 1])
async def test_each_pod_of_a_loop_gets_the_same_files_back(resume: Resume, golden: Path, work: Path, slot: int) -> None:
    agent = await resume(slot, nodes=2, PAUSE_STEP="20")
    await agent.wait_for_log("starts after step 20;")
    assert read_visible_files(work) == read_tree(golden / f"restored/pod-{slot}")


@pytest.mark.parametrize("archive", ["loop"])
async def test_loop_ends_as_without_the_upgrade_and_keeps_its_names(
    resume: Resume, golden: Path, agent_server: FakeAgentServer
) -> None:
    agent = await resume()
    await wait_for_end(agent_server)
    await agent.wait_for_log("weights [0.6117, 1.1688];")
    assert "starts after step 20;" in agent.log
    files = download(golden)
    assert files.keys() >= read_tree(golden / "downloaded/checkpoint").keys()
    assert torch.load(io.BytesIO(files["last.pt"]))["step"] == 30


@pytest.mark.parametrize("archive", ["loop-files", "trainer-files"])
async def test_files_of_earlier_pods_keep_their_names_when_the_script_ends(
    resume: Resume, golden: Path, work: Path, agent_server: FakeAgentServer
) -> None:
    agent = await resume()
    await wait_for_end(agent_server)
    await agent.wait_for_log("starts after step 20;")
    restored = read_tree(golden / "restored/pod-0")
    changed = {name for name, _ in restored.items() - read_visible_files(work).items()}
    assert changed == restored.keys() & {"out/log.txt", "out/ckpt/last.pt"}

    files = download(golden)
    before = read_tree(golden / "downloaded/newest")
    assert files.keys() >= before.keys() - {"attempt-1/loss.csv"}  # The new pod has written `loss.csv` again.
    assert files["log.txt"] == b"10\n20\n30\n" and files["reports/from-20.txt"] == b"30\n"
    assert files["loss.csv"].endswith(b"30\n")
    assert all(files[name] == before[name] for name in ("split.json", "reports/from-0.txt", "reports/from-10.txt"))


@pytest.mark.parametrize("archive", ["stage"])
async def test_trainer_continues_with_the_saved_state(
    resume: Resume, golden: Path, work: Path, agent_server: FakeAgentServer
) -> None:
    agent = await resume(PAUSE_STEP="11")
    await agent.wait_for_log("finished step 11")
    assert "finished step 10" not in agent.log
    assert read_visible_files(work) == read_tree(golden / "restored/pod-0")
    report = await agent_server.wait_for_report(
        0, "the comparison", lambda r: r.checkpoint_use and r.checkpoint_use.resume and r.checkpoint_use.resume.state
    )
    assert report.checkpoint_use.resume.state is StateVerdict.MATCH


@pytest.mark.parametrize("archive", ["stage"])
async def test_stored_facts_show_that_a_trainer_has_other_data(
    resume: Resume, work: Path, agent_server: FakeAgentServer
) -> None:
    script = work / "train.py"
    script.write_text(script.read_text().replace("torch.randn(64, 2)", "torch.rand(64, 2)"))
    await resume(PAUSE_STEP="1")
    report = await agent_server.wait_for_report(
        0, "the other training", lambda r: r.checkpoint_use and r.checkpoint_use.other_training
    )
    assert report.checkpoint_use.has_other_facts
