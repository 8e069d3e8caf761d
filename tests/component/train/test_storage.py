"""Tests of a rank's access to a real S3 server, and of the token cache that the ranks on a node share."""

import multiprocessing
import os
import signal
import sys
import traceback
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from typing import Any

import pytest
from botocore.stub import Stubber

from ciuic_api.wire.agent_config import STORE_KEYS_ENV
from ciuic_store.backends.base import StoreRejectedError, StoreUnreachableError
from ciuic_store.backends.s3 import S3Store
from ciuic_trainer import storage
from ciuic_trainer.data import cache
from ciuic_trainer.data.cache import CacheFullError, CorruptShardError, RemoteShard, ShardCache
from ciuic_trainer.data.dataset import DTYPE, FORMAT, Manifest, Split, TokenShard
from ciuic_trainer.data.sources import RemoteFiles
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.storage import ObjectRange, RemoteFolder
from tests.support.needs import require
from tests.support.processes.volumes import small_volume
from tools.host import Need
from tools.processes.s3_server import SECRET_KEY, S3Server
from tools.processes.waiting import until

SIZE_BYTES = 64 * 1024
CONTENTS = [bytes([number]) * SIZE_BYTES for number in range(6)]
SHARDS = tuple(
    TokenShard(file=str(number), split=Split.TRAIN, tokens=SIZE_BYTES // 4, crc32=zlib.crc32(content))
    for number, content in enumerate(CONTENTS)
)
MANIFEST = Manifest(format=FORMAT, dtype=DTYPE, vocabulary_size=9, end_token=0, tokenizer_crc32=0, shards=SHARDS)
REPORTED_FRAMES = 12


@pytest.fixture(autouse=True)
def _fast_retries_and_no_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ciuic_store.backends.base.PART_BACKOFF_SECONDS", (0.0, 0.0))
    monkeypatch.setattr(storage, "RETRY_SECONDS", 0.05)
    monkeypatch.setattr(cache, "MIN_FREE_FRACTION", 0.0)
    storage._connect.cache_clear()


@pytest.fixture
def source(s3: S3Server) -> Path:
    """Write the token shards into the bucket's backing directory and return it."""
    directory = s3.bucket_path / "tokens"
    directory.mkdir()
    for number, content in enumerate(CONTENTS):
        (directory / str(number)).write_bytes(content)
    return directory


def open_tokens(s3: S3Server) -> RemoteFolder:
    return RemoteFolder("s3://checkpoints/tokens", s3.config(), "training.data.path")


def stub(folder: RemoteFolder) -> Any:
    assert isinstance(folder.store, S3Store)
    return Stubber(folder.store._client)


def wait_for_output(capsys: pytest.CaptureFixture[str], text: str) -> str:
    parts = []

    def has_text() -> bool:
        parts.append(capsys.readouterr().err)
        return text in "".join(parts)

    until(has_text)
    return "".join(parts)


# --- Outages, credentials and errors ---


@pytest.mark.suite("slow")
def test_prefetched_shards_outlast_an_outage_and_others_are_awaited(
    s3: S3Server, source: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    disk = tmp_path / "disk"
    first, second = (RemoteFiles(open_tokens(s3), MANIFEST, ShardCache(disk)) for _ in range(2))
    first.prefetch(Split.TRAIN, SHARDS[:3])
    until(lambda: len(list(disk.glob("?" * 32))) == 3)
    # The thread outlives this test. It would request the shards again in later tests, once the disk is deleted.
    first.prefetch(Split.TRAIN, ())
    s3.stop()
    assert [second.tokens(shard).tobytes() for shard in SHARDS[:3]] == CONTENTS[:3]
    with ThreadPoolExecutor() as threads:
        tokens = threads.submit(second.tokens, SHARDS[3])
        wait_for_output(capsys, "waiting for training.data.path: bucket checkpoints")
        s3.start()
        assert tokens.result().tobytes() == CONTENTS[3]


@pytest.mark.suite("slow")
def test_wait_for_a_frozen_store_is_visible_in_the_reported_frames(s3: S3Server, source: Path) -> None:
    reader = Thread(target=open_tokens(s3).read_optional, args=("0",))
    s3.signal(signal.SIGSTOP)
    reader.start()

    def list_functions(thread: int | None) -> list[str]:
        return [frame.name for frame in traceback.extract_stack(sys._current_frames()[thread or 0])]

    until(lambda: any("getresponse" in list_functions(thread) for thread in sys._current_frames()))
    assert "wait_for" in list_functions(reader.ident)[-REPORTED_FRAMES:]
    s3.signal(signal.SIGCONT)
    reader.join()


@pytest.mark.suite("slow")
def test_rank_waits_for_rotated_keys(
    s3: S3Server, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for version, changes in (("old", {"AWS_SECRET_ACCESS_KEY": "expired"}), ("new", {})):
        (tmp_path / version).mkdir()
        for name, value in (s3.environment() | changes).items():
            (tmp_path / version / name).write_text(value)
    (tmp_path / "..data").symlink_to("old")
    monkeypatch.setenv(STORE_KEYS_ENV, str(tmp_path))
    folder = open_tokens(s3)
    with monkeypatch.context() as patch, pytest.raises(ConfigurationError, match="rejected the credentials"):
        patch.setattr(storage, "CREDENTIAL_RENEWAL_SECONDS", 0.0)
        folder.read_optional("0")
    with ThreadPoolExecutor() as threads:
        content = threads.submit(folder.read_optional, "0")
        wait_for_output(capsys, "rejected the credentials")
        (tmp_path / "next").symlink_to("new")
        (tmp_path / "next").rename(tmp_path / "..data")
        assert content.result() == CONTENTS[0]


@pytest.mark.suite("slow")
def test_keys_are_masked_in_warnings_and_errors(s3: S3Server, source: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = open_tokens(s3)
    folder.list_files()
    errors = [StoreRejectedError(f"signed with {SECRET_KEY}"), StoreUnreachableError(f"sent {SECRET_KEY}")]

    def fail() -> None:
        raise errors.pop()

    with pytest.raises(ConfigurationError) as failure:
        folder.wait_for(fail)
    assert capsys.readouterr().err == "waiting for training.data.path: sent ***\n"
    assert str(failure.value) == "training.data.path: signed with ***"
    assert SECRET_KEY not in "".join(traceback.format_exception(failure.value))


@pytest.mark.parametrize(("code", "status"), [("NoSuchKey", 404), ("AccessDenied", 403)])
@pytest.mark.suite("slow")
def test_missing_optional_file_is_empty(s3: S3Server, code: str, status: int) -> None:
    """S3 returns 403 for a missing object if the credentials may not list the bucket."""
    folder = open_tokens(s3)
    with stub(folder) as stubber:
        stubber.add_client_error("get_object", code, http_status_code=status)
        assert folder.read_optional("manifest.json") == b""


@pytest.mark.suite("slow")
def test_damaged_inputs_are_errors(s3: S3Server, source: Path, tmp_path: Path) -> None:
    files = RemoteFiles(open_tokens(s3), MANIFEST, ShardCache(tmp_path / "disk"))
    (source / "1").write_bytes(b"y" * SIZE_BYTES)
    (source / "2").unlink()
    with pytest.raises(ConfigurationError, match="tokens/1 does not match the size or checksum"):
        files.tokens(SHARDS[1])
    with pytest.raises(ConfigurationError, match="tokens/2 is not in bucket"):
        files.tokens(SHARDS[2])
    with pytest.raises(ConfigurationError, match="tokens/0 is truncated"):
        open_tokens(s3).read_ranges([ObjectRange("0", 1, SIZE_BYTES + 1)])


# --- The cache ---


class Bucket:
    """Provides the shards without a server, and counts their downloads."""

    def __init__(self) -> None:
        self.downloads: Counter[int] = Counter()
        self.shards = [self.make_shard(number, self._make_download(number)) for number in range(len(CONTENTS))]

    def make_shard(self, number: int, download: Callable[[], Iterator[bytes]]) -> RemoteShard:
        return RemoteShard(str(number), SIZE_BYTES, SHARDS[number].crc32, download)

    def _make_download(self, number: int) -> Callable[[], Iterator[bytes]]:
        def download() -> Iterator[bytes]:
            self.downloads[number] += 1
            yield CONTENTS[number]

        return download

    def list_cached(self, disk: ShardCache) -> list[int]:
        return [number for number, shard in enumerate(self.shards) if disk.get_path(shard).exists()]


def read(disk: ShardCache, shard: RemoteShard) -> bytes:
    with disk.open(shard) as file:
        file.seek(0)
        return file.read()


def prefetch(disk: ShardCache, shards: list[RemoteShard]) -> None:
    while disk.prefetch_next(shards):
        disk.reserve(shards)


def test_ranks_download_each_shard_once(tmp_path: Path) -> None:
    bucket = Bucket()

    def run_rank(rank: int) -> list[bytes]:
        disk = ShardCache(tmp_path)
        if rank % 2:
            prefetch(disk, bucket.shards)
        return [read(disk, shard) for shard in bucket.shards]

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(run_rank, range(8))) == [CONTENTS] * 8
    assert list(bucket.downloads.values()) == [1] * len(CONTENTS)
    assert len(list(tmp_path.iterdir())) == len(CONTENTS)


def test_only_an_awaited_shard_evicts_a_reserved_one(tmp_path: Path) -> None:
    bucket = Bucket()
    disk = ShardCache(tmp_path, 3 * SIZE_BYTES)
    with pytest.raises(CacheFullError):
        prefetch(disk, bucket.shards)
    assert bucket.list_cached(disk) == [0, 1, 2]
    assert read(disk, bucket.shards[4]) == CONTENTS[4]
    assert bucket.list_cached(disk) == [0, 1, 4], "the least urgent shard is evicted"
    assert bucket.downloads.total() == 4


def test_least_recently_used_shard_is_evicted_first(tmp_path: Path) -> None:
    bucket = Bucket()
    disk = ShardCache(tmp_path, 3 * SIZE_BYTES)
    prefetch(disk, bucket.shards[:3])
    for number, used_at in enumerate((3, 1, 2)):
        os.utime(disk.get_path(bucket.shards[number]), (used_at, used_at))
    prefetch(disk, bucket.shards[3:4])
    assert bucket.list_cached(disk) == [0, 2, 3]


def test_running_download_counts_toward_the_limit(tmp_path: Path) -> None:
    bucket = Bucket()
    disk = ShardCache(tmp_path, SIZE_BYTES)

    def download() -> Iterator[bytes]:
        with pytest.raises(CacheFullError):
            disk.open(bucket.shards[1])
        yield CONTENTS[0]

    assert read(disk, bucket.make_shard(0, download)) == CONTENTS[0]


def test_nearly_full_disk_holds_only_the_awaited_shard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "MIN_FREE_FRACTION", 1.0)
    bucket = Bucket()
    disk = ShardCache(tmp_path)
    assert [read(disk, shard) for shard in bucket.shards[:2]] == CONTENTS[:2]
    with pytest.raises(CacheFullError):
        prefetch(disk, bucket.shards)
    assert bucket.list_cached(disk) == [1]


def test_corrupt_copies_are_downloaded_again(tmp_path: Path) -> None:
    bucket = Bucket()
    disk = ShardCache(tmp_path)
    disk.get_path(bucket.shards[0]).write_bytes(b"x" * SIZE_BYTES)
    responses = [CONTENTS[0], b"damaged in transit"]
    assert read(disk, bucket.make_shard(0, lambda: iter([responses.pop()]))) == CONTENTS[0]


def test_failed_downloads_leave_no_files(tmp_path: Path) -> None:
    bucket = Bucket()
    with pytest.raises(StoreRejectedError, match=r"raise cache\.size"):
        ShardCache(tmp_path, SIZE_BYTES - 1).open(bucket.shards[0])
    with pytest.raises(CorruptShardError):
        ShardCache(tmp_path).open(bucket.make_shard(0, lambda: iter([CONTENTS[0][:-1]])))
    assert not list(tmp_path.iterdir())


def download_forever(directory: Path) -> None:
    def download() -> Iterator[bytes]:
        yield b"torn"
        (directory / "writing").touch()
        signal.pause()

    ShardCache(directory).open(Bucket().make_shard(0, download))


@pytest.mark.suite("slow")
def test_killed_rank_does_not_block_later_downloads(tmp_path: Path) -> None:
    bucket = Bucket()
    disk = ShardCache(tmp_path)
    writer = multiprocessing.get_context("fork").Process(target=download_forever, args=(tmp_path,))
    writer.start()
    until((tmp_path / "writing").exists)
    prefetch(disk, bucket.shards[:2])
    assert bucket.list_cached(disk) == [1], "another rank is downloading shard 0"
    writer.kill()
    assert read(disk, bucket.shards[0]) == CONTENTS[0]
    writer.join()


def read_as_other_user(directory: Path) -> None:
    os.setuid(65534)
    assert read(ShardCache(directory), Bucket().shards[0]) == CONTENTS[0]
    with pytest.raises(PermissionError):
        ShardCache(directory).open(Bucket().shards[1])


@pytest.mark.suite("slow")
def test_a_cache_of_another_user_is_read() -> None:
    require(Need.OTHER_USER)
    with TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)
        prefetch(ShardCache(directory), Bucket().shards[:1])
        reader = multiprocessing.get_context("fork").Process(target=read_as_other_user, args=(directory,))
        reader.start()
        reader.join()
        assert reader.exitcode == 0


@pytest.mark.suite("slow")
def test_cache_recovers_when_the_disk_fills_during_a_download(tmp_path: Path) -> None:
    bucket = Bucket()
    with small_volume(tmp_path / "disk", 2 * SIZE_BYTES - 4096) as directory:
        disk = ShardCache(directory)

        def download() -> Iterator[bytes]:
            yield CONTENTS[0][: SIZE_BYTES // 2]
            prefetch(disk, bucket.shards[1:2])
            yield CONTENTS[0][SIZE_BYTES // 2 :]

        with pytest.raises(CacheFullError, match="disk of the data cache is full"):
            disk.open(bucket.make_shard(0, download))
        assert list(directory.iterdir()) == [disk.get_path(bucket.shards[1])]
        assert read(disk, bucket.shards[0]) == CONTENTS[0]
