"""Reads a committed checkpoint from a running rank."""

import mmap
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

import torch.distributed

from ciuic import progress
from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.spec import RUN_SCHEME
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.selection import BEST, ExportError, select_checkpoint
from ciuic_store.snapshots.shard_format import Shard, parse_shard
from ciuic_trainer.errors import ConfigurationError, ResourceError
from ciuic_trainer.storage import open_remote_folder

FIELD = "training.export.checkpoint"
COMMIT_TIMEOUT_SECONDS = 600.0
POLL_SECONDS = 0.5


@contextmanager
def open_best_shard(env: RankEnv, best: CheckpointId) -> Iterator[Shard]:
    """Download this rank's shard of the best checkpoint. All ranks must call this. Raises ConfigurationError.

    If `best` was lost with a pod before it was committed, the shard is from the best checkpoint that the store has.
    """
    folder = open_remote_folder(RUN_SCHEME, env, "checkpoint.path")
    run = CheckpointRepository(folder.store, folder.prefix.rstrip("/"), compatibility_key="")
    with tempfile.TemporaryFile(dir=env.attempt_dir) as file:
        try:
            choice = [best]
            if env.rank == 0:
                choice = [folder.wait_for(lambda: _wait_for_commit(run, best))]
            torch.distributed.broadcast_object_list(choice)
            folder.wait_for(lambda: _download_shard(run, choice[0], env, file))
        except (DamagedCheckpointError, ConfigurationError, ExportError, OSError) as error:
            raise ResourceError(
                f"{FIELD}: the best checkpoint, of step {best.step}, cannot be read: {error}; set the field to Last, or export"
                " another step with `kubectl deepseek checkpoints export`"
            ) from error
        yield parse_shard(memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)))


def _download_shard(run: CheckpointRepository, checkpoint: CheckpointId, env: RankEnv, file: IO[bytes]) -> None:
    file.seek(0)
    reader = run.open_reader(run.get_manifest(checkpoint))
    for chunk in reader.read_resharded(env.rank, env.world_size).chunks:
        progress.heartbeat()
        file.write(chunk)
    file.flush()


def _wait_for_commit(run: CheckpointRepository, best: CheckpointId) -> CheckpointId:
    deadline = time.monotonic() + COMMIT_TIMEOUT_SECONDS
    while best not in run.list_checkpoints():
        if time.monotonic() > deadline:
            return select_checkpoint(run, BEST).checkpoint
        progress.heartbeat()
        time.sleep(POLL_SECONDS)
    return best
