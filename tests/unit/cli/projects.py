"""A project directory from which tests plan a `run`."""

import shlex
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import yaml

from ciuic_api.spec.job_class import CLASSES
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.directory import DirectoryStore
from tests.support.kube_objects import job_class
from tests.support.projects import write_files
from tests.unit.cli.fake_api import JOBS, TINY, FakeApi, responses, run

CREATE = f"POST {JOBS}/namespaces/x/deepseekjobs"
LIST_CLASSES = f"GET {CLASSES.path()}"
STORE = {"path": "s3://bucket/runs", "secretName": "keys"}


class Project:
    def __init__(self, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        self.monkeypatch = monkeypatch
        self.root = directory / "My Project"
        self.bucket = directory / "bucket"
        write_files(self.root, {"train.py": "", "requirements.txt": "tqdm", ".env": "TOKEN=1"})
        self.bucket.mkdir()
        self.store = DirectoryStore(StoreConfig(bucket="", prefix="", directory=str(self.bucket)))
        self.api = FakeApi(responses("running"))
        self.api.responses |= {
            CREATE: (201, {}),
            f"DELETE {TINY}": (200, {}),
            LIST_CLASSES: (200, {"items": [job_class("x", checkpoint=STORE)]}),
            "GET /api/v1/nodes": (403, {}),
        }
        monkeypatch.chdir(self.root)
        monkeypatch.setattr("deepseekjob.project.launch.open_run_store", lambda *_: nullcontext(self.store))

    def run(self, arguments: str) -> Any:
        return run(self.monkeypatch, self.api, "run", *shlex.split(arguments))

    def plan(self, arguments: str) -> Any:
        result = self.run(f"--dry-run -o yaml {arguments}")
        assert result.exit_code == 0, result.exception
        assert not self.list_writes() and not self.store.list("")
        return yaml.safe_load(result.stdout)

    def list_writes(self) -> list[tuple[str, Any]]:
        return [
            (method, parts["body"]) for method, path, parts in self.api.requests if method != "GET" and JOBS in path
        ]


@pytest.fixture
def project(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Project:
    return Project(monkeypatch, tmp_path)
