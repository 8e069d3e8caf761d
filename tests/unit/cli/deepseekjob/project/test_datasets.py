"""Tests of `run --data` and `run --mount`, from the plugin through the pod's manifest to the agent's download."""

import random
import tarfile
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml

from ciuic_agent.project.datasets import fetch_datasets
from ciuic_agent.project.errors import PreparationError
from ciuic_api.spec.datasets import DatasetEntry, list_dataset_volumes
from ciuic_api.wire.agent_config import Dataset, StoreConfig
from ciuic_cli.commands import preview
from ciuic_store.backends.base import StoreRejectedError, StoreUnreachableError
from ciuic_store.backends.directory import DirectoryStore
from deepseekjob.project import datasets
from tests.support.builders import agent_config
from tests.support.projects import write_files
from tests.unit.cli.projects import Project

CHUNK_BYTES = 1000
PREFIX = "runs/x/_datasets"
CLAIMS = "GET /api/v1/namespaces/x/persistentvolumeclaims"


class Data(Project):
    """A project with a dataset of 40 kB. It counts the bytes that are read here, uploaded and downloaded."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        super().__init__(monkeypatch, directory)
        self.pod = directory / "pod"
        self.counts = Counter[str]()
        self.limits = dict[str, int]()
        sizes = {"a-empty": 0, "big.bin": 19_500, "big/empty": 0, "exact": 2 * CHUNK_BYTES, "z-empty": 0}
        sizes |= {f"small/{index:03}": 185 for index in range(100)}
        self.files = {name: random.Random(name).randbytes(size).hex()[:size] for name, size in sizes.items()}
        write_files(self.root / "corpus", self.files | {".env": "TOKEN=1"})
        self.pod.mkdir()
        monkeypatch.setenv("XDG_CACHE_HOME", str(directory / "cache"))
        monkeypatch.setattr(datasets, "PART_BYTES", CHUNK_BYTES)
        monkeypatch.setattr(datasets, "SETTLED_SECONDS", -1)
        monkeypatch.setattr(datasets, "open_run_store", lambda *_: nullcontext(self.store))
        self._count(datasets, "_read_chunk", "read", lambda pieces: sum(piece.size_bytes for piece in pieces))
        self._count(DirectoryStore, "upload", "uploaded", lambda _, key, body: "/chunks/" in key and body.size_bytes)
        self._count(DirectoryStore, "_read_range", "downloaded", lambda _, key, part, is_needed: len(part))

    def _count(self, owner: object, name: str, counter: str, measure: Callable[..., int]) -> None:
        original = getattr(owner, name)

        def count(*arguments: Any) -> Any:
            if self.counts[counter] >= self.limits.get(counter, 10**9):
                raise (StoreRejectedError if counter == "uploaded" else StoreUnreachableError)("interrupted")
            self.counts.update({counter: measure(*arguments)})
            return original(*arguments)

        self.monkeypatch.setattr(owner, name, count)

    def start(self, arguments: str) -> Any:
        result = self.run(f"--detach {arguments}")
        assert result.exit_code == 0, result.exception
        return self.list_writes()[-1][1]["spec"]

    def fetch(self, entry: dict[str, str], path: str = "data/", **config: Any) -> None:
        dataset = Dataset(source=entry["source"], path=f"{self.pod}/{path}")
        store = StoreConfig(bucket="", prefix="runs/x/job", directory=str(self.bucket), concurrency=1)
        config |= {"store": store, "datasets_prefix": PREFIX, "datasets_directory": str(self.pod)}
        fetch_datasets(agent_config(datasets=(dataset,), **config), lambda *_: None, has_run=False)

    def read_pod(self) -> dict[str, str]:
        root = self.pod / "data"
        return {path.relative_to(root).as_posix(): path.read_text() for path in root.rglob("*") if path.is_file()}


@pytest.fixture
def data(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Data:
    return Data(monkeypatch, tmp_path)


def test_dataset_is_read_uploaded_and_downloaded_once(data: Data) -> None:
    data.monkeypatch.setattr("deepseekjob.project.snapshot.MAX_BYTES", 1000)
    assert "--data" in str(data.run("--detach python train.py").exception)
    (entry,) = data.start("--data corpus python train.py")["datasets"]
    assert entry["path"] == "/workspace/corpus/"
    with tarfile.open(next(data.bucket.rglob("*.tar.gz"))) as snapshot:
        assert snapshot.getnames() == ["requirements.txt", "train.py"]
    assert data.start("--data ./corpus/ python train.py")["datasets"] == [entry]
    data.fetch(entry)
    data.fetch(entry)
    assert data.read_pod() == data.files
    assert data.counts == {"read": 2 * 40_000, "uploaded": 40_000, "downloaded": 40_000}
    assert len(data.store.list(f"{PREFIX}/chunks/")) < 50

    data.counts.clear()
    (data.root / "corpus/small/050").write_text("x" * 185)
    assert data.start("--data corpus python train.py")["datasets"] != [entry]
    assert 0 < data.counts["uploaded"] <= CHUNK_BYTES and data.counts["read"] <= 2 * CHUNK_BYTES


@pytest.mark.parametrize("limit", [5000, 19_500, 21_500, 30_000])
def test_interrupted_transfers_continue(data: Data, limit: int) -> None:
    data.limits = {"uploaded": limit, "downloaded": limit}
    assert data.run("--detach --data corpus python train.py").exit_code and not data.list_writes()
    del data.limits["uploaded"]
    (entry,) = data.start("--data corpus python train.py")["datasets"]
    with pytest.raises(PreparationError) as raised:
        data.fetch(entry)
    assert not raised.value.is_permanent
    data.limits.clear()
    data.fetch(entry)
    assert data.read_pod() == data.files
    assert data.counts["uploaded"] == data.counts["downloaded"] == 40_000


@pytest.mark.parametrize("cause", ["was changed after", "is incomplete", "ephemeral-storage limit", "is a link"])
def test_unusable_dataset_is_a_permanent_problem(data: Data, cause: str) -> None:
    (entry,) = data.start("--data corpus python train.py")["datasets"]
    chunk = next((data.bucket / PREFIX / "chunks").iterdir())
    if cause == "was changed after":
        chunk.write_bytes(chunk.read_bytes()[::-1])
    elif cause == "is incomplete":
        chunk.unlink()
    elif cause == "is a link":
        (data.pod / "data").mkdir()
        (data.pod / "data/small").symlink_to(data.root)
    with pytest.raises(PreparationError, match=cause) as raised:
        data.fetch(entry, disk_limit_bytes=39_000 if "limit" in cause else 0)
    assert raised.value.is_permanent


@pytest.mark.parametrize(
    ("argument", "path", "volume"),
    [
        ("corpus:/data", "/data/", "/data"),
        ("corpus/exact", "/workspace/corpus/exact", None),
        ("corpus/exact:/data", "/data/", "/data"),
        ("corpus/exact:/data/train.bin", "/data/train.bin", "/data"),
        ("../outside.csv", "/workspace/outside.csv", None),
        ("s3://bucket/sets/wiki", "/workspace/wiki", None),
        ("s3://bucket/sets/wiki:/mnt/wiki", "/mnt/wiki/", "/mnt/wiki"),
        ("s3://bucket/a.csv:/data/b.csv", "/data/b.csv", "/data"),
    ],
)
def test_dataset_gets_a_writable_place(data: Data, argument: str, path: str, volume: str | None) -> None:
    data.root.with_name("outside.csv").write_text("1")
    entries = data.plan(f"--data {argument} python train.py")["spec"]["datasets"]
    assert entries[0]["path"] == path
    assert list_dataset_volumes([DatasetEntry(**entries[0])], {}, has_code=True)[1:] == ([volume] if volume else [])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--data absent", "there is no file or directory"),
        ("--data .", "contains the project itself"),
        ("--data corpus/.env", "no files that can be uploaded"),
        ("--data gs://bucket/x", "a local path or s3://"),
        ("--data s3://bucket/absent", "does not exist or is empty"),
        ("--data corpus:.", "already in use"),
        ("--data corpus/exact:/opt/x", "would hide the image's directory /opt"),
        ("--data corpus:/a --data corpus/small:/a/b", "inside another dataset"),
        ("--data corpus:/a --data corpus/small:/a", "two datasets"),
        ("--data corpus:/a/b --mount shared:/a", "could overwrite"),
        ("--mount absent:/a", "does not exist in namespace x"),
        ("--mount ./corpus:/a", "use --data"),
        ("--mount shared:/a --mount shared:/a", "already mounted"),
    ],
)
def test_mistake_creates_no_job(data: Data, arguments: str, message: str) -> None:
    data.api.responses |= {f"{CLAIMS}/shared": (200, {"spec": {}}), f"{CLAIMS}/absent": (404, {})}
    assert message in str(data.run(f"--detach {arguments} python train.py").exception)
    assert not data.list_writes()


@pytest.mark.parametrize(
    ("name", "exists"), [("final/model.pt", True), ("final", True), ("final/", True), ("fin", False), ("other", False)]
)
def test_result_without_a_plain_copy_can_be_named(data: Data, name: str, exists: bool) -> None:
    write_files(data.bucket, {"first/results/.ciuic-results.json": '{"withheld": ["final/model.pt"]}'})
    result = data.run(f"--detach --data s3://bucket/first/results/{name} python train.py")
    assert result.exit_code == 0 if exists else "does not exist" in str(result.exception)


def test_file_that_looks_like_a_credential_can_be_named(data: Data) -> None:
    write_files(data.root, {".deepseekignore": "!corpus/answers.key", "corpus/answers.key": "42"})
    data.fetch(data.start("--data corpus python train.py")["datasets"][0])
    assert data.read_pod() == data.files | {"answers.key": "42"}


def test_printed_job_needs_its_dataset_in_the_store(data: Data) -> None:
    file = data.root.with_name("job.yaml")
    file.write_text(yaml.safe_dump(job := data.plan("--data corpus python train.py")))
    assert "never uploaded" in str(data.run(f"--detach -f {file}").exception) and not data.list_writes()
    data.start(f"-f {file} --data corpus")
    spec = data.start(f"-f {file}")
    assert (spec["datasets"], spec["code"]) == (job["spec"]["datasets"], job["spec"]["code"])


def test_claim_is_listed_once(data: Data) -> None:
    data.api.responses[f"{CLAIMS}/shared"] = (403, {})
    pod = data.plan("--mount shared:/in:ro --mount shared:out python train.py")["spec"]["podTemplate"]["spec"]
    (volume,) = pod["volumes"]
    assert volume["persistentVolumeClaim"] == {"claimName": "shared"}
    assert pod["containers"][0]["volumeMounts"] == [
        {"name": volume["name"], "mountPath": "/in", "readOnly": True},
        {"name": volume["name"], "mountPath": "/workspace/out"},
    ]


def test_dry_run_previews_only_data_on_this_machine(data: Data) -> None:
    job = yaml.safe_load((Path(__file__).parents[5] / "deploy/examples/tiny.yaml").read_text())
    modules = Mock()
    data.monkeypatch.setattr(preview, "subprocess", modules)
    data.monkeypatch.setattr(preview, "has_trainer", modules.util.find_spec)

    def run(path: str, options: str = "") -> Any:
        job["spec"]["training"]["data"] = {"path": path}
        write_files(data.root, {"job.yaml": yaml.safe_dump(job), "raw/chat.jsonl": "{}"})
        return data.run(f"--dry-run -f job.yaml {options}")

    for path in ("owner/name", "/volume/chat.jsonl"):
        result = run(path)
        assert f"{path} is not on this machine" in result.stderr and "The job needs" in result.stdout
    modules.run.assert_not_called()
    for path, options, code in (("raw/chat.jsonl", "", 0), ("/in/chat.jsonl", "--data raw:/in", 1)):
        modules.run.return_value.returncode = code
        assert run(path, options).exit_code == code
        assert str(data.root / "raw/chat.jsonl") in modules.run.call_args.kwargs["input"]
    modules.util.find_spec.return_value = None
    assert "trainer is not installed" in run("raw/chat.jsonl").stderr


def test_validation_file_keeps_its_place_in_the_directory_of_the_data(data: Data) -> None:
    job = yaml.safe_load((Path(__file__).parents[5] / "deploy/examples/fine-tune.yaml").read_text())
    job["spec"]["training"] |= {"data": {"path": "./raw"}, "eval": {"path": "./raw/dev/a.jsonl"}}
    write_files(data.root, {"job.yaml": yaml.safe_dump(job), "raw/train.jsonl": "{}", "raw/dev/a.jsonl": "{}"})
    spec = data.plan("-f job.yaml")["spec"]
    (entry,) = spec["datasets"]
    assert spec["training"]["eval"]["path"] == f"{entry['path']}/dev/a.jsonl"


def test_fine_tuning_job_names_local_files(data: Data) -> None:
    job = yaml.safe_load((Path(__file__).parents[5] / "deploy/examples/fine-tune.yaml").read_text())
    job["spec"]["training"]["data"] |= {"path": "chat.jsonl", "chatTemplate": "chat.jinja"}
    job["spec"]["training"]["eval"] = {"path": "owner/name"}
    write_files(data.root / "jobs", {"job.yaml": yaml.safe_dump(job), "chat.jsonl": "{}", "chat.jinja": "{{ x }}"})
    spec = data.plan("-f jobs/job.yaml")["spec"]
    training = spec["training"]
    (entry,) = spec["datasets"]
    assert training["data"]["path"] == entry["path"] and entry["path"].endswith("/chat.jsonl")
    assert (training["data"]["chatTemplate"], training["eval"]["path"]) == ("{{ x }}", "owner/name")
    (data.root / "jobs/chat.jsonl").write_text("[]")
    assert data.plan("-f jobs/job.yaml")["spec"]["training"]["data"]["path"] != training["data"]["path"]
