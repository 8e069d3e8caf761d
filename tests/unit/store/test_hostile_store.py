"""Someone who can write to a run's store must not be able to read or change anything outside the run or the restore
root."""

import io
import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from ciuic.ipc.checkpoint_directory import TrainingStage
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.source import RestoreRefusedError
from ciuic_agent.saves.restore.confinement import PathSigner
from ciuic_agent.saves.restore.plan import build_plan, open_stored, place_files
from ciuic_api.wire.agent_config import AgentConfig, StoreConfig
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Directive, Restore, Tier
from ciuic_store.backends.base import StoreError, StoreRejectedError
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.local_files import write_files
from ciuic_store.locations import Fetcher, list_saved_files
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.parts import FileEntry, FileRole, FileVersion, LocalPart, read_version
from ciuic_store.repository import CheckpointRepository
from ciuic_store.selection import ExportError
from tests.support.builders import agent_config
from tests.support.checkpoint_files import write_file
from tests.support.processes.runs import apply_retention
from tests.support.saving_job import create_source
from tests.support.stored_files import describe_part, upload_part

CHECKPOINT = CheckpointId(10, 1)
LINEAGE = (Attempt(attempt=1),)
DIRECTIVE = Directive(
    attempt=2, run=True, slot=0, path_key="key", restore=Restore(checkpoint=CHECKPOINT, tier=Tier.STORE)
)
SECRET = "the only copy"


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)


def open_volume(base: Path) -> DirectoryStore:
    (base / "volume").mkdir(exist_ok=True)
    return DirectoryStore(StoreConfig(bucket="claim", prefix="run", directory=str(base / "volume"), concurrency=1))


def commit(
    base: Path, root: str, files: Mapping[str, str], key: str | None = None, **fields: Any
) -> CheckpointRepository:
    """Store a checkpoint. `files` has the target of each link, and an empty string for each regular file."""
    write_file(base / "volume/content", "planted")
    content = read_version(base / "volume/content")
    assert content is not None
    entries = {
        name: FileEntry(FileVersion(0, 0, link) if link else content, FileRole.SAVE) for name, link in files.items()
    }
    part = describe_part(root, CHECKPOINT, files=entries, **fields)
    if key is not None:
        part = PathSigner(key).sign_part(part, [root])
    run = CheckpointRepository(open_volume(base), "run", compatibility_key="", job_uid="job")
    upload_part(run, LocalPart(part, 0, lambda _: (base / "volume/content", content)))
    run.writer.commit(CHECKPOINT, LINEAGE, 1)
    return run


def configure(directory: Path | str) -> AgentConfig:
    return agent_config(store=StoreConfig(bucket="claim", prefix="run"), checkpoint_directory=str(directory))


def restore_in_new_pod(run: CheckpointRepository, directory: Path | str = "") -> None:
    with tempfile.TemporaryDirectory() as scratch:
        create_source(configure(directory), run, Path(scratch)).prepare(DIRECTIVE, lambda: True)


@contextmanager
def protect_all_but(*allowed: str) -> Iterator[Path]:
    """Yield a new directory, and check afterward that only the allowed entries have changed."""

    def describe() -> dict[Path, object]:
        paths = (Path(parent, name) for parent, folders, files in os.walk(top) for name in (*folders, *files))
        return {
            path: read_version(path) for path in paths if not any(path.is_relative_to(base / item) for item in allowed)
        }

    with tempfile.TemporaryDirectory() as top:
        base = Path(top).resolve() / "1/2/3/4"
        for name in ("a", "b/a", "1.a1.job/a"):
            write_file(base / "victim" / name, SECRET)
        (base / "volume").mkdir()
        before = describe()
        yield base
        assert describe() == before


def list_escaping_links(root: Path) -> list[Path]:
    paths = (Path(parent, name) for parent, folders, files in os.walk(root) for name in (*folders, *files))
    return [path for path in paths if not Path(os.path.realpath(path)).is_relative_to(root)]


# --- A local run on a new machine ---


def restore_in_project(run: CheckpointRepository, project: Path) -> None:
    config = msgspec.structs.replace(configure(""), project=str(project))
    with tempfile.TemporaryDirectory() as scratch:
        create_source(config, run, Path(scratch)).prepare(DIRECTIVE, lambda: True)


@pytest.mark.parametrize(
    ("root", "name"),
    [("{base}/victim", "new"), ("/old/../victim", "new"), ("/old/src", "train.py"), ("/old/src", "link/new")],
)
def test_run_without_its_key_neither_leaves_the_project_nor_replaces_a_file(root: str, name: str) -> None:
    with protect_all_but("volume", "project") as base:
        write_file(base / "project/src/train.py", SECRET)
        (base / "project/src/link").symlink_to(base / "victim")
        run = commit(base, root.format(base=base), {name: ""}, project="/old")
        with pytest.raises(RestoreRefusedError):
            restore_in_project(run, base / "project")
        assert (base / "project/src/train.py").read_text() == SECRET


def test_signature_follows_a_project_and_is_invalid_for_the_original() -> None:
    signature = PathSigner("key", "/old").sign("/old/out")
    signer = PathSigner("key", "/new")
    assert [path for path in ("/new/out", "/old/out", "/new") if signer.verify(signature, path)] == ["/new/out"]


# --- Links in the store ---

PLACES = (
    "run",
    "run/steps",
    "run/steps/1.a1.job",
    "run/steps/1.a1.job/a",
    "run/manifests",
    "run/manifests/1.a1.job.json",
    "run/a",
)
KEYS = (*PLACES[1:], "run/a/a", "run/steps/a", "run/steps/b/a", "run/manifests/new/a")


@settings(max_examples=40, deadline=None, derandomize="HYPOTHESIS_EXAMPLES" not in os.environ)
@given(st.dictionaries(st.sampled_from(PLACES), st.sampled_from(("", "a", "b", "new")), min_size=1), st.booleans())
@example({"run/steps/1.a1.job": ""}, False)
def test_store_never_follows_a_link_out_of_the_run(links: dict[str, str], is_relative: bool) -> None:
    with protect_all_but("volume") as base:
        store = open_volume(base)
        run = commit(base, "/output", {"a": ""})
        for number, (name, target) in enumerate(sorted(links.items(), reverse=True)):
            link = base / "volume" / name
            victim = base / "victim" / target
            link.parent.mkdir(parents=True, exist_ok=True)
            if link.exists():
                link.rename(base / f"volume/old-{number}")
            link.symlink_to(os.path.relpath(victim, link.parent) if is_relative else victim)
        with suppress(StoreError):
            assert len(SECRET) not in [entry.size_bytes for entry in store.list("run/") if "/b/" in entry.key]
        with suppress(StoreError, DamagedCheckpointError):
            apply_retention(run, 1, LINEAGE)
        for key in KEYS:
            with suppress(StoreError):
                assert store.get(key)[0] != SECRET.encode()
            with suppress(StoreError):
                assert list(store.read_ranges([(key, range(100))], lambda: True)) != [SECRET.encode()]
        for key in reversed(KEYS):
            with suppress(StoreError):
                store.put(key, b"new", new=True)
            with suppress(StoreError):
                store.upload(key, io.BytesIO(b"new"))
            with suppress(StoreError):
                store.delete(key)


def test_link_to_a_file_of_the_same_run_is_read(tmp_path: Path) -> None:
    store = open_volume(tmp_path)
    store.put("run/blobs/1", b"a large shard")
    (tmp_path / "volume/run/shard").symlink_to("blobs/1")
    assert store.get("run/shard")[0] == b"a large shard"
    assert [entry.size_bytes for entry in store.list("run/")] == [13, 13]


def test_linked_run_does_not_look_empty(tmp_path: Path) -> None:
    store = open_volume(tmp_path)
    (tmp_path / "volume/run").symlink_to(tmp_path)
    with pytest.raises(StoreRejectedError, match="run in volume claim is a symbolic link"):
        store.list("run/manifests/")


# --- Paths in an index ---

WORDS = st.lists(st.sampled_from(("a", "b", "a", "b", ".", "..", "victim", ".ciuic")), min_size=1, max_size=3).map(
    "/".join
)
INNER = st.sampled_from(("a", "b", "a/a", "a/b", "b/a", "old/a", "old/new"))
OUTER = st.sampled_from(
    ("BASE/victim", "BASE/victim/a", "BASE/new/a", "BASE/pod/output/old", "BASE/pod/output/../../victim")
)
TARGETS = st.just("") | WORDS | OUTER | st.just("../../victim")
ROOTS = st.just("BASE/pod/output") | OUTER | WORDS.map("BASE/pod/output/{}".format)
REFUSALS = (RestoreRefusedError, DamagedCheckpointError, ExportError, OSError)


def is_harmless(files: dict[str, str], root: str, stage: str | None) -> bool:
    """Return whether an index has only regular files with plain names, in the job's own directory."""
    are_plain = all(re.fullmatch(r"[ab](/[ab])*", name) and not link for name, link in files.items())
    is_nested = any(name.startswith(f"{other}/") for name in files for other in files)
    return bool(files) and are_plain and not is_nested and root == "BASE/pod/output" and stage is None


@settings(max_examples=120, deadline=None, derandomize="HYPOTHESIS_EXAMPLES" not in os.environ)
@given(
    files=st.dictionaries(INNER, TARGETS, max_size=4) | st.dictionaries(INNER | WORDS | OUTER, TARGETS, max_size=3),
    root=st.just("BASE/pod/output") | ROOTS,
    stage=st.none() | ROOTS,
    use=st.sampled_from(("own", "automatic", "export")),
)
@example(files={"a": ""}, root="BASE/victim", stage=None, use="own")
@example(files={"a": ""}, root="BASE/pod/output", stage="BASE/new/a", use="own")
@example(files={"old/a": ""}, root="BASE/pod/output", stage=None, use="own")
@example(files={"a": "BASE/victim", "a/a": ""}, root="BASE/pod/output", stage=None, use="own")
@example(files={"a": "BASE/pod/output/old", "old/a": "../../victim"}, root="BASE/pod/output", stage=None, use="own")
@example(files={"BASE/victim/a": ""}, root="BASE/pod/output", stage=None, use="automatic")
@example(files={".": ""}, root="BASE/pod/output", stage=None, use="own")
@example(files={"a": "b/..", "b": "."}, root="BASE/pod/output", stage=None, use="export")
@example(files={"a/b": "", "b": ""}, root="BASE/pod/output", stage=None, use="own")
@example(files={"a/b": "", "b": ""}, root="BASE/pod/output", stage=None, use="automatic")
@example(files={"a/b": "", "b": ""}, root="BASE/pod/output", stage=None, use="export")
def test_restore_stays_in_its_root(files: dict[str, str], root: str, stage: str | None, use: str) -> None:
    """A harmless index must be restored, or a restore that always fails would pass too."""
    must_restore = is_harmless(files, root, stage)
    with protect_all_but("volume", "pod") as base:

        def expand(text: str) -> str:
            return text.replace("BASE", str(base))

        output = base / "pod/output"
        unpacked = base / "pod/unpacked"
        output.mkdir(parents=True)
        (output / "old").symlink_to(base / "victim")  # The user has made this link.
        stages = (TrainingStage("1", "Test", expand(stage) if stage else None),)
        files = {expand(name): expand(link) for name, link in files.items()}
        run = commit(base, expand(root), files, "a guessed key", stages=stages, has_discovered_root=True)
        with nullcontext() if must_restore else suppress(*REFUSALS):
            if use == "own":
                restore_in_new_pod(run, output)
            elif use == "export":
                write_files(list_saved_files(run.reader.open_reader(run.catalog.get_manifest(CHECKPOINT))), unpacked)
            else:
                unpacked.mkdir()
                fetcher = Fetcher(*open_stored(run, CHECKPOINT, lambda: True))
                plan = build_plan(configure(output), fetcher, {0: fetcher.read_part(0)}, 0, root=str(unpacked))
                saves = create_source(configure(output), run, base / "pod")
                place_files(saves.begin_restore(DIRECTIVE, lambda: True).confine(plan, is_automatic=True))
        assert set(list_escaping_links(output)) <= {output / "old"}
        assert not list_escaping_links(unpacked)
        if must_restore:
            target = output if use == "own" else unpacked
            assert [(target / name).read_text() for name in files] == ["planted"] * len(files)


@pytest.mark.parametrize("key", [None, "the key of another namespace"])
def test_store_alone_cannot_choose_the_directory(tmp_path: Path, key: str | None) -> None:
    run = commit(tmp_path, str(tmp_path / "site-packages"), {"sitecustomize.py": ""}, key)
    with pytest.raises(RestoreRefusedError, match=r"checkpoint\.directory"):
        restore_in_new_pod(run)
    assert not (tmp_path / "site-packages").exists()


def test_reported_directory_is_restored_with_all_of_its_links(tmp_path: Path) -> None:
    write_file(tmp_path / "models/base", "weights")
    files = {"blobs/1": "", "snapshot/model": "../blobs/1", "base": str(tmp_path / "models/base")}
    restore_in_new_pod(commit(tmp_path, str(tmp_path / "output"), files, "key"))
    assert [(tmp_path / "output" / name).read_text() for name in files] == ["planted", "planted", "weights"]


def test_unsigned_checkpoint_is_restored_to_the_directory_of_the_spec_with_its_inner_links(tmp_path: Path) -> None:
    files = {"step-1/model": "", "best": "step-1", "latest": "best", "token": "/var/run/secrets/token"}
    restore_in_new_pod(commit(tmp_path, "/elsewhere", files), tmp_path / "output")
    assert (tmp_path / "output/latest/model").read_text() == "planted"
    assert not (tmp_path / "output/token").is_symlink()
