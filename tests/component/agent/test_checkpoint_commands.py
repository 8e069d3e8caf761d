"""Tests of verifying, exporting and forking checkpoints."""

from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_store.__main__ import main
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.parts import SaveKind
from ciuic_store.repository import CheckpointRepository
from tests.support.processes.agents import attempt_link
from tests.support.processes.runs import FIRST, WORLD, content, corrupt_file, owner, read, save
from tests.support.stored_files import describe_part, upload_part, view_part
from tools.processes.s3_server import S3Server


def open_run(directory: Path, uid: str = "mine") -> CheckpointRepository:
    config = parse_url(str(directory))
    return CheckpointRepository(open_store(config), config.prefix, compatibility_key="", job_uid=uid)


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """Return a run that was rolled back from step 30 to step 10 and has reached step 20 again."""
    run = open_run(tmp_path / "source")
    run.claims.claim(owner(1), "")
    base, *_ = (save(run, step, FIRST) for step in (10, 20, 30))
    save(run, 20, attempt_link(2, 1, base))
    return tmp_path / "source"


def test_verify_finds_a_flipped_bit(source: Path, capsys: pytest.CaptureFixture[str]) -> None:
    corrupt_file(source / "steps/20.a1.mine/rank-00001")
    main(["verify", str(source)])
    assert capsys.readouterr().out == "20.a2: OK, 2,000 bytes verified\n"
    with pytest.raises(SystemExit, match=r"damaged checkpoints: 20\.a1$"):
        main(["verify", str(source), "--all"])


def test_fork_copies_the_step_of_the_current_lineage(source: Path, tmp_path: Path) -> None:
    arguments = ["fork", str(source), str(tmp_path / "fork")]
    checkpoint = CheckpointId(20, 2)
    with pytest.raises(SystemExit, match=r"30 does not exist on the current lineage; the run has 30\.a1"):
        main([*arguments, "--checkpoint=30"])
    main([*arguments, "--checkpoint=20"])
    with pytest.raises(SystemExit, match="already in use"):
        main(arguments)
    fork = open_run(tmp_path / "fork", "new")
    assert fork.claims.claim(owner(3, "new"), "") is None
    assert fork.catalog.list_checkpoints() == [checkpoint] and read(fork, checkpoint, 1) == content(checkpoint, 1)


def test_fork_copies_the_code_and_its_package_versions(source: Path, tmp_path: Path) -> None:
    open_run(source).code.record_requirements("sha256:ab", "image", "six==1.0")
    (source / "code/ab.tar.gz").write_bytes(b"code")
    main(["fork", str(source), str(tmp_path / "fork")])
    fork = open_run(tmp_path / "fork")
    assert b"".join(fork.code.read_code("sha256:ab")) == b"code"
    assert fork.code.read_requirements("sha256:ab", "image") == "six==1.0"


def test_failed_fork_commits_nothing_and_can_be_repeated(source: Path, tmp_path: Path) -> None:
    arguments = ["fork", str(source), str(tmp_path / "fork")]
    fork = open_run(tmp_path / "fork")
    corrupt_file(source / "steps/20.a2.mine/rank-00001")
    with pytest.raises(SystemExit, match="fails its checksum"):
        main(arguments)
    assert fork.attempts.list_attempts() and not fork.catalog.list_checkpoints()
    corrupt_file(source / "steps/20.a2.mine/rank-00001")  # This flips the bit back.
    main(arguments)
    assert fork.catalog.list_checkpoints() == [CheckpointId(20, 2)]


def test_export_merges_the_files_of_all_pods(tmp_path: Path, s3: S3Server, credentials: None) -> None:
    run = open_run(tmp_path / "run")
    checkpoint = CheckpointId(10, 1)
    for slot in range(WORLD):
        root = tmp_path / f"pod-{slot}"
        (root / "step-10/state").mkdir(parents=True)
        for name in ("config", f"state/{slot}"):
            (root / "step-10" / name).write_text(f"pod {slot}")
        upload_part(
            run, view_part(describe_part(root, checkpoint, slot, WORLD, name="step-10", kind=SaveKind.DECLARED))
        )
    run.writer.commit(checkpoint, (FIRST,), WORLD)
    arguments = ["export", str(tmp_path / "run"), f"s3://{s3.bucket}/model", f"--endpoint={s3.endpoint}"]
    main(arguments)
    exported = {name: (s3.bucket_path / "model" / name).read_text() for name in s3.objects("model")}
    assert exported == {"config": "pod 0", "state/0": "pod 0", "state/1": "pod 1"}
    with pytest.raises(SystemExit, match="is not empty"):
        main(arguments)
