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


def test_digests_show_which_files_differ_between_two_uploads(tmp_path: Path) -> None:
    first = receive(tmp_path, {"run.sh": "#!/bin/sh", "config.yaml": "a"})
    first.extract()
    assert os.access(tmp_path / "root/run.sh", os.X_OK)
    before = first.hash_files()
    after = receive(tmp_path, {"run.sh": "#!/bin/sh", "config.yaml": "b"}).hash_files()
    assert [path for path in before if before[path] != after[path]] == [str(tmp_path / "root/config.yaml")]


def test_truncated_archive_is_not_kept(tmp_path: Path) -> None:
    digest, archive = pack_snapshot({"train.py": ""})
    snapshot = Snapshot(digest, tmp_path, tmp_path)
    with pytest.raises(PreparationError, match="is damaged"):
        snapshot.receive([archive[:-9]], "s3://code")
    assert not snapshot.is_downloaded
