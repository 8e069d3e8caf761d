"""Tests huge pages with real files in memory."""

import errno
import os
import sys
import tempfile
from pathlib import Path

import pytest

from ciuic.hook.requested_saves.file_pool import PooledFile
from ciuic.system.huge_pages import HUGE_PAGE_BYTES, allocate_huge_pages
from ciuic_store.snapshots.memory_tier import MemoryTier, MemoryTierFull

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has memory-backed volumes")


@pytest.fixture
def memory():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


def test_file_keeps_its_content_and_no_mapping_remains(memory):
    content = os.urandom(HUGE_PAGE_BYTES + 5)
    with (memory / "file").open("w+b", buffering=0) as file:
        file.write(content)
        allocate_huge_pages(file.fileno(), 0, 3 * HUGE_PAGE_BYTES + 5)
    assert (memory / "file").read_bytes() == content.ljust(3 * HUGE_PAGE_BYTES, b"\0")
    assert str(memory) not in Path("/proc/self/maps").read_text()


def test_pooled_file_has_exactly_its_data_as_it_grows_and_shrinks(memory):
    torch = pytest.importorskip("torch")
    for size_bytes in (3_000_000, 5_000_000, 100):
        data = torch.randint(256, [size_bytes], dtype=torch.uint8)
        with PooledFile(memory / "file") as file:
            for _ in range(2):
                file.write(b"header")
                file.write_tensor(data)
        assert (memory / "file").read_bytes() == 2 * (b"header" + data.numpy().tobytes())


def test_buffer_that_does_not_fit_holds_no_memory(memory, monkeypatch):
    allocate = os.posix_fallocate

    def allocate_within_limit(descriptor, offset, size):
        if offset + size > 2 * HUGE_PAGE_BYTES:
            raise OSError(errno.ENOSPC, "No space left on device")
        allocate(descriptor, offset, size)

    monkeypatch.setattr(os, "posix_fallocate", allocate_within_limit)
    with pytest.raises(MemoryTierFull):
        MemoryTier(memory, 0, 1).prepare(4 * HUGE_PAGE_BYTES, 1)
    assert [path.stat().st_blocks for path in memory.iterdir()] == [0]
