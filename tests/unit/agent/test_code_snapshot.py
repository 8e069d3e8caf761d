"""Tests of the extraction and the restoration of a code snapshot."""

import os
import shutil
import tarfile
from pathlib import Path

import pytest

from ciuic_agent.project.errors import PreparationError
from ciuic_agent.project.snapshot import Snapshot
from tests.support.projects import pack_snapshot


def receive(tmp_path: Path, files: dict[str, str], *others: tarfile.TarInfo) -> Snapshot:
    digest, archive = pack_snapshot(files, others)
    for name in ("root", "state", "outside"):
        (tmp_path / name).mkdir(exist_ok=True)
    snapshot = Snapshot(digest, tmp_path / "root", tmp_path / "state")
    snapshot.receive([archive], "s3://code")
    return snapshot


def entry(name: str, kind: bytes, target: object = "") -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.type = kind
    member.linkname = str(target)
    return member


@pytest.mark.parametrize(
    "member",
    [
        entry("../outside/file", tarfile.REGTYPE),
        entry("/outside/file", tarfile.REGTYPE),
        entry(".", tarfile.SYMTYPE, "/"),
        entry(".ciuic.project/ready", tarfile.REGTYPE),
        entry("passwd", tarfile.LNKTYPE, "/etc/passwd"),
        entry("pipe", tarfile.FIFOTYPE),
    ],
    ids=lambda member: member.name,
)
def test_hostile_entry_is_refused(tmp_path: Path, member: tarfile.TarInfo) -> None:
    with pytest.raises(PreparationError, match="The entry"):
        receive(tmp_path, {}, member).extract()


def test_nothing_is_written_through_a_link(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    links = entry("a", tarfile.SYMTYPE, outside), entry("b", tarfile.SYMTYPE, outside / "b")
    snapshot = receive(tmp_path, {"a/file": "1", "b": "2", "lib/model.py": "3"}, *links)
    snapshot.extract()
    shutil.rmtree(tmp_path / "root/lib")
    (tmp_path / "root/lib").symlink_to(outside)
    snapshot.extract()
    assert not list(outside.iterdir())
    assert (tmp_path / "root/lib/model.py").read_text() == "3"


def test_only_changed_files_are_restored_and_their_hard_links_keep_the_change(tmp_path: Path) -> None:
    files = {"run.sh": "#!/bin/sh", "last.pt": "old", "train.py": ""}
    root = tmp_path / "root"
    snapshot = receive(tmp_path, files)
    assert snapshot.extract() == list(files) and os.access(root / "run.sh", os.X_OK)
    (root / "last.pt").write_text("trained")
    (root / "staged").hardlink_to(root / "last.pt")
    assert snapshot.extract() == ["last.pt"]
    assert ((root / "last.pt").read_text(), (root / "staged").read_text()) == ("old", "trained")
    assert receive(tmp_path, files).extract() == []  # A restarted agent compares the content.


def test_restart_keeps_a_checkpoint_that_has_replaced_an_uploaded_one(tmp_path: Path) -> None:
    files = {"last.pt": "\0local", "config.yaml": "a"}
    root = tmp_path / "root"
    snapshot = receive(tmp_path, files)
    snapshot.extract()
    (root / "last.pt").write_text("\0trained")
    (root / "config.yaml").write_text("b")
    assert snapshot.extract(keeps_binary_files=True) == ["config.yaml"]
    assert snapshot.extract(keeps_binary_files=True) == [] and not snapshot.is_unchanged(root / "last.pt")
    assert (root / "last.pt").read_text() == "\0trained"


def test_truncated_archive_is_not_kept(tmp_path: Path) -> None:
    digest, archive = pack_snapshot({"train.py": ""})
    snapshot = Snapshot(digest, tmp_path, tmp_path)
    with pytest.raises(PreparationError, match="is damaged"):
        snapshot.receive([archive[:-9]], "s3://code")
    assert not snapshot.is_downloaded


def test_what_the_installation_has_changed_is_not_restored(tmp_path: Path) -> None:
    snapshot = receive(tmp_path, {"version.py": "unknown", "train.py": ""})
    snapshot.extract()
    (tmp_path / "root/version.py").write_text("1.0")
    snapshot.keep_changes()
    (tmp_path / "root/train.py").unlink()
    assert snapshot.extract() == ["train.py"]
