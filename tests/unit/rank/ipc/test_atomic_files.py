"""Tests of replacing a file so that no reader sees a part of a write."""

from pathlib import Path

import pytest

from ciuic.ipc.atomic_files import link_atomically, replace_atomically, write_atomically


@pytest.mark.parametrize("has_other_writers", [False, True])
def test_failed_write_leaves_only_the_old_file(tmp_path: Path, has_other_writers: bool) -> None:
    path = tmp_path / "file"
    write_atomically(path, b"old")
    with pytest.raises(OSError, match="full"), replace_atomically(path, has_other_writers=has_other_writers) as partial:
        partial.write_bytes(b"ne")
        raise OSError("full")
    assert path.read_bytes() == b"old" and list(tmp_path.iterdir()) == [path]


def test_overlapping_writers_do_not_mix_their_content(tmp_path: Path) -> None:
    path = tmp_path / "file"
    with replace_atomically(path, has_other_writers=True) as partial:
        partial.write_bytes(b"slow")
        write_atomically(path, b"fast", has_other_writers=True)
        assert path.read_bytes() == b"fast"
    assert path.read_bytes() == b"slow"


def test_link_replaces_the_remains_of_a_killed_writer(tmp_path: Path) -> None:
    path = tmp_path / "link"
    link_atomically(path, "1")
    killed = replace_atomically(path)
    killed.__enter__().symlink_to("2")
    link_atomically(path, "3")
    assert path.readlink() == Path("3") and list(tmp_path.iterdir()) == [path]
