"""Provides the fork server, a tokenized dataset and a real S3 server for the trainer's component tests."""

import pydoc_data.topics
from collections.abc import Iterator
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic_store.backends import s3 as store
from ciuic_trainer.commands.tokenize import Options, tokenize
from tests.support.processes.ranks import fork_server
from tools.processes.s3_server import S3Server
from tools.processes.waiting import GUARD_SECONDS


@pytest.fixture(scope="session")
def context() -> ForkServerContext:
    return fork_server()


@pytest.fixture(scope="session")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Tokenize the Python manual, which is half a megabyte of English text in every Python installation."""
    directory = tmp_path_factory.mktemp("data")
    text = directory / "manual.txt"
    text.write_text("\n".join(pydoc_data.topics.topics.values()))
    tokenize([text], directory / "tokens", Options(held_out_every=10, shard_tokens=50_000))
    return directory / "tokens"


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    monkeypatch.setattr(store, "READ_SECONDS", GUARD_SECONDS)  # The server can be slow under load.
    gateway = S3Server(tmp_path / "s3")
    gateway.start()
    for name, value in gateway.environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    yield gateway
    gateway.stop()
