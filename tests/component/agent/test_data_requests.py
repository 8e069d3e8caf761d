"""Tests of prefetching token shards from a real S3 server into a cache that several pods share."""

import multiprocessing
import os
import signal
import zlib
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from botocore.stub import Stubber

from ciuic_agent.data.cache import CacheFullError, ShardCache
from ciuic_agent.data.request_server import DataRequestServer
from ciuic_api.wire.agent_config import STORE_KEYS
from ciuic_store import data_requests
from ciuic_store.backends.s3 import S3Store
from ciuic_store.data_requests import DataFile
from ciuic_store.manifest import DamagedCheckpointError
from tests.component.agent.conftest import NewAgent
from tests.component.agent.test_ranks import has_exited, request_start
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import rank_command
from tests.support.processes.s3_server import S3Server
from tests.support.processes.volumes import small_volume
from tests.support.waiting import until

SIZE_BYTES = 64 * 1024
SHARDS = [bytes([number]) * SIZE_BYTES for number in range(6)]


def shard(number: int) -> DataFile:
    data = SHARDS[number]
    url = f"s3://checkpoints/tokens/{number}"
    return DataFile(name=str(number), url=url, size_bytes=len(data), crc32=zlib.crc32(data))


@pytest.fixture
def source(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write the token shards into the bucket's backing directory and return it."""
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    directory = s3.bucket_path / "tokens"
    directory.mkdir()
    for number, data in enumerate(SHARDS):
        (directory / str(number)).write_bytes(data)
    return directory


class Pod:
    """A request server as its ranks see it: they request files, which then appear in a directory."""

    def __init__(self, s3: S3Server, root: Path, disk: Path, limit_bytes: int = 0) -> None:
        self.directory = root
        self.directory.mkdir()
        self.cache = ShardCache(disk, limit_bytes, min_free_fraction=0.0)
        self.request_server = DataRequestServer(s3.config(), self.cache)
        self.request_server.serve_directory(self.directory)

    def request(self, *numbers: int, requester: str = "0") -> None:
        data_requests.request_files(self.directory, requester, [shard(number) for number in numbers])

    def stub(self, bucket: str) -> Any:
        store = self.request_server._get_store(bucket)
        assert isinstance(store, S3Store)
        return Stubber(store._client)

    def has(self, *numbers: int) -> bool:
        return all((self.directory / str(number)).exists() for number in numbers)

    def read(self, number: int) -> bytes:
        return (self.directory / str(number)).read_bytes()

    def problem(self, number: int) -> data_requests.DownloadProblem | None:
        return data_requests.read_problem(self.directory, str(number))


def test_shards_are_downloaded_and_reused_from_the_cache(
    s3: S3Server, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciuic_store.backends.base.PART_BACKOFF_SECONDS", (0.0, 0.0))
    first = Pod(s3, tmp_path / "first", tmp_path / "disk")
    first.request(0, 1, 2)
    until(lambda: first.has(0, 1, 2))
    assert [first.read(number) for number in (0, 1, 2)] == SHARDS[:3]
    s3.stop()
    second = Pod(s3, tmp_path / "second", tmp_path / "disk")
    second.request(2, 1)
    until(lambda: second.has(1, 2))
    second.request(2, 3)
    until(lambda: second.problem(3) is not None)
    problem = second.problem(3)
    assert problem is not None and not problem.permanent, "an S3 outage is transient"
    s3.start()
    until(lambda: second.has(3))


def test_corrupt_shards_are_not_used(
    s3: S3Server, source: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()
    ShardCache(disk).get_path(shard(0)).write_bytes(b"x" * SIZE_BYTES)
    (source / "1").write_bytes(b"y" * SIZE_BYTES)
    pod = Pod(s3, tmp_path / "pod", disk)
    pod.request(0, 1, 2)
    until(lambda: pod.has(0, 2))
    assert pod.read(0) == SHARDS[0]
    until(lambda: (problem := pod.problem(1)) is not None and problem.permanent)
    assert not pod.has(1) and "does not match the size or checksum" in caplog.messages[0]
    (source / "1").unlink()
    until(lambda: (problem := pod.problem(1)) is not None and "is not in" in problem.message)


def test_only_unused_shards_are_evicted(s3: S3Server, source: Path, tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    first, second = (Pod(s3, tmp_path / name, disk, limit_bytes=3 * SIZE_BYTES) for name in ("one", "other"))
    first.request(0)
    until(lambda: first.has(0))
    second.request(1, 2)
    until(lambda: second.has(1, 2))
    first.request(0, 3)
    until(lambda: first.problem(3) is not None)
    assert second.has(1, 2) and first.has(0), "all three are in use"
    second.request(2)
    until(lambda: first.has(3))
    assert first.has(0) and second.has(2) and not second.has(1)
    assert len(list(disk.iterdir())) == 3


def test_least_recently_used_shard_is_evicted_first(tmp_path: Path) -> None:
    cache = ShardCache(tmp_path, limit_bytes=3 * SIZE_BYTES, min_free_fraction=0.0)
    for number in range(3):
        assert cache.put(shard(number), [SHARDS[number]])
        os.utime(cache.get_path(shard(number)), (number, number))
    assert cache.acquire(shard(0))
    cache.release_except(())
    assert cache.put(shard(3), [SHARDS[3]])
    assert [number for number in range(4) if cache.get_path(shard(number)).exists()] == [0, 2, 3]


def test_nearly_full_disk_holds_only_the_shards_in_use(tmp_path: Path) -> None:
    cache = ShardCache(tmp_path, min_free_fraction=1.0)
    assert cache.put(shard(0), [SHARDS[0]]) and cache.acquire(shard(0))
    for number in (1, 2):
        assert cache.put(shard(number), [SHARDS[number]])
    assert [number for number in range(3) if cache.get_path(shard(number)).exists()] == [0, 2]


def write_forever(disk: Path) -> None:
    def chunks() -> Iterator[bytes]:
        yield b"torn"
        (disk / "writing").touch()
        signal.pause()

    ShardCache(disk).put(shard(0), chunks())


def test_killed_writer_does_not_block_later_downloads(tmp_path: Path) -> None:
    cache = ShardCache(tmp_path, min_free_fraction=0.0)
    writer = multiprocessing.get_context("fork").Process(target=write_forever, args=(tmp_path,))
    writer.start()
    until((tmp_path / "writing").exists)
    assert not cache.put(shard(0), [SHARDS[0]]), "another process is writing the shard"
    assert writer.pid is not None
    os.kill(writer.pid, signal.SIGKILL)
    writer.join()
    assert not cache.acquire(shard(0))
    assert cache.put(shard(0), [SHARDS[0]]) and cache.acquire(shard(0))


def acquire_as_other_user(disk: Path) -> None:
    os.setuid(65534)
    assert ShardCache(disk).acquire(shard(0)), "the cached shard is readable"
    with pytest.raises(PermissionError):
        ShardCache(disk).put(shard(1), [SHARDS[1]])


def test_a_cache_of_another_user_is_read() -> None:
    with TemporaryDirectory() as name:
        disk = Path(name)
        disk.chmod(0o755)
        assert ShardCache(disk, min_free_fraction=0.0).put(shard(0), [SHARDS[0]])
        reader = multiprocessing.get_context("fork").Process(target=acquire_as_other_user, args=(disk,))
        reader.start()
        reader.join()
        assert reader.exitcode == 0


def test_failed_writes_leave_no_files(tmp_path: Path) -> None:
    with pytest.raises(CacheFullError, match="raise cache"):
        ShardCache(tmp_path, limit_bytes=SIZE_BYTES - 1).put(shard(0), [SHARDS[0]])
    with pytest.raises(DamagedCheckpointError):
        ShardCache(tmp_path, min_free_fraction=0.0).put(shard(0), [SHARDS[0][:-1]])
    assert not list(tmp_path.iterdir())


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a volume that is one page too small for two shards."""
    with small_volume(tmp_path / "disk", 2 * SIZE_BYTES - 4096) as disk:
        yield disk


def test_cache_recovers_when_the_disk_fills_during_a_download(
    s3: S3Server, source: Path, tmp_path: Path, small_disk: Path
) -> None:
    """Two pods download one shard each, but only one of them fits."""
    pod = Pod(s3, tmp_path / "pod", small_disk)

    def chunks() -> Iterator[bytes]:
        yield SHARDS[0][: SIZE_BYTES // 2]
        pod.request(1)
        until(lambda: pod.has(1))
        yield SHARDS[0][SIZE_BYTES // 2 :]

    with pytest.raises(CacheFullError, match="disk of the data cache is full"):
        ShardCache(small_disk, min_free_fraction=0.0).put(shard(0), chunks())
    assert [path.name for path in small_disk.iterdir()] == [pod.cache.get_path(shard(1)).name]
    assert pod.read(1) == SHARDS[1]
    pod.request(0)
    until(lambda: pod.has(0))
    assert pod.read(0) == SHARDS[0]


async def test_rank_receives_data_without_credentials(
    s3: S3Server, agent_server: FakeAgentServer, source: Path, new_agent: NewAgent, tmp_path: Path
) -> None:
    file = shard(4)
    agent = new_agent(
        environment=s3.environment() | {"CIUIC_CACHE_DIR": str(tmp_path)},
        store=s3.config(),
        hidden_variables=STORE_KEYS,
        command=rank_command("data", file.url, file.size_bytes, file.crc32),
    )
    await request_start(agent_server, agent)
    await agent_server.wait_for_report(0, "the rank exits", has_exited)
    await agent.wait_for_log(f"received {SIZE_BYTES} bytes and keys []")


def test_expired_keys_are_renewed_while_ranks_wait(source: Path, s3: S3Server, tmp_path: Path) -> None:
    pod = Pod(s3, tmp_path / "pod", tmp_path / "disk")
    with pod.stub("checkpoints") as stubber:
        for _ in range(20):
            stubber.add_client_error("get_object", "ExpiredToken", http_status_code=400)
        pod.request(0)
        until(lambda: pod.problem(0) is not None)
        problem = pod.problem(0)
        assert problem is not None and "ExpiredToken" in problem.message and not problem.permanent
    until(lambda: pod.has(0))


@pytest.mark.parametrize(("code", "status"), [("NoSuchKey", 404), ("AccessDenied", 403)])
def test_missing_optional_file_appears_empty(
    source: Path, s3: S3Server, tmp_path: Path, code: str, status: int
) -> None:
    """S3 returns 403 for a missing object if the credentials may not list the bucket."""
    pod = Pod(s3, tmp_path / "pod", tmp_path / "disk")
    with pod.stub("models") as stubber:
        stubber.add_client_error("get_object", code, http_status_code=status)
        index = DataFile(name="index", url="s3://models/small/model.safetensors.index.json", optional=True)
        data_requests.request_files(pod.directory, "0", [index])
        until(lambda: (pod.directory / "index").exists())
    assert (pod.directory / "index").read_bytes() == b""
