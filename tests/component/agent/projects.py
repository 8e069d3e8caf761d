"""An imitated image with a package index, and a job with pinned code, for tests with real agents."""

import venv
import zipfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.wire.messages import Preparation
from ciuic_store.backends.s3 import S3Store
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support.checkpoint_files import write_file
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tests.support.processes.runs import PREFIX
from tests.support.projects import pack_snapshot, publish_wheel, serve_index
from tests.support.stored_versions import list_newest_names
from tools.processes.agent_process import AgentProcess
from tools.processes.s3_server import S3Server

PASSWORD = "index-password"


@dataclass
class Image:
    """Imitates an image that is a virtual environment without pip.

    It has torch 2.0, six 1.0 and the script `launch`.
    """

    root: Path
    index_dir: Path
    index_url: str

    @property
    def environ(self) -> dict[str, str]:
        url = self.index_url.replace("://", f"://user:{PASSWORD}@")
        return {"PATH": f"{self.root}/bin:/bin", "PIP_INDEX_URL": url, "PIP_CONFIG_FILE": "/dev/null"}


@pytest.fixture
def image(tmp_path: Path) -> Iterator[Image]:
    root = tmp_path / "image"
    index_dir = tmp_path / "index"
    venv.create(root, symlinks=True)
    for name, version in (("torch", "2.0"), ("six", "1.0")):
        publish_wheel(tmp_path / "installed", name, version)
        with zipfile.ZipFile(next(tmp_path.glob(f"installed/{name}/*"))) as wheel:
            wheel.extractall(next(root.glob("lib/*/site-packages")))
    launcher = "import os, sys\nos.execv(sys.executable, [sys.executable, *sys.argv[1:]])\n"
    write_file(root / "bin/launch", f"#!{root}/bin/python\n{launcher}")
    (root / "bin/launch").chmod(0o755)
    publish_wheel(index_dir, "torch", "3.0")
    publish_wheel(index_dir, "six", "2.0")
    publish_wheel(index_dir, "helper", "1.0", requires="torch")
    publish_wheel(index_dir, "modern", "1.0", requires="torch>=3")
    with serve_index(index_dir) as url:
        yield Image(root, index_dir, url)


@dataclass
class Job:
    server: FakeAgentServer
    new_agent: NewAgent
    s3: S3Server
    base: Path
    digest: str = ""
    archive: bytes = b""

    def pack(self, files: Mapping[str, str]) -> None:
        self.digest, self.archive = pack_snapshot(files)

    def upload(self) -> None:
        S3Store(self.s3.config()).put(f"{PREFIX}/code/{self.digest.removeprefix('sha256:')}.tar.gz", self.archive)

    def create_pod(self, image: Image, incarnation: int = 0, **config: Any) -> AgentProcess:
        workspace = self.base / f"workspace-{incarnation}"
        workspace.mkdir()
        fields = {"command": ("launch", "train.py"), "checkpoint_directory": "", **config}
        return self.new_agent(
            incarnation=incarnation,
            environment=self.s3.environment() | image.environ,
            store=self.s3.config(),
            code_digest=self.digest,
            working_directory=str(workspace),
            **fields,
        )

    async def start(self, pod: AgentProcess, attempt: int, **fields: Any) -> None:
        ready = await quiesce(self.server, pod, attempt, **fields)
        assert ready.preparation is None
        await self.server.send_directive(pod.incarnation, start_directive(attempt, ready.rendezvous, **fields))

    async def wait_for_problem(self, pod: AgentProcess) -> Preparation:
        report = await self.server.wait_for_report(
            pod.incarnation, "it has a problem", lambda r: r.preparation is not None and bool(r.preparation.problem)
        )
        assert report.preparation is not None and report.preflight is None
        return report.preparation

    def list_files(self) -> set[str]:
        return list_newest_names(self.s3.config())


@pytest.fixture
def job(agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, credentials: None, tmp_path: Path) -> Job:
    return Job(agent_server, new_agent, s3, tmp_path)
