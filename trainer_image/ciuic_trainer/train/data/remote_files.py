"""Files in S3, as a rank gets them: it names them, the agent of its pod brings them. Used by `shards` and `weight_files`."""

import time
from pathlib import Path

from ciuic_trainer.ipc import data_requests
from ciuic_trainer.ipc.rank_env import RankEnv
from ciuic_trainer.train.base.errors import ConfigurationError

S3 = "s3://"
_POLL_SECONDS = 0.05


def folder_of(env: RankEnv, field: str, url: str) -> Path:
    """Where they will be."""
    if env.data_dir is None:
        raise ConfigurationError(
            f"{field}: {url} is brought by the agent of a pod, and by hand there is none; copy it to this machine and name"
            " the folder"
        )
    return env.data_dir


def wait(folder: Path, name: str, field: str) -> Path:
    """Until it is there. Raises ConfigurationError where that will not be before somebody acts."""
    path = folder / name
    while not path.exists():
        problem = data_requests.read_problem(folder, name)
        if problem is not None and problem.permanent:
            raise ConfigurationError(f"{field}: {problem.message}")
        time.sleep(_POLL_SECONDS)
    return path
