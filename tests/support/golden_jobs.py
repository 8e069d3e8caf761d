"""The jobs that earlier commits have run under their operator. tests/golden/README.md describes them."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.directory import DirectoryStore
from tests.support.golden_runs import COMMITS, unpack


@dataclass(frozen=True)
class GoldenCluster:
    commit: str
    directory: Path

    @property
    def bucket(self) -> Path:
        return self.directory / "bucket/checkpoints"

    def locate_run(self, job: str) -> StoreConfig:
        """Return the place of a job's run. A directory has the same keys as the bucket had."""
        return StoreConfig(bucket="", prefix=f"runs/team/{job}", directory=str(self.bucket))

    def open_store(self, job: str) -> tuple[DirectoryStore, str]:
        """Return the store and the prefix of a job's run."""
        config = self.locate_run(job)
        return DirectoryStore(config), config.prefix

    def list_objects(self, job: str, kind: str) -> list[dict[str, Any]]:
        items = json.loads((self.directory / f"{job}.json").read_text())["items"]
        return [item for item in items if item["kind"] == kind]

    def read_job(self, job: str) -> dict[str, Any]:
        return self.list_objects(job, "DeepSeekJob")[0]


@pytest.fixture(params=COMMITS)
def golden(request: pytest.FixtureRequest, tmp_path: Path) -> GoldenCluster:
    return GoldenCluster(request.param, unpack(request.param, "cluster", tmp_path / "cluster"))


def find_losses(stored: Any, read: Any, path: str = "") -> Iterator[str]:
    """Yield the places in stored JSON whose values a reader has dropped or changed. It may add fields and items."""
    if isinstance(stored, dict) and isinstance(read, dict):
        for key, value in stored.items():
            yield from find_losses(value, read.get(key), f"{path}.{key}")
    elif isinstance(stored, list) and isinstance(read, list | tuple) and len(read) >= len(stored):
        for index, value in enumerate(stored):
            yield from find_losses(value, read[index], f"{path}[{index}]")
    elif stored != read:
        yield f"{path}: {stored!r} is read as {read!r}"
