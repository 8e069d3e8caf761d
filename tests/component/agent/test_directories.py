"""Tests of directory checkpoints with real agents, on pod-local and shared directories."""

import os
import sys
from pathlib import Path

import msgspec
import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.saves.disk import find_state_dir
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.messages import AgentState, LoadFailure, Report
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directory_job import FRAMEWORK, SCRIPT, Job, send_command
from tests.support.checkpoint_files import read_tree, write_file
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import JOB_UID, quiesce_directive
from tests.support.processes.runs import corrupt_file
from tests.support.stored_files import describe_part, read_stored_files
from tests.support.stored_versions import list_newest_names
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

PLAIN = SCRIPT.replace("BEGIN", "")


@pytest.fixture
def job(agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, credentials: None, tmp_path: Path) -> Job:
    return Job(agent_server, new_agent, s3, tmp_path)


def list_stored(s3: S3Server, checkpoint: str, slot: int) -> list[str]:
    return list(read_stored_files(s3.bucket_path / s3.config().prefix, checkpoint, slot))


@pytest.mark.parametrize("shared", [False, True])
async def test_framework_survives_an_interrupted_save_and_a_lost_pod(job: Job, shared: bool) -> None:
    config = {"checkpoint_directory": "", "persistent_paths": (str(job.base / "shared"),)} if shared else {}
    write_file(job.base / "shared/output/checkpoint-900/model.bin", "This belongs to another job.")
    await job.launch(FRAMEWORK, shared=shared, **config)
    write_file(job.base / "shared/output/checkpoint-800/model.bin", "A colleague has just written this.")
    await job.execute("save(10)")
    await job.wait_for_commit("10.a1")
    shares = [list_stored(job.s3, "10.a1", slot) for slot in (0, 1)]
    assert all(shares) and len({*shares[0], *shares[1]}) == len(shares[0]) + len(shares[1]) == 5
    saved = read_tree(job.roots[0] / "checkpoint-10") | read_tree(job.roots[1] / "checkpoint-10")

    # Rank 0 finishes and rotates the previous checkpoint away while rank 1 is still writing.
    await job.execute("checkpoints.begin_save(root / 'checkpoint-20'); write('checkpoint-20/rank_1.bin')", 1)
    await job.execute("save(20); shutil.rmtree(root / 'checkpoint-10')", 0)
    assert await job.stop_ranks() == {CheckpointId(10, 1)}
    await job.start(CheckpointId(10, 1))
    await job.wait_for_training("{root}/checkpoint-10")
    for rank, root in job.roots.items():
        needed = {path: data for path, data in saved.items() if shared or f"{1 - rank}_mp_rank_00_optim" not in path}
        assert read_tree(root / "checkpoint-10") == needed and (root / "latest").read_text() == "checkpoint-10"
        assert not (root / "checkpoint-20").exists() and list(root.parent.glob(".ciuic-output/*/moved/2/checkpoint-20"))
    assert (
        len(list(job.base.glob("shared/output/checkpoint-?00"))) == 2 and "manifests/20.a1.json" not in job.s3.objects()
    )
    await job.execute("checkpoints.report_load(origin); heartbeats.begin_training(root, 10)")
    evidence = await job.wait_for_evidence(1, lambda evidence: evidence.was_read and evidence.first_steps)
    assert (evidence.is_confirmed, evidence.saved_step, evidence.first_steps) == (True, 10, {1: 10})

    await job.execute("save(20, 'checkpoint-10')")
    await job.wait_for_commit("20.a2")
    job.create_pod(0, FRAMEWORK, shared=shared, **config)
    await job.stop_ranks()
    await job.start(CheckpointId(20, 2))
    await job.wait_for_training("{root}/checkpoint-20")
    assert (job.roots[0] / "checkpoint-10/rank_0.bin").exists(), "the best checkpoint is restored too"

    await job.execute("save(30); rank or export('final/model.safetensors')")
    for pod in job.pods.values():
        send_command(pod, "sys.exit()")
    await job.server.wait_for_report(2, "the end", lambda r: r.state is AgentState.EXITED and r.uploads_done)
    names = list_newest_names(job.s3.config())
    assert {name for name in names if not name.startswith("checkpoint-")} == {"final/model.safetensors", "latest"}
    assert {"checkpoint-30/rank_0.bin", "checkpoint-30/rank_1.bin"} <= names
    assert "manifests/30.a3.json" in job.s3.objects()


async def test_job_that_gives_up_its_checkpoint_resumes_from_later_ones(job: Job) -> None:
    await job.launch(FRAMEWORK, shared=False, nodes=1)
    await job.execute("save(10)")
    await job.wait_for_commit("10.a1")
    await job.stop_ranks()
    await job.start(CheckpointId(10, 1))
    send_command(job.pods[0], "with checkpoints.loads.reading(origin): raise KeyError('weights')")
    use = (await job.server.wait_for_report(0, "the exit", lambda r: r.attempt == 2 and r.failure)).checkpoint_use
    assert use is not None and use.resume is not None
    assert use.resume.load_failure == LoadFailure(error="KeyError: 'weights'", is_injected=False)

    await job.stop_ranks()
    await job.start(abandoned=(CheckpointId(10, 1),))
    await job.execute("assert not origin and not os.environ['CIUIC_RESUME_FROM']; save(5)")
    await job.wait_for_commit("5.a3")
    await job.stop_ranks()
    await job.start(CheckpointId(5, 3), abandoned=(CheckpointId(10, 1),))
    await job.wait_for_training("{root}/checkpoint-5")


async def test_each_stage_is_checkpointed_resumed_and_uploaded(job: Job) -> None:
    def begin(stage: str) -> str:
        return f"root = Path(sys.argv[1], '{stage}'); print('stage', checkpoints.begin_stage('Test', root), end=';\\n')"

    config = {"nodes": 1, "checkpoint_directory": ""}
    await job.launch(PLAIN, shared=True, **config)
    root = job.roots[0]
    await job.execute(
        f"{begin('sft')}; save(40); heartbeats.complete_batch(40); checkpoints.end_stage(); export('model.bin')"
    )
    await job.execute(f"{begin('dpo')}; save(10)")
    await job.wait_for_commit("50.a1")
    job.create_pod(0, PLAIN, shared=True, **config)
    root.rename(root.with_name("lost"))
    await job.stop_ranks()
    await job.start(CheckpointId(50, 1))
    await job.wait_for_training("{root}/dpo/checkpoint-10")
    await job.execute(
        f"{begin('sft')}; checkpoints.end_stage(); {begin('dpo')}; checkpoints.end_stage(); write('model.bin')"
    )
    assert (
        f"stage {root}/sft/checkpoint-40;" in job.pods[0].log and f"stage {root}/dpo/checkpoint-10;" in job.pods[0].log
    )
    send_command(job.pods[0], "sys.exit()")
    await job.server.wait_for_report(2, "the end", lambda r: r.state is AgentState.EXITED and r.uploads_done)
    assert {"sft/model.bin", "dpo/model.bin"} <= list_newest_names(job.s3.config())


@pytest.mark.time_scale(5)
async def test_discovered_directory_from_another_installation_must_be_in_the_spec(job: Job) -> None:
    await job.launch(FRAMEWORK, shared=True, nodes=1, checkpoint_directory="")
    await job.execute("save(10)")
    await job.wait_for_commit("10.a1")
    root = job.roots[0]
    job.path_key = "another key"
    job.create_pod(0, FRAMEWORK, shared=True, nodes=1, checkpoint_directory="")
    root.rename(root.with_name("lost"))
    await job.stop_ranks()
    await job.start(CheckpointId(10, 1))
    report = await job.server.wait_for_report(2, "the refusal", lambda r: r.failure is not None)
    assert report.failure is not None and f"belong in '{root}'" in report.failure.message
    assert report.restore_failed is None, "the operator must not fall back to an older checkpoint"
    assert not root.exists()
    job.create_pod(0, FRAMEWORK, shared=True, nodes=1)
    await job.stop_ranks()
    await job.start(CheckpointId(10, 1))
    await job.wait_for_training("{root}/checkpoint-10")


@pytest.mark.time_scale(5)
async def test_torn_file_of_an_unknown_program_is_restored_without_a_store(job: Job) -> None:
    await job.launch(PLAIN, shared=True, nodes=1, store=None, checkpoint_pattern="ckpt.bin")
    first = CheckpointId(1, 1)
    await job.execute("write('ckpt.bin', 'step 50'); write('train.log', 'started\\n')")
    await job.pods[0].wait_for_log("found checkpoint 1.a1")
    await job.execute("stream = open(root / 'ckpt.bin', 'w'); stream.write('torn'); stream.flush()")
    assert await job.stop_ranks() == {first, CheckpointId(2, 1)}, "only a failed load can show that the file is torn"
    await job.start(first)
    await job.wait_for_training("{root}/ckpt.bin")
    await job.execute("assert open(origin).read() == 'step 50'")
    await job.execute("write('ckpt.bin', 'step 100')")
    evidence = await job.wait_for_evidence(0, lambda evidence: evidence.has_continued)
    assert (evidence.was_read, evidence.is_confirmed) == (None, False)

    job.create_pod(0, PLAIN, shared=True, nodes=1, store=None, checkpoint_pattern="ckpt.bin")
    assert CheckpointId(2, 2) in await job.stop_ranks(), "a new pod finds the checkpoint on its volume"


@pytest.mark.time_scale(5)
async def test_file_that_a_dead_rank_has_left_is_not_taken_while_others_run(job: Job) -> None:
    await job.launch(
        PLAIN.replace("while True:", "time.sleep(600 * rank)\nwhile True:"), shared=True, nodes=1, ranks_per_node=2
    )
    await job.execute("write('ckpt.bin', 'step 50')")
    await job.pods[0].wait_for_log("found checkpoint 1.a1")
    send_command(job.pods[0], "os.write(os.open(root / 'ckpt.bin', os.O_WRONLY | os.O_TRUNC), b'torn'); os._exit(1)")
    report = await job.server.wait_for_report(0, "the failure", lambda r: r.failure is not None)
    await job.server.wait_for_report(0, "several scans", lambda r: r.sequence > report.sequence + 8)
    assert "found checkpoint 2.a1" not in job.pods[0].log
    # Nothing declares the file a save, so it stays as it would on a volume once all ranks have ended.
    assert await job.stop_ranks() == {CheckpointId(2, 1)}


async def test_restart_before_the_first_checkpoint_moves_only_the_unfinished_save(job: Job) -> None:
    write_file(job.base / "shared/output/given.txt")
    await job.launch(PLAIN, shared=True)
    await job.execute("write('results.jsonl', '1\\n'); checkpoints.begin_save(root / 'state'); write('state/model')", 1)
    assert await job.stop_ranks() == set()
    await job.start()
    await job.execute("assert sorted(os.listdir(root)) == ['given.txt', 'results.jsonl']")


async def test_reported_save_is_stored_whole_unless_it_is_empty(job: Job) -> None:
    await job.launch(
        FRAMEWORK.replace("checkpoints.begin_stage", "(root := root / 'logs/temp') and checkpoints.begin_stage"),
        shared=True,
        nodes=1,
    )
    await job.execute(
        "checkpoints.begin_save(root / 'empty'); checkpoints.finish_save(root / 'empty', Scope.RANK, step=5)"
    )
    await job.pods[0].wait_for_log("has written no file")
    await job.execute("write('checkpoint-10/samples/log.jsonl', '1\\n'); save(10)")
    await job.wait_for_commit("10.a1")
    assert "logs/temp/checkpoint-10/samples/log.jsonl" in list_stored(job.s3, "10.a1", 0)
    assert "manifests/5.a1.json" not in job.s3.objects()


async def test_local_checkpoint_on_a_shared_volume_is_restored_without_s3(job: Job) -> None:
    await job.launch(FRAMEWORK, shared=True)
    job.s3.stop()
    await job.execute("save(10)")
    assert await job.stop_ranks() == {CheckpointId(10, 1)}
    await job.start(CheckpointId(10, 1))
    await job.wait_for_training("{root}/checkpoint-10")
    await job.execute("write('checkpoint-10/rank_0.bin', 'overwritten')", 0)
    job.s3.start()
    await job.wait_for_commit("10.a1")


async def test_uncommitted_checkpoint_on_local_disks_is_exchanged_without_s3(job: Job) -> None:
    await job.launch(FRAMEWORK, shared=False)
    job.s3.stop()
    await job.execute("save(10)")
    assert await job.stop_ranks() == {CheckpointId(10, 1)}
    await job.start(CheckpointId(10, 1))
    await job.wait_for_training("{root}/checkpoint-10")
    assert (job.roots[1] / "checkpoint-10/rank_0.bin").exists()


async def test_marker_checkpoint_of_rank_zero_is_distributed_and_verified(job: Job) -> None:
    await job.launch(PLAIN, shared=False, completion_marker="DONE")
    for step, checkpoint in ((10, "10.a1"), (20, "20.a1")):
        link = f"(root / 'newest').unlink(missing_ok=True); (root / 'newest').symlink_to('step-{step}')"
        # This needs a multipart upload.
        await job.execute(
            f"write('step-{step}/state', 'step {step};' * 2_200_000); {link}; write('step-{step}/DONE')", 0
        )
        await job.wait_for_commit(checkpoint)
    corrupt_file(
        max(
            (job.s3.bucket_path / job.s3.config().prefix / "chunks/0").glob("20.*"),
            key=lambda path: path.stat().st_size,
        )
    )
    job.create_pod(0, PLAIN, shared=False, completion_marker="DONE")
    await job.stop_ranks()
    await job.start(CheckpointId(20, 1))
    await job.server.wait_for_report(1, "the checksum fails", lambda r: r.restore_failed is not None)

    await job.stop_ranks()
    await job.start(CheckpointId(10, 1))
    await job.wait_for_training("{root}/step-10")
    assert read_tree(job.roots[1]) == read_tree(job.roots[0])
    assert [(root / "newest").readlink().name for root in job.roots.values()] == ["step-10", "step-10"]


async def test_pod_fetches_only_the_parts_of_other_shards_that_it_needs(job: Job) -> None:
    await job.launch(PLAIN, shared=False)
    await job.execute("write(f'step-10/__{rank}_0.distcp', f'shard {rank}')")
    await job.execute("write('step-10/.metadata'); write('step-10/.complete')", 0)
    await job.wait_for_commit("10.a1")
    await job.stop_ranks()
    await job.start(CheckpointId(10, 1))
    await job.wait_for_training("{root}/step-10")
    assert sorted(read_tree(job.roots[1] / "step-10")) == [".complete", ".metadata", "__1_0.distcp"]
    fetch = "(path,) = checkpoints.restored.fetch_ranges({f'{origin}/__0_0.distcp': [(6, 1)]}).values()"
    await job.execute(f"{fetch}; assert open(path).read()[6] == '0'", 1)


@pytest.mark.suite("components")
async def test_only_two_pods_check_the_room_for_a_restore(job: Job) -> None:
    def has_warning(report: Report | None) -> bool:
        return report is not None and "would fail for lack of space" in str(report.checkpoint_use)

    await job.launch(FRAMEWORK, shared=False, nodes=3, volume_limits={str(job.base): 5 * 2**20})
    await job.execute("save(10, size=2**20)")
    for slot in (0, 1):
        await job.server.wait_for_report(slot, "the warning", has_warning)
    await job.execute("save(20)")
    await job.wait_for_commit("20.a1")
    assert not has_warning(job.server.newest(2))


async def test_deletion_in_the_first_pod_is_mirrored_after_a_newer_commit(job: Job) -> None:
    await job.launch(FRAMEWORK, shared=False)
    for step in (10, 20, 30, 40):
        await job.execute(f"save({step})")
        await job.wait_for_commit(f"{step}.a1")
    await job.execute("write('checkpoint-20/notes.txt')", 1)
    await job.execute("for step in (40, 20): shutil.rmtree(root / f'checkpoint-{step}')", 0)
    await eventually("the deletion", lambda: list(read_tree(job.roots[1] / "checkpoint-20")) == ["notes.txt"])
    assert all((job.roots[1] / f"checkpoint-{step}/rank_1.bin").exists() for step in (10, 30, 40))

    await job.execute("save(50)")
    await eventually("the deletion", lambda: not (job.roots[1] / "checkpoint-40").exists())


async def test_first_save_warns_if_a_restore_would_not_fit(job: Job) -> None:
    await job.launch(FRAMEWORK, shared=False, volume_limits={str(job.base / "disk-1"): 2**20})
    await job.execute("save(10, size=1 if rank else 2**20)")
    await job.server.wait_for_report(1, "the warning", lambda report: "must download 2" in str(report.checkpoint_use))


async def test_first_save_warns_if_the_later_ones_will_not_fit(job: Job) -> None:
    def has_warning(report: Report | None) -> bool:
        return "5 more saves of 2 MiB" in str(report) and "storage limit has room for 3 " in str(report)

    await job.launch(FRAMEWORK, shared=False, volume_limits={str(job.base / "disk-0"): 9 * 2**20})
    await job.execute("save(10, size=2**20, later_saves=5)")
    await job.server.wait_for_report(0, "the warning", has_warning)
    await job.execute("save(20, size=2**20, later_saves=4)")
    await job.wait_for_commit("20.a1")
    assert has_warning(job.server.newest(0)), "the text stays, so that no second alert is sent"
    await job.execute("save(30, size=2**20, later_saves=1)")
    await job.server.wait_for_report(0, "its end", lambda report: "evicted" not in str(report.checkpoint_use))


async def test_best_checkpoint_is_stored_once_and_retained(job: Job) -> None:
    job.create_pod(0, FRAMEWORK, shared=False, nodes=1)
    await job.stop_ranks()
    await job.start(keep_last=2)
    await job.wait_for_training("")
    for step in (10, 20, 30, 40):
        await job.execute(f"save({step}, 'checkpoint-10', size={2**20 if step == 10 else 1})")
        await job.wait_for_commit(f"{step}.a1")
    await job.pods[0].wait_for_log("deleted checkpoint 20.a1")
    assert {name.split("/")[1] for name in job.s3.objects() if name.startswith("steps/")} == {"30.a1", "40.a1"}
    chunks = list((job.s3.bucket_path / job.s3.config().prefix / "chunks/0").iterdir())
    assert {path.name.split(".")[0] for path in chunks} == {"10", "30", "40"}
    assert sum(path.stat().st_size for path in chunks) < 3 * 2**20
    expected = read_tree(job.roots[0] / "checkpoint-10")
    assert len(list(job.roots[0].glob("checkpoint-*"))) == 4, "retention does not touch the directory"

    job.create_pod(0, PLAIN, shared=False, nodes=1)
    await job.stop_ranks()
    await job.start(CheckpointId(40, 1))
    await job.wait_for_training("{root}/checkpoint-40")
    assert read_tree(job.roots[0] / "checkpoint-10") == expected


@pytest.mark.time_scale(40)
async def test_blocked_volume_is_reported_and_hides_no_checkpoint(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    """A named pipe stands in for a file on a stale mount."""
    root = tmp_path / "output"
    store = StoreConfig(bucket="", prefix="run", directory=str(tmp_path))
    new_agent(command=(sys.executable, "-c", "pass"), store=store, checkpoint_directory=str(root))
    root.mkdir()  # The pod replaces one that has saved a checkpoint.
    record = find_state_dir(str(root), JOB_UID) / "0/10.a1.part.json"
    record.parent.mkdir(parents=True)
    content = msgspec.json.encode(describe_part(root, CheckpointId(10, 1))).decode()
    (tmp_path / "record").write_text(content)
    os.mkfifo(record)
    await agent_server.send_directive(0, quiesce_directive(2, parent=1))
    report = await agent_server.wait_for_report(
        0, "the blocked volume", lambda r: bool(r.list_agent_warnings("VolumeBlocked"))
    )
    assert report.list_agent_warnings("VolumeBlocked") == [f"The volume of {root} is not responding."]
    assert report.preflight is None
    with record.open("w") as pipe:
        (tmp_path / "record").replace(record)
        pipe.write(content)
    report = await agent_server.wait_for_report(0, "the verification", lambda r: r.preflight is not None)
    assert report.local_checkpoints == (CheckpointId(10, 1),)
    assert not report.list_agent_warnings("VolumeBlocked")


async def test_every_pod_gets_the_newest_files_if_workers_can_move(job: Job) -> None:
    await job.launch(FRAMEWORK, shared=False)
    await job.execute(
        "attempt = Path(os.environ['CIUIC_ATTEMPT_DIR']); (attempt / 'ray-processes').mkdir()\n"
        "from ciuic.ipc import processes; processes.publish(attempt, worker=processes.Worker())"
    )
    for step, trainer_slot in ((10, 0), (20, 1)):
        await job.execute(
            f"with checkpoints.saving(root / 'step-{step}', Scope.JOB, step={step}):\n"
            f"    write(f'step-{step}/zero_pp_rank_{{rank}}_mp_rank_00_optim_states.pt')\n"
            f"    if rank == {trainer_slot}: write('latest', 'step-{step}')"
        )
        await job.wait_for_commit(f"{step}.a1")
    await job.stop_ranks()
    await job.start(CheckpointId(20, 1))
    await job.wait_for_training("{root}/step-20")
    for root in job.roots.values():
        assert (root / "latest").read_text() == "step-20" and len(read_tree(root / "step-20")) == 2
