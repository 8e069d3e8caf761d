"""What the hook keeps apart from a save comes back with it, and is among no files of the script."""

import shutil

import pytest

from ciuic.ipc.checkpoint_directory import Scope, TrainingStage
from ciuic_store.locations import list_saved_files
from ciuic_store.versions import merge_parts, open_newest_version
from tests.support.checkpoint_files import read_tree
from tests.support.saving_job import SavingJob


def save(job, step, offsets=(0,)):
    for rank, pod in enumerate(job.pods):
        script = pod.script
        stages = tuple(TrainingStage(str(at), "Test", str(pod.root), at, has_state=True) for at in offsets)
        script.report(steps=(step,), reports_saves=True, is_stage_running=True, stages=stages)
        with script.saving(f"checkpoint-{step}", Scope.RANK):
            script.write(f"checkpoint-{step}/shard-{rank}")
            shutil.rmtree(script.state_directory, ignore_errors=True)
            script.state_directory.mkdir(parents=True)
            (script.state_directory / f"{offsets[-1]}-{step}-{rank}.pt").write_text(f"{step} {rank}")
    job.wait()


def read_states(job):
    return [sorted(read_tree(pod.script.state_directory).values()) for pod in job.pods]


@pytest.mark.parametrize("settings", [{}, {"is_shared": True}, {"is_shared": True, "store": None}], ids=str)
def test_new_pods_get_the_states_of_each_stage(tmp_path, settings):
    job = SavingJob(tmp_path, nodes=2, **settings)
    for step, offsets in ((10, (0,)), (20, (0,)), (30, (0, 20)), (40, (0, 20))):
        save(job, step, offsets)
        job.pods[0].saves.free_hidden_files(is_complete=False)
        shutil.rmtree(job.pods[1].script.state_directory)
        job.replace_pod(1, keeps_disk=job.is_lasting)
        assert job.start().step == step
    assert read_states(job) == [[b"20 0", b"40 0"], [b"20 0", b"20 1", b"40 0", b"40 1"]]


def test_older_checkpoint_has_its_own_state_without_a_store(tmp_path):
    job = SavingJob(tmp_path, is_lasting=True, store=None)
    for step in (10, 20):
        save(job, step)
    job.end()
    job.pods[0].saves.free_hidden_files(is_complete=False)
    assert job.start(at_most_step=10).step == 10 and b"10 0" in read_states(job)[0]


def test_checkpoint_whose_state_is_gone_is_not_offered(tmp_path):
    job = SavingJob(tmp_path, is_lasting=True, store=None)
    for step in (10, 20):
        save(job, step)
    job.end()
    (held,) = (path for path in tmp_path.rglob("held/*") if path.read_text() == "20 0")
    held.unlink()
    assert job.start().step == 10


def test_no_download_has_a_state(tmp_path):
    job = SavingJob(tmp_path)
    save(job, 10)
    manifest = job.run.catalog.get_manifest(*job.run.catalog.list_checkpoints())
    assert [file.name for file in list_saved_files(job.run.reader.open_reader(manifest))] == ["shard-0"]
    assert [file.name for file in merge_parts(open_newest_version(job.run))] == ["checkpoint-10/shard-0"]
