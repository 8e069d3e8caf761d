"""Tests datasets on the Hugging Face Hub, and models and datasets on ModelScope, with imitated servers."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.pretrained import hub
from tests.support.fakes.hub import Mirror, serve_mirror
from tests.support.fakes.modelscope import serve_modelscope
from tests.unit.trainer.pretrained.repositories import read_dataset, write_files

CARD = """---
configs:
- config_name: math
  data_files:
  - {split: train, path: math/train-*}
  - {split: test, path: math/test.jsonl}
- config_name: code
  data_files: code/*
---
"""
FILES = ("math/train-0.jsonl", "math/train-1.jsonl", "math/test.jsonl", "code/a.jsonl")


@pytest.fixture(params=["org/x", "modelscope://org/x"])
def repository(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[str, Mirror]]:
    serve = serve_mirror if request.param == "org/x" else serve_modelscope
    with serve("org/x") as mirror:
        for name in ("HF_ENDPOINT", "MODELSCOPE_ENDPOINT"):
            monkeypatch.setenv(name, mirror.url)
        for name in ("HF_HUB_CACHE", "MODELSCOPE_CACHE", "MODELSCOPE_HOME"):
            monkeypatch.setenv(name, str(tmp_path / name))
        yield request.param, mirror


def test_every_page_of_a_listing_comes_from_the_mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"train-{number}.jsonl" for number in range(5)]
    with serve_mirror("org/x") as mirror, serve_mirror("org/other") as origin:
        mirror.page_size, mirror.origin_url = 2, origin.url
        mirror.publish(write_files(tmp_path / "files", {name: name for name in names}))
        monkeypatch.setenv("HF_ENDPOINT", mirror.url)
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "cache"))
        assert read_dataset("org/x") == names
    assert not origin.requests


def test_only_the_selected_files_are_downloaded(repository: tuple[str, Mirror], tmp_path: Path) -> None:
    path, mirror = repository
    first = mirror.publish(write_files(tmp_path / "first", {"README.md": CARD} | {name: name for name in FILES}))
    assert read_dataset(path, subset="math") == list(FILES[:2])
    assert not [request for request in mirror.requests if "test.jsonl" in request or "code/" in request]
    with pytest.raises(ConfigurationError, match=r"cannot be selected: .*'math', 'code'.*`subset`"):
        read_dataset(path)
    with pytest.raises(ConfigurationError, match="has no split 'dev', only 'train', 'test'"):
        read_dataset(path, subset="math", split="dev")

    mirror.publish(write_files(tmp_path / "second", {"train.csv": "new", "test.csv": "", "dataset_infos.json": "{"}))
    assert read_dataset(path) == ["new"]
    assert read_dataset(path, subset="math", split="test", revision=first) == ["math/test.jsonl"]
    with pytest.raises(ConfigurationError, match=r"revision gone"):
        read_dataset(path, revision="gone")
    with pytest.raises(ConfigurationError, match="has no dataset org/y"):
        read_dataset(path.replace("org/x", "org/y"))


def test_a_dataset_cannot_read_local_files_or_run_code(repository: tuple[str, Mirror], tmp_path: Path) -> None:
    path, mirror = repository
    secret = write_files(tmp_path, {"secret.json": "{}"}) / "secret.json"
    card = f"---\nconfigs:\n- config_name: default\n  data_files: {secret}\n---\n"
    mirror.publish(write_files(tmp_path / "first", {"README.md": card, "a.json": "{}"}))
    with pytest.raises(ConfigurationError, match=r"secret\.json"):
        read_dataset(path)
    mirror.publish(write_files(tmp_path / "second", {"x.py": "raise SystemExit"}))
    with pytest.raises(ConfigurationError, match="loading scripts and archives are not supported"):
        read_dataset(path)


def test_a_model_is_pinned_to_its_commit(repository: tuple[str, Mirror], tmp_path: Path) -> None:
    name, mirror = repository
    commit = mirror.publish(write_files(tmp_path / "first", {"config.json": "{}", "model.safetensors": "first"}))
    directory = hub.download_model_files(name, None, lambda: None)
    assert directory.name == commit and [file.name for file in directory.iterdir()] == ["config.json"]
    mirror.publish(write_files(tmp_path / "second", {"config.json": "{}", "model.safetensors": "second"}))
    hub.download_weights(name, directory, ["model.safetensors"], lambda: None)
    assert (directory / "model.safetensors").read_text() == "first"
    mirror.requests.clear()
    assert hub.download_model_files(name, commit, lambda: None) == directory and not mirror.requests


@pytest.mark.parametrize("repository", ["modelscope://org/x"], indirect=True)
@pytest.mark.parametrize("layout", ["models/org--x/snapshots/master", "hub/models/org/x"])
def test_current_files_in_the_users_cache_are_reused(
    repository: tuple[str, Mirror], tmp_path: Path, layout: str
) -> None:
    name, mirror = repository
    cached = write_files(tmp_path / "MODELSCOPE_CACHE" / layout, {"a.safetensors": "same", "b.safetensors": "old"})
    published = {"a.safetensors": "same", "b.safetensors": "new"}
    commit = mirror.publish(write_files(tmp_path / "model", published))
    directory = hub.download_model_files(name, commit, lambda: None)
    hub.download_weights(name, directory, list(published), lambda: None)
    assert {file: (directory / file).read_text() for file in published} == published
    assert not [request for request in mirror.requests if "a.safetensors" in request]
    assert (cached / "b.safetensors").read_text() == "old"
