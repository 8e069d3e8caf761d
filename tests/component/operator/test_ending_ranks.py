"""Ranks that finish early or crash in native code, with a real operator and real agents."""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.justified_warnings import list_own_warnings
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess

pytestmark = pytest.mark.suite("components")

MERGE = """
here=$(dirname $0)
out=${CIUIC_CHECKPOINT_DIR:-.}
echo $RANK >> $here/starts
mkdir -p $out; echo shard > $out/shard-$RANK
[ $RANK = 0 ] || exit 0
until [ -e $here/go ]; do sleep 0.2; done
if [ -e $here/fail ]; then rm $here/fail; exit 1; fi
echo merged > $out/model
"""


def read_results(store: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in store.glob("**/results/[!.]*")}


@pytest.fixture
async def pods(operator: OperatorProcess, job: LiveJob, tmp_path: Path) -> AsyncIterator[Pods]:
    await operator.start()
    pods = Pods(job, tmp_path, {}, None)
    pods.store_volume = tmp_path / "store"
    pods.store_volume.mkdir()
    kubelet = asyncio.create_task(pods.run(0.5))
    yield pods
    kubelet.cancel()
    pods.stop()
    print(pods.log())


@pytest.mark.time_scale(3)
@pytest.mark.parametrize(
    ("storage", "event"),
    [("none", "drain"), ("disks", "drain"), ("disks", "silence"), ("shared", "loss"), ("disks", "failure")],
)
async def test_finished_pod_is_needed_only_after_another_failure(
    operator: OperatorProcess, job: LiveJob, pods: Pods, tmp_path: Path, storage: str, event: str
) -> None:
    pods.has_own_directories = storage == "disks"
    spec: dict[str, Any] = {}
    if storage != "none":
        spec["checkpoint"] = {"path": "pvc://store/runs", "directory": str(tmp_path / "out")}
    # New files below a directory in the arguments would be results too.
    (tmp_path / "merge.sh").write_text(MERGE)
    job.apply(command=["sh", str(tmp_path / "merge.sh")], **spec)
    await job.wait_for_status("pod 1 has finished", finishedSlots=[1])

    if event == "drain":
        job.kubectl("delete", "pod", "tiny-1-1", "--wait=false")
        await job.wait_for_pods("tiny-0-0")
    elif event == "silence":
        pods.agents["tiny-1-1"].pause()
    else:
        pods.lose("tiny-1-1")
    if event == "loss":
        await operator.kill()
        await operator.start()
    elif event == "failure":
        (tmp_path / "fail").touch()
    (tmp_path / "go").touch()

    status = await job.wait_for_status("the job completes", state="Complete")
    starts = 2 if event == "failure" else 1
    assert sorted((tmp_path / "starts").read_text().split()) == ["0"] * starts + ["1"] * starts
    assert event == "failure" or not list_own_warnings(status)
    if storage != "none":
        results = read_results(tmp_path / "store")
        assert results == {"shard-0": "shard\n", "shard-1": "shard\n", "model": "merged\n"}


@pytest.mark.usefixtures("pods")
async def test_status_names_the_frame_of_a_native_crash(job: LiveJob) -> None:
    program = "import ctypes\ndef decode_video(): ctypes.string_at(0)\ndecode_video()"
    job.apply(nodes=1, command=[sys.executable, "-c", program], watchdog={"restarts": {"max": 0}})
    status = await job.wait_for_status("the job fails", state="Failed")
    assert "SIGSEGV" in status["message"] and "<string>:2 in decode_video" in status["message"]
    assert "memory limit" not in str(status)
