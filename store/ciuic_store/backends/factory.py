"""Selects the storage backend for a checkpoint location."""

from pathlib import Path

from ciuic_api.wire.agent_config import STORE_VOLUME_PATH, StoreConfig
from ciuic_store.backends.base import Store
from ciuic_store.backends.directory import DirectoryStore


def open_store(config: StoreConfig) -> Store:
    if config.directory is not None:
        return DirectoryStore(config)
    from ciuic_store.backends.s3 import S3Store  # Importing boto3 would delay the start of every job.

    return S3Store(config)


def parse_url(
    url: str, *, endpoint: str | None = None, region: str | None = None, path_style: bool | None = None
) -> StoreConfig:
    """Parse `s3://bucket/prefix`, `pvc://claim/prefix` or an absolute path. Raises ValueError for anything else."""
    if url.startswith("/"):
        return StoreConfig(bucket="", prefix=str(Path(url).resolve()).lstrip("/"), directory="/")
    scheme, _, rest = url.partition("://")
    name, _, prefix = rest.strip("/").partition("/")
    if scheme not in ("s3", "pvc") or not prefix:
        raise ValueError(
            f"{url} is not the URI of a run; use s3://BUCKET/PATH/NAMESPACE/JOB, pvc://CLAIM/PATH/NAMESPACE/JOB or an"
            " absolute path"
        )
    if scheme == "s3":
        return StoreConfig(bucket=name, prefix=prefix, endpoint=endpoint, region=region, path_style=path_style)
    if not Path(STORE_VOLUME_PATH).is_dir():
        raise ValueError(
            f"volume {name} is not mounted here; run this command in a pod that mounts it at {STORE_VOLUME_PATH}, or"
            " pass the absolute path of the run"
        )
    return StoreConfig(bucket=name, prefix=prefix, directory=STORE_VOLUME_PATH)
