"""Tests of pinned code, requirements and outputs with real agents, a real pip and a local package index."""

import signal

import pytest

from ciuic_agent.project.errors import PreparationError
from ciuic_agent.project.requirements import Installer
from ciuic_api.requirements import REPLACE_TORCH
from ciuic_api.wire.agent_config import Dataset
from ciuic_api.wire.messages import AgentState, Directive, Preparation
from ciuic_store.backends.s3 import S3Store
from ciuic_store.repository import CheckpointRepository
from tests.component.agent.directives import quiesce
from tests.component.agent.projects import PASSWORD, Image, Job, image, job
from tests.support.builders import agent_config
from tests.support.checkpoint_files import read_tree, write_file
from tests.support.processes.agents import quiesce_directive, start_directive
from tests.support.projects import pack_snapshot, publish_wheel, serve_index
from tools.processes.agent_process import AgentProcess
from tools.processes.waiting import eventually

__all__ = ["image", "job"]

MORE = pytest.mark.suite("components")


async def test_every_pod_gets_the_same_packages_on_top_of_the_image(job: Job, image: Image) -> None:
    script = (
        "import helper, six, subprocess, torch\n"
        "tool = subprocess.check_output('helper-version', text=True, shell=True).strip()\n"
        "print('versions', helper.VERSION, six.VERSION, torch.VERSION, tool)\n"
    )
    job.pack({"train.py": script, "requirements.txt": "helper\nsix>=2\n"})
    before = read_tree(image.root / "lib")
    first = job.create_pod(image, requirements="requirements.txt")
    await job.server.send_directive(0, quiesce_directive(1))
    waiting = Preparation(message="Waiting for the upload of the code")
    await job.server.wait_for_report(0, "it waits for the code", lambda report: report.preparation == waiting)
    job.upload()
    await job.start(first, 1)
    await first.wait_for_log("versions 1.0 2.0 2.0 1.0")
    assert PASSWORD not in first.log
    assert {name: text for name, text in read_tree(image.root / "lib").items() if "__pycache__" not in name} == before

    # The replacement outlasts an index that has lost the recorded version, and ignores the newer one.
    publish_wheel(image.index_dir, "helper", "2.0")
    next(image.index_dir.glob("helper/helper-1.0*")).unlink()
    replacement = job.create_pod(image, 1, requirements="requirements.txt")
    await job.server.send_directive(1, quiesce_directive(2))
    assert not (await job.wait_for_problem(replacement)).is_permanent
    publish_wheel(image.index_dir, "helper", "1.0", requires="torch")
    await job.start(replacement, 3)
    await replacement.wait_for_log("versions 1.0 2.0 2.0 1.0")


async def test_bucket_dataset_is_complete_pinned_and_no_output(job: Job, image: Image) -> None:
    store = S3Store(job.s3.config())
    for key, content in {"corpus/a.txt": b"one", "corpus/deep/b.txt": b"two", "corpus2/c.txt": b"other"}.items():
        store.put(key, content)
    script = (
        "import pathlib\nprint('read', *sorted(p.read_text() for p in pathlib.Path('data').rglob('*.txt')), 'end')\n"
    )
    job.pack({"train.py": f"{script}open('data/index.bin', 'w').close()\n"})
    job.upload()

    def create_pod(incarnation: int, key: str = "corpus") -> AgentProcess:
        dataset = Dataset(source=f"s3://{store.bucket}/{key}", path=f"{job.base}/workspace-{incarnation}/data")
        (state := job.base / f"state-{incarnation}").mkdir()
        return job.create_pod(image, incarnation, datasets=(dataset,), datasets_directory=str(state))

    first = create_pod(0)
    await job.start(first, 1)
    await job.server.wait_for_report(0, "it ends", lambda r: r.state is AgentState.EXITED and r.uploads_done)
    await first.wait_for_log("read one two end")
    assert job.list_files() == {"data/index.bin"}

    store.put("corpus/a.txt", b"new")
    for incarnation, key, cause in ((1, "corpus", "a.txt has changed since"), (2, "corp", "does not exist")):
        pod = create_pod(incarnation, key)
        await job.server.send_directive(incarnation, quiesce_directive(2))
        problem = (await job.wait_for_problem(pod)).problem
        assert problem is not None and cause in problem.cause


async def test_plain_loop_reports_its_losses_and_its_lack_of_outputs(job: Job, image: Image) -> None:
    job.pack({"train.py": "for step in (10, 20):\n    print(f'step {step} loss {1 / step}\\nval loss 9.0')\n"})
    job.upload()
    await job.start(job.create_pod(image), 1)
    report = await job.server.wait_for_report(0, "it ends", lambda r: r.state is AgentState.EXITED and r.uploads_done)
    assert [(each.step, each.loss) for each in report.logged_losses] == [(10, 0.1), (20, 0.05)]
    assert report.metrics is None
    assert report.checkpoint_use is not None and report.checkpoint_use.has_no_outputs


async def test_changed_archive_is_a_permanent_problem(job: Job, image: Image) -> None:
    job.pack({"train.py": "print('original')"})
    job.archive = pack_snapshot({"train.py": "print('changed')"})[1]
    job.upload()
    pod = job.create_pod(image)
    await job.server.send_directive(0, quiesce_directive(1))
    preparation = await job.wait_for_problem(pod)
    assert preparation.is_permanent and preparation.problem and "was changed" in preparation.problem.cause
    assert not (job.base / "workspace-0/train.py").exists()


FAILING_ONCE = """
import os, sys
from pathlib import Path
from ciuic.hook.checkpoints import checkpoints
from ciuic.ipc.checkpoint_directory import Scope
import lib.model

def write(name):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text("raise SystemExit(9)")

if not Path("first.txt").exists():
    write("first.txt")
    sys.exit(1)
checkpoints.begin_stage("Test", "out")
with checkpoints.saving("out/checkpoint-5", Scope.RANK, step=5):
    write("out/checkpoint-5/model.bin")
for name in ("out/model.bin", "plots/loss.png", "results.csv", ".cache/big"):
    write(name)
os.symlink("/etc/passwd", "link")
os.mkfifo("pipe")
"""


async def test_last_version_has_the_files_of_all_attempts_but_no_inputs(job: Job, image: Image) -> None:
    job.pack({"train.py": FAILING_ONCE, "lib/model.py": "", "results.csv": "old", "out/README": ""})
    job.upload()
    pod = job.create_pod(image)
    await job.start(pod, 1)
    await job.server.wait_for_report(0, "it fails", lambda report: report.failure is not None)
    await job.start(pod, 2, parent=1)
    report = await job.server.wait_for_report(
        0, "it ends", lambda r: r.attempt == 2 and r.state is AgentState.EXITED and r.uploads_done
    )
    assert [rank.exit_code for rank in report.ranks] == [0]
    assert report.checkpoint_use is not None and not report.checkpoint_use.has_no_outputs
    assert job.list_files() == {
        ".cache/big",
        "first.txt",
        "link",
        "out/checkpoint-5/model.bin",
        "out/model.bin",
        "plots/loss.png",
        "results.csv",
    }
    assert "manifests/5.a2.json" in job.s3.objects()


@pytest.mark.parametrize("ending", ["failure", "deletion"])
async def test_outputs_are_uploaded_before_the_pod_ends(job: Job, image: Image, ending: str) -> None:
    """Pod 0 never answers, and the wait for it is as long as the grace period."""
    last_line = "raise SystemExit(1)" if ending == "failure" else "time.sleep(600)"
    job.pack({"train.py": f"import time\nopen('partial.txt', 'w').close()\nprint('written')\n{last_line}\n"})
    job.upload()
    pod = job.create_pod(image, nodes=2)
    await job.start(pod, 1, slot=1)
    await pod.wait_for_log("written")
    process = pod.process
    assert process is not None
    if ending == "failure":
        await job.server.send_directive(0, Directive(attempt=1, run=False, slot=1, finish=True, grace_seconds=300))
    else:
        process.send_signal(signal.SIGTERM)
    await eventually("the agent exits", lambda: process.poll() is not None)
    assert job.list_files() == {"partial.txt"}


def install(image: Image, run: CheckpointRepository, requirements: str, **environ: str) -> set[str]:
    """Install requirements without an agent, and return the names and versions of the new packages."""
    root = image.root.with_name("workspace")
    write_file(root / "requirements.txt", requirements)
    config = agent_config(
        command=("launch",), code_digest="sha256:0", requirements="requirements.txt", working_directory=str(root)
    )
    Installer(config, image.environ | environ, root / "venv", run, lambda line: None).install()
    return {path.stem for path in root.glob("venv/site-packages/*.dist-info")}


@MORE
@pytest.mark.parametrize(
    ("requirements", "environ", "cause"),
    [
        ("absent", {}, "The package absent was not found in the index http://user:***@127.0.0.1:"),
        ("modern", {}, "requirements.txt needs another torch than the image's 2.0 (modern 1.0 depends on torch>=3)."),
        (
            "helper",
            {"PIP_INDEX_URL": "http://127.0.0.1:1", "PIP_RETRIES": "1"},
            "The package index http://127.0.0.1:1 cannot be reached",
        ),
        (
            "helper",
            {"PIP_INDEX_URL": "http://mirror.invalid/simple"},
            "pip ignored the index on mirror.invalid because it does not use HTTPS",
        ),
    ],
)
def test_failed_installation_names_its_cause(
    image: Image, run: CheckpointRepository, requirements: str, environ: dict[str, str], cause: str
) -> None:
    with pytest.raises(PreparationError) as raised:
        install(image, run, requirements, **environ)
    assert raised.value.cause.startswith(cause)
    assert raised.value.is_permanent == ("cannot be reached" not in cause)


@pytest.mark.parametrize("status", [503, *(pytest.param(status, marks=MORE) for status in (429, 504, 403))])
def test_error_of_the_index_is_not_blamed_on_the_package(image: Image, run: CheckpointRepository, status: int) -> None:
    with serve_index(image.index_dir, error_status=status) as url, pytest.raises(PreparationError) as raised:
        install(image, run, "helper", PIP_INDEX_URL=url, PIP_RETRIES="0")
    assert raised.value.cause.endswith("refused the credentials." if status == 403 else f"HTTP {status}.")
    assert raised.value.is_permanent == (status == 403)


def test_torch_of_the_image_is_not_replaced(image: Image, run: CheckpointRepository) -> None:
    write_file(image.root.with_name("workspace") / "lists/base.txt", "Torch==3.0  # pinned\nhelper\n")
    assert install(image, run, "-r lists/base.txt") == {"helper-1.0"}


@MORE
def test_comment_allows_another_torch(image: Image, run: CheckpointRepository) -> None:
    assert install(image, run, f"{REPLACE_TORCH}\nmodern\n") == {"modern-1.0", "torch-3.0"}


@MORE
def test_pod_that_loses_the_race_installs_the_recorded_versions(
    image: Image, run: CheckpointRepository, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish_wheel(image.index_dir, "helper", "2.0")
    record = run.code.record_requirements

    def record_after_another_pod(digest: str, image_hash: str, text: str) -> str:
        record(digest, image_hash, text.replace("helper==2.0", "helper==1.0"))
        return record(digest, image_hash, text)

    monkeypatch.setattr(run.code, "record_requirements", record_after_another_pod)
    assert install(image, run, "helper") == {"helper-1.0"}


@pytest.mark.parametrize("prefork", [True])
async def test_restart_is_warm_unless_the_code_has_changed(job: Job, image: Image) -> None:
    script = (
        "import os, time, helper, settings\nfrom ciuic import progress\nprogress.step(1)\n"
        "print('attempt', os.environ['CIUIC_ATTEMPT'], 'reads', settings.RATE)\ntime.sleep(600)\n"
    )
    job.pack({"train.py": script, "settings.py": "RATE = 0.1", "requirements.txt": "helper"})
    job.upload()
    pod = job.create_pod(image, command=("python", "train.py"), requirements="requirements.txt")
    for attempt, is_warm in ((1, False), (2, True), (3, False)):
        if attempt == 3:
            write_file(job.base / "workspace-0/settings.py", "RATE = 0.25")
        ready = await quiesce(job.server, pod, attempt)
        assert ready.fork_point is not None and (ready.fork_point.obstacle is None) == is_warm
        await job.server.send_directive(0, start_directive(attempt, ready.rendezvous, is_warm=is_warm))
        await pod.wait_for_log(f"attempt {attempt} reads {0.25 if attempt == 3 else 0.1}")
    assert pod.log.count("installing requirements.txt") == 1
