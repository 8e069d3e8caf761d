"""What is cached needs no hub, and the error for anything else names its cause."""

import errno
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from huggingface_hub import constants, hf_hub_download, snapshot_download
from huggingface_hub.utils import _http, httpx

from ciuic_api.training.model import Model
from ciuic_trainer.errors import ConfigurationError, ResourceError
from ciuic_trainer.preparation.hub_datasets import require_same_dataset
from ciuic_trainer.pretrained import hub, hugging_face, revisions
from ciuic_trainer.pretrained.model_files import has_essential_files
from ciuic_trainer.pretrained.source import ModelReader
from tests.support.fakes.hub import Mirror, serve_mirror
from tests.support.fakes.modelscope import serve_modelscope
from tests.unit.trainer.pretrained.repositories import read_dataset, write_files

LOADED = ("config.json", "tokenizer.json", "chat_template.jinja", "model.safetensors")
DATA = ("train-0.jsonl", "train-1.jsonl", "test.jsonl")
FILES = {name: name for name in (*LOADED, "LICENSE")}


@pytest.fixture
def mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Mirror]:
    with serve_mirror("org/x") as mirror:
        mirror.publish(write_files(tmp_path / "model", FILES))
        monkeypatch.setenv("HF_ENDPOINT", mirror.url)
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.delenv("HF_HUB_DISABLE_XET", raising=False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", False)
        monkeypatch.setattr(_http, "time", SimpleNamespace(sleep=lambda seconds: None))  # Shortens the backoff.
        yield mirror


@pytest.fixture
def silence() -> Iterator[threading.Event]:
    """An event for which a request can wait until the test ends."""
    event = threading.Event()
    yield event
    event.set()


def open_model(name: str = "org/x", revision: str | None = None) -> Path:
    directory = hub.download_model_files(name, revision, lambda: None)
    hub.download_weights(name, directory, ["model.safetensors"], lambda: None)
    return directory


def cache_like_transformers(mirror: Mirror, cache: Path, names: tuple[str, ...], *, has_listing: bool) -> None:
    if has_listing:
        snapshot_download("org/x", allow_patterns=list(names), endpoint=mirror.url, cache_dir=cache)
    for name in names:
        hf_hub_download("org/x", name, endpoint=mirror.url, cache_dir=cache)


@pytest.mark.parametrize("has_listing", [False, True])
@pytest.mark.parametrize("outage", ["offline", "silent", "license", 503, 429])
def test_a_model_that_transformers_has_cached_is_enough(
    mirror: Mirror,
    silence: threading.Event,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    outage: str | int,
    has_listing: bool,
) -> None:
    cache_like_transformers(mirror, tmp_path / "cache", LOADED, has_listing=has_listing)
    if outage == "offline":
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    elif outage == "silent":
        monkeypatch.setattr(revisions, "DEADLINE_IF_CACHED_SECONDS", 0.05)
        mirror.fail = lambda path: silence.wait() and 503
    elif outage == "license":
        mirror.fail = lambda path: 404 if "LICENSE" in path else None
    else:
        mirror.fail = lambda path: outage
    (commit,) = mirror.commits
    for revision in (None, commit):
        assert (open_model(revision=revision) / "model.safetensors").read_text() == "model.safetensors"
        assert f"using the cached commit {commit}" in capsys.readouterr().err


def test_a_cached_model_is_completed_and_follows_its_branch(mirror: Mirror, tmp_path: Path) -> None:
    cache_like_transformers(mirror, tmp_path / "cache", LOADED, has_listing=True)
    assert (open_model(revision=next(iter(mirror.commits))) / "LICENSE").is_file()
    newer = mirror.publish(write_files(tmp_path / "newer", FILES))
    assert open_model().name == newer
    mirror.fail = lambda path: 503
    assert open_model().name == newer


@pytest.mark.parametrize(("names", "has_listing"), [(LOADED[:2], True), (LOADED[:1], False)])
def test_a_model_without_its_template_or_tokenizer_is_refused(
    mirror: Mirror, tmp_path: Path, names: tuple[str, ...], has_listing: bool
) -> None:
    cache_like_transformers(mirror, tmp_path / "cache", names, has_listing=has_listing)
    mirror.fail = lambda path: 503
    with pytest.raises(ResourceError, match="503"):
        hub.download_model_files("org/x", None, lambda: None)


@pytest.mark.parametrize("listing", [None, ["tokenizer_config.json", "vocab.txt"]])
def test_the_settings_of_a_tokenizer_do_not_replace_its_vocabulary(tmp_path: Path, listing: list[str] | None) -> None:
    assert not has_essential_files(write_files(tmp_path, {"tokenizer_config.json": "{}"}), listing)
    assert has_essential_files(write_files(tmp_path, {"vocab.txt": "a"}), listing)


def test_a_cached_merged_model_is_not_taken_for_an_adapter(mirror: Mirror, tmp_path: Path) -> None:
    write_files(tmp_path / "model", {"adapter_config.json": "{}"})
    cache_like_transformers(mirror, tmp_path / "cache", (*LOADED, "adapter_config.json"), has_listing=False)
    mirror.fail = lambda path: 503
    assert ModelReader(tmp_path, pytest.fail).open(Model(pretrained="org/x")).adapter is None


def test_a_deleted_revision_is_not_taken_from_the_cache(mirror: Mirror, tmp_path: Path) -> None:
    directory = open_model()
    (directory.parents[1] / "refs/deleted").write_text(directory.name)
    with pytest.raises(ResourceError, match="has no revision deleted"):
        open_model(revision="deleted")


def test_a_dataset_needs_its_listing_and_every_selected_file(
    mirror: Mirror, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = mirror.publish(write_files(tmp_path / "data", {name: name for name in DATA}))
    assert read_dataset("org/x") == list(DATA[:2])
    mirror.fail = lambda path: 503
    assert read_dataset("org/x") == list(DATA[:2])
    mirror.requests.clear()
    assert read_dataset("org/x", revision=commit) == list(DATA[:2]) and not mirror.requests

    (tmp_path / f"cache/datasets--org--x/snapshots/{commit}/train-1.jsonl").unlink()
    with pytest.raises(ResourceError, match=r"503.*try again later"):
        read_dataset("org/x")
    shutil.copytree(tmp_path / "cache", tmp_path / "unlisted", ignore=shutil.ignore_patterns("trees"))
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "unlisted"))
    with pytest.raises(ResourceError, match="503"):
        read_dataset("org/x")
    with pytest.raises(ResourceError, match=r"train-1\.jsonl|503"):
        hub.download_dataset_files("org/x", commit, DATA[:2], lambda: None)


def test_pods_must_not_train_on_different_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    def gather(digests: list[str], digest: str) -> None:
        digests[:] = digest, "newer"

    monkeypatch.setattr("torch.distributed.get_world_size", lambda: 2)
    monkeypatch.setattr("torch.distributed.all_gather_object", gather)
    require_same_dataset("org/x", "newer")
    with pytest.raises(ConfigurationError, match=r"different commits of org/x.*`revision`"):
        require_same_dataset("org/x", "cached")


def test_the_cache_of_modelscope_needs_no_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name = "modelscope://org/x"
    with serve_modelscope("org/x") as mirror:
        monkeypatch.setenv("MODELSCOPE_ENDPOINT", mirror.url)
        for variable in ("MODELSCOPE_CACHE", "MODELSCOPE_HOME"):
            monkeypatch.setenv(variable, str(tmp_path / variable))
        mirror.publish(write_files(tmp_path / "files", FILES | {"train.jsonl": "text"}))
        online = open_model(name), read_dataset(name)
        mirror.fail = lambda path: 403
        assert (open_model(name), read_dataset(name)) == online


def test_a_short_rate_limit_is_waited_out(mirror: Mirror) -> None:
    statuses = iter([429, 429])
    mirror.fail = lambda path: next(statuses, None)
    assert open_model().name in mirror.commits


@pytest.mark.parametrize("request_name", ["/revision/", "/tree/"])
def test_no_request_waits_forever(
    mirror: Mirror, silence: threading.Event, monkeypatch: pytest.MonkeyPatch, request_name: str
) -> None:
    monkeypatch.setattr(hugging_face, "REQUEST_TIMEOUT", httpx.Timeout(0.05))
    mirror.fail = lambda path: silence.wait(10) and 503 if request_name in path else None
    commit = next(iter(mirror.commits))
    with pytest.raises(ResourceError, match=r"timed out.*check the network"):
        open_model() if request_name == "/revision/" else hub.list_file_sizes("org/x", commit)


def test_a_mirror_needs_no_xet(mirror: Mirror, monkeypatch: pytest.MonkeyPatch) -> None:
    mirror.xet_hash = "b" * 64
    assert (open_model() / "model.safetensors").read_text() == "model.safetensors"
    assert not [request for request in mirror.requests if "xet" in request]
    monkeypatch.setenv("HF_HUB_DISABLE_XET", "0")
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", False)
    hub.download_model_files("org/x", None, lambda: None)
    assert not constants.HF_HUB_DISABLE_XET


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (401, "refused the token.*HF_TOKEN.*The mirror says no"),
        (403, "403 Forbidden: The mirror says no"),
        (429, "Too Many Requests.*try again later"),
        (503, "The mirror says no; try again later"),
    ],
)
def test_an_error_has_the_message_of_the_client_and_no_unrelated_advice(
    mirror: Mirror, monkeypatch: pytest.MonkeyPatch, status: int, expected: str
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_expired")
    mirror.fail = lambda path: status
    with pytest.raises(ResourceError, match=expected) as raised:
        open_model()
    assert not [word for word in ("network", "space", "HF_ENDPOINT", "hf_expired") if word in str(raised.value)]


def test_a_login_page_and_a_full_disk_are_named(mirror: Mirror, monkeypatch: pytest.MonkeyPatch) -> None:
    def fill_disk(*arguments: object, **options: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(hugging_face, "snapshot_download", fill_disk)
    with pytest.raises(ResourceError, match="No space left on device; check the free space"):
        open_model()
    mirror.fail = lambda path: 200
    with pytest.raises(ResourceError, match=r"names no commit.*the proxy"):
        open_model()
