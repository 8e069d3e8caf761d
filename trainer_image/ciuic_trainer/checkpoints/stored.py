"""Reads a committed checkpoint from a running rank. The requests go through the agent, because ranks have no credentials."""

import mmap
import tempfile
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import cast

import torch.distributed

from ciuic import progress
from ciuic.errors import ConfigurationError
from ciuic.ipc.rank_env import RankEnv
from ciuic.snapshots.shard_format import Shard, parse_shard
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.backends.base import ObjectInfo, ObjectNotFoundError, Store
from ciuic_store.data_requests import RUN_SCHEME, DataFile, ObjectRange, Operation
from ciuic_store.errors import ExportError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.selection import BEST, select_checkpoint
from ciuic_trainer.data import remote_files

FIELD = "training.export.checkpoint"
COMMIT_TIMEOUT_SECONDS = 600.0
POLL_SECONDS = 0.5
RANGES_PER_REQUEST = 8


class _AgentStore:
    """The reading methods of a `Store` for the job's run. Its keys are URLs with RUN_SCHEME."""

    location = "checkpoint.path"

    def __init__(self, request_dir: Path) -> None:
        self._request_dir = request_dir

    def read_ranges(self, parts: Sequence[tuple[str, range]], is_needed: Callable[[], bool]) -> Generator[bytes]:
        requests = []
        for key, part in parts:
            url, _, name = key.rpartition("/")
            requests.append(DataFile(name="", url=url, pieces=(ObjectRange(name, part.start, part.stop),)))
        for start in range(0, len(requests), RANGES_PER_REQUEST):
            progress.heartbeat()
            yield from remote_files.run_requests(self._request_dir, requests[start : start + RANGES_PER_REQUEST], FIELD)

    def get(self, key: str) -> tuple[bytes, str]:
        if content := self._request(DataFile(name="", url=key, optional=True)):
            return content, ""
        raise ObjectNotFoundError(f"{key.removeprefix(RUN_SCHEME)} is not in {self.location}")

    def get_uri(self, key: str) -> str:
        return key

    def list(self, prefix: str) -> Sequence[ObjectInfo]:
        names = self._request(DataFile(name="", url=prefix.rstrip("/"), operation=Operation.LIST)).decode().splitlines()
        return [ObjectInfo(prefix + name, 0, "", datetime.now(UTC)) for name in names]

    def _request(self, file: DataFile) -> bytes:
        return remote_files.run_requests(self._request_dir, [file], FIELD)[0]


@contextmanager
def open_best_shard(env: RankEnv, best: CheckpointId) -> Iterator[Shard]:
    """Download this rank's shard of the best checkpoint. All ranks must call this. Raises ConfigurationError.

    If `best` was lost with a pod before it was committed, the shard is from the best checkpoint that the store has.
    """
    request_dir = remote_files.require_download_dir(env, FIELD, "the best checkpoint")
    run = CheckpointRepository(cast("Store", _AgentStore(request_dir)), RUN_SCHEME[:-1], compatibility_key="")
    with tempfile.TemporaryFile(prefix=".", dir=request_dir) as file:
        try:
            choice = [_wait_for_commit(run, best) if env.rank == 0 else best]
            torch.distributed.broadcast_object_list(choice)
            reader = run.open_reader(run.get_manifest(choice[0]))
            file.writelines(reader.read_resharded(env.rank, env.world_size).chunks)
            file.flush()
        except (DamagedCheckpointError, ObjectNotFoundError, ExportError, OSError) as error:
            raise ConfigurationError(
                f"{FIELD}: the best checkpoint, of step {best.step}, cannot be read: {error}; set the field to Last, or export"
                " another step with `kubectl deepseek checkpoints export`"
            ) from error
        yield parse_shard(memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)))


def _wait_for_commit(run: CheckpointRepository, best: CheckpointId) -> CheckpointId:
    deadline = time.monotonic() + COMMIT_TIMEOUT_SECONDS
    while best not in run.list_checkpoints():
        if time.monotonic() > deadline:
            return select_checkpoint(run, BEST).checkpoint
        progress.heartbeat()
        time.sleep(POLL_SECONDS)
    return best
