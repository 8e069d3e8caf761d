"""Turns `--data`, and the local files that a fine-tuning job names, into entries of `spec.datasets`.

Planning hashes a local dataset. The hashes are cached on this machine by the files' metadata, so unchanged data is not
read again. Starting uploads the chunks that the store lacks, before the job is created, so that no GPU waits for this
machine's network. `ciuic_store.datasets` describes the format.

Code takes another way, through `snapshot.py`, because it is small and changes with every job. A dataset may be large,
so it is stored in chunks that jobs share. Unlike for code, .gitignore does not apply, and symbolic links are followed.
"""

import hashlib
import json
import os
import posixpath
import re
import stat
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from ciuic.ipc.atomic_files import write_atomically
from ciuic.protocol.units import format_bytes
from ciuic_api.data_files import RUN_MARKERS, has_markers, list_data_files
from ciuic_api.decoding import read_text
from ciuic_api.names import WORKSPACE_PATH
from ciuic_api.plurals import format_count
from ciuic_api.spec.checkpoint import S3_URI_PATTERN
from ciuic_api.spec.project import DIGEST_PREFIX
from ciuic_api.wire.agent_config import DATASETS_PATH, Dataset, get_datasets_prefix
from ciuic_store.backends.base import PART_BYTES, Store, call_with_retries
from ciuic_store.backends.transfers import FEW_THREADS, MemoryReader, TransferPool
from ciuic_store.credential_files import may_hold_credentials
from ciuic_store.datasets import Chunk, File, Manifest, get_chunk_key, get_manifest_key, list_bucket_objects
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.recorded_job import RECORD_VERSION, RecordVersion
from deepseekjob.cluster.store import open_run_store
from deepseekjob.errors import ClientError
from deepseekjob.notices import format_names, report_hint

from .snapshot import IGNORE_FILE, read_named_paths, resolve_pod_path
from .task import Task

S3_SCHEME = "s3://"
GROUP_FILES = 1024
"""About one in this many names begins a chunk, so that a new or changed small file moves few boundaries."""
REPORT_SECONDS = 10.0
SETTLED_SECONDS = 2.0
"""A file that was changed more recently could change again without getting another time, so its hash is not cached."""
MODEL_FILES = ("*.safetensors", "config.json", "tokenizer*", "chat_template.*")
"""These files of a model or an adapter decide what a run learns."""
SKIPPED_NAMES = (".git", ".DS_Store", "__pycache__")
_DATA_FILE = re.compile(r".*\.(jsonl?|parquet|csv|tsv|xlsx|txt|gz|zst)")


class _Piece(NamedTuple):
    """A part of a local file."""

    path: Path
    version: str
    changed_at: float
    offset: int
    size_bytes: int


@dataclass(frozen=True)
class LocalDataset:
    source: Path
    manifest: Manifest
    pieces: Sequence[Sequence[_Piece]]
    """The content of each chunk of the manifest."""
    digest: str


@dataclass
class DatasetPlan:
    local: list[LocalDataset] = field(default_factory=list)
    excluded: set[str] = field(default_factory=set)
    """The paths in the project that are not part of the code, because a dataset comes from there or goes there."""
    inherited: list[Dataset] = field(default_factory=list)
    """The uploaded datasets that the job file names by their digests."""

    @property
    def needs_store(self) -> bool:
        return bool(self.local or self.inherited)


# --- Planning ---


def plan_datasets(job: Json, task: Task, *, has_code: bool) -> DatasetPlan:
    """Add a task's datasets to its job, and hash the local ones.

    Raises ClientError, or OSError if a file cannot be read.
    """
    plan = DatasetPlan()
    root = Path(task.directory).resolve()
    spec = job["spec"]
    listed = _read_datasets(spec)
    entries = {entry.path: entry for entry in listed}
    for argument in task.data:
        source, path = _plan_argument(os.fspath(argument), root, plan, has_code=has_code)
        if path in entries and entries[path] not in listed:  # An option may replace an entry of the file.
            raise ClientError(f"--data puts two datasets at {path}; write SOURCE:PATH with a different path for each")
        entries[path] = Dataset(source=source, path=path)
    if "training" in spec:
        entries |= _replace_training_files(spec["training"], find_base_directory(task), plan)
    if has_code:
        for path in entries:
            _exclude_from_code(path, root, plan)
    if entries:
        spec["datasets"] = msgspec.to_builtins(list(entries.values()))
    known = (S3_SCHEME, *(dataset.digest for dataset in plan.local))
    plan.inherited = [entry for entry in entries.values() if not entry.source.startswith(known)]
    return plan


def _read_datasets(spec: Json) -> list[Dataset]:
    try:
        return msgspec.convert(spec.get("datasets") or [], list[Dataset])
    except msgspec.ValidationError as error:
        raise ClientError(f"spec.datasets is invalid ({error}); give each entry a source and a path") from error


def _plan_argument(argument: str, root: Path, plan: DatasetPlan, *, has_code: bool) -> tuple[str, str]:
    """Return the URI or the digest of one `--data`, and its path in the pods, which ends with a slash for a
    directory."""
    source, path = _split_argument(argument, root)
    if not path.startswith("/") and not has_code:
        raise ClientError(
            f"--data {argument} needs an absolute path, because this job has no uploaded directory;"
            f" write {source}:/data/{path}"
        )
    is_directory = path.endswith("/")
    path = resolve_pod_path(path)
    if source.startswith(S3_SCHEME):
        # Only a listing could tell an object from a prefix. In the working directory, the pod decides.
        suffix = posixpath.splitext(source)[1]
        looks_like_file = bool(suffix) and path.endswith(suffix)
        is_directory |= not path.startswith(f"{WORKSPACE_PATH}/") and not looks_like_file
    else:
        local = _resolve_local_path(root, source)
        if root.is_relative_to(local):
            raise ClientError(f"--data {argument} contains the project itself; name the data's own directory")
        dataset = _scan_dataset(local, f"--data {argument}", root)
        plan.local.append(dataset)
        if local.is_relative_to(root):
            plan.excluded.add(local.relative_to(root).as_posix())
        source = dataset.digest
        is_directory |= not dataset.manifest.is_file
    if is_directory or posixpath.dirname(path) == "/":
        path += "/"
    return source, path


def _exclude_from_code(path: str, root: Path, plan: DatasetPlan) -> None:
    """Keep the snapshot from having files at the path where the pods put a dataset."""
    name = path.removeprefix(f"{WORKSPACE_PATH}/").rstrip("/")
    is_in_workspace = name and not name.startswith("/")
    if is_in_workspace and not any(map(Path(name).is_relative_to, plan.excluded)):
        plan.excluded.add(name)
        if (root / name).exists():
            report_hint(f"{name} is not uploaded, because a dataset takes its place.")


def _resolve_local_path(base: Path, text: str) -> Path:
    return Path(os.path.normpath(base / Path(text).expanduser()))


def _split_argument(argument: str, root: Path) -> tuple[str, str]:
    """Return the source of `SOURCE[:PATH]`, and the path or its default."""
    scheme, separator, rest = argument.rpartition("://")
    drive, rest = os.path.splitdrive(rest)
    source, _, path = rest.partition(":")
    source = scheme + separator + drive + source
    if not source or ":" in path or (separator and not re.fullmatch(S3_URI_PATTERN, source)):
        raise ClientError(
            f"--data is {argument!r}; write SOURCE or SOURCE:PATH, where SOURCE is a local path or s3://BUCKET/PREFIX."
            " For a volume, use --mount CLAIM:PATH"
        )
    if separator:
        return source, path or posixpath.basename(source.rstrip("/"))
    local = _resolve_local_path(root, source)
    if local.is_relative_to(root):
        return source, path or local.relative_to(root).as_posix()
    return source, path or local.name


def find_base_directory(task: Task) -> Path:
    """Return the directory to which the paths in a task's job file are relative."""
    if isinstance(task.file, str | Path) and str(task.file) != "-":
        return Path(task.file).resolve().parent
    return Path(task.directory).resolve()


def list_data_blocks(training: Json) -> list[tuple[str, Json]]:
    """Return the blocks of `spec.training` that have the `path` of data, each with the name of that field."""
    data = training.get("data") or {}
    blocks = [("training.data.path", data), ("training.eval.path", training.get("eval") or {})]
    blocks += [("training.data.sources[].path", source) for source in data.get("sources") or ()]
    return [(field, block) for field, block in blocks if block.get("path")]


def list_training_files(training: Json, base: Path) -> Iterator[tuple[str, Json, Path]]:
    """Yield the field, its block and the file for each path of data that is relative to `base`."""
    for name, block in list_data_blocks(training):
        if not block["path"].startswith("/") and is_local_data(block["path"], base):
            yield name, block, _resolve_local_path(base, block["path"])


def is_local_data(value: str, base: Path) -> bool:
    """Return whether a path of data names files on this machine, instead of a dataset on a hub, in S3 or in a pod."""
    if "://" in value:
        return False
    may_be_hub_id = re.fullmatch(r"\w[^/*?[]*/[^/*?[]+", value) and not _DATA_FILE.fullmatch(value)
    return _resolve_local_path(base, value).exists() or not (may_be_hub_id or value.startswith("/"))


def is_local_model(value: str, base: Path) -> bool:
    """Return whether `model.pretrained` names a directory on this machine, which may be missing."""
    return value.startswith((".", "~")) or (bool(value) and (base / value).is_dir())


def describe_local_inputs(training: Json, base: Path, version: RecordVersion = RECORD_VERSION) -> dict[str, str]:
    """Return a digest of the content of each local dataset and of a local model, by the absolute path.

    A dataset counts with the files that the trainer reads. Unchanged files are not read again. An earlier `version`
    gives only the kinds of input that its runs have recorded.
    """
    paths = [block["path"] for _, block in list_data_blocks(training) if "://" not in block["path"]]
    models = {}
    if version >= RecordVersion.WITH_MODELS:
        models = describe_local_model(training, base)
    elif pretrained := (training.get("model") or {}).get("pretrained"):
        paths.append(f"{pretrained}/adapter_model.safetensors")
    digests = {}
    for path in (_resolve_local_path(base, text) for text in paths):
        with suppress(OSError):  # It is on a hub, or the trainer reports it.
            digests[str(path)] = _compute_content_digest(path, list(map(Path, list_data_files(str(path)))))
    return digests | models


def describe_local_model(training: Json, base: Path) -> dict[str, str]:
    """Return the digest of a local model, or those of a local adapter and its base model, by the absolute path."""
    names = [(training.get("model") or {}).get("pretrained")]
    with suppress(OSError, ValueError, TypeError, KeyError):
        adapter = _resolve_local_path(base, f"{names[0]}/adapter_config.json")
        names.append(json.loads(adapter.read_bytes())["base_model_name_or_path"])
    digests = {}
    for directory in (_resolve_local_path(base, name) for name in names if name and isinstance(name, str)):
        with suppress(OSError):  # The trainer reports it.
            if files := sorted(file for pattern in MODEL_FILES for file in directory.glob(pattern)):
                digests[str(directory)] = _compute_content_digest(directory, files)
    return digests


def _compute_content_digest(source: Path, paths: Sequence[Path]) -> str:
    files = {path: path.stat() for path in paths}
    progress = _Progress(f"Reading {source}", sum(status.st_size for status in files.values()))

    def hash_file(path: Path) -> str:
        digest = hashlib.sha256()
        with path.open("rb") as file:
            while block := file.read(PART_BYTES):
                digest.update(block)
                progress.add(len(block))
        return digest.hexdigest()

    total = hashlib.sha256()
    with closing(_Cache(source / "content")) as cache:
        for path, status in files.items():
            if stat.S_ISREG(status.st_mode):  # Reading a pipe would use it up.
                digest = cache.get(_describe_version(path, status), status.st_ctime, partial(hash_file, path))
                total.update(digest.encode())
    return total.hexdigest()


def _replace_training_files(training: Json, base: Path, plan: DatasetPlan) -> dict[str, Dataset]:
    """Replace the local files in `spec.training`, which are relative to `base`, and return their entries by path."""
    entries = {}
    files = [(name, owner, "path", local) for name, owner, local in list_training_files(training, base)]
    model = training.get("model") or {}
    if not model.get("pretrained", "/").startswith("/") and is_local_model(model["pretrained"], base):
        files.append(("training.model.pretrained", model, "pretrained", _resolve_local_path(base, model["pretrained"])))
    uploaded: dict[Path, str] = {}
    for name, owner, key, local in sorted(files, key=lambda file: len(file[3].parts)):
        # The trainer recognizes a validation file in the directory of its data only by the path.
        parent = next((parent for parent in local.parents if parent in uploaded), None)
        if parent is not None and name == "training.eval.path" and local.exists():
            owner[key] = f"{uploaded[parent]}/{local.relative_to(parent).as_posix()}"
            continue
        dataset = _scan_dataset(local, f"{name} {owner[key]}", base)
        plan.local.append(dataset)
        # With the digest in the path, the rules that keep a run's data from changing also apply to its content.
        short_digest = dataset.digest.removeprefix(DIGEST_PREFIX)[:16]
        uploaded[local] = owner[key] = f"{DATASETS_PATH}/{short_digest}/{local.name}"
        entries[owner[key]] = Dataset(source=dataset.digest, path=owner[key])
    read_chat_template(training.get("data") or {}, base)
    return entries


def read_chat_template(data: Json, base: Path) -> None:
    """Replace the name of a file in `data.chatTemplate` with its content. Raises ClientError."""
    if (template := data.get("chatTemplate")) and "{" not in template:  # Every Jinja template has a brace.
        try:
            data["chatTemplate"] = read_text(base / Path(template).expanduser(), report_hint)
        except (OSError, ValueError) as error:
            raise ClientError(
                f"training.data.chatTemplate is {template!r:.200}, which is neither a Jinja template nor a readable"
                f" file ({error}); remove it to use the model's own template, or name a file relative to the job file"
            ) from error


def _scan_dataset(source: Path, subject: str, root: Path) -> LocalDataset:
    """Divide a local file or directory into chunks, and hash them. `subject` names the dataset in errors."""
    if not source.is_file() and not source.is_dir():
        raise ClientError(f"{subject}: there is no file or directory {source}; check the path")
    with closing(_Cache(source)) as cache:
        named = {Path(os.path.normpath(root / name)) for name in read_named_paths(root)}
        selected = _select_data_files(source, subject, cache, named)
        files = [File(name, whole.size_bytes) for name, whole in selected.items()]
        groups = _divide_into_chunks(selected)

        def hash_chunk(pieces: Sequence[_Piece]) -> Chunk:
            key = "\n".join(f"{piece.version} {piece.offset}" for piece in pieces)
            changed_at = max(piece.changed_at for piece in pieces)
            name = cache.get(key, changed_at, lambda: hashlib.sha256(_read_chunk(pieces)).hexdigest())
            return Chunk(name, sum(piece.size_bytes for piece in pieces))

        progress = _Progress(f"Reading {source}", sum(file.size_bytes for file in files))
        chunks = []
        for chunk in TransferPool(FEW_THREADS).map(hash_chunk, groups, stop=threading.Event()):
            chunks.append(chunk)
            progress.add(chunk.size_bytes)
    manifest = Manifest(files, chunks, source.is_file())
    digest = DIGEST_PREFIX + hashlib.sha256(msgspec.json.encode(manifest)).hexdigest()
    return LocalDataset(source, manifest, groups, digest)


def _select_data_files(source: Path, subject: str, cache: "_Cache", named: set[Path]) -> dict[str, _Piece]:
    """Return each file to upload as one piece, by its name in the dataset. Those in `named` may hold credentials."""
    selected = {}
    omitted = []
    outside = []
    real_source = source.resolve()
    for path, real in _walk(source, real_source, ()):
        name = path.name if path == source else path.relative_to(source).as_posix()
        if name.encode(errors="replace").decode() != name:
            raise ClientError(f"{subject}: the name {os.fsencode(name)!r} is not UTF-8; rename the file")
        status = path.stat()
        version = _describe_version(path, status)
        if path not in named and cache.get(version, status.st_ctime, partial(_judge_file, path, real)):
            omitted.append(name)
            continue
        if not real.is_relative_to(real_source):
            outside.append(name)
        selected[name] = _Piece(path, version, status.st_ctime, 0, status.st_size)
    if omitted:
        report_hint(
            f"Not uploaded from {source}, because they may hold credentials: {format_names(omitted)}."
            f" To upload one, add its path from the project after a ! to {IGNORE_FILE}."
        )
    if outside:
        report_hint(f"Links lead out of {source}, and their targets are uploaded: {format_names(outside)}")
    if not selected:
        raise ClientError(f"{subject}: {source} has no files that can be uploaded; check the path")
    return selected


def _divide_into_chunks(files: dict[str, _Piece]) -> list[list[_Piece]]:
    """Return the pieces of each chunk. Small files share a chunk, and a large file has chunks of its own."""
    chunks: list[list[_Piece]] = []
    room_bytes = 0
    for name, file in files.items():
        if file.size_bytes >= PART_BYTES:
            for offset in range(0, file.size_bytes, PART_BYTES):
                size_bytes = min(PART_BYTES, file.size_bytes - offset)
                chunks.append([file._replace(offset=offset, size_bytes=size_bytes)])
            room_bytes = 0
            continue
        if zlib.crc32(name.encode()) % GROUP_FILES == 0:
            room_bytes = 0
        if file.size_bytes > room_bytes:
            chunks.append([])
            room_bytes = PART_BYTES
        if file.size_bytes:
            chunks[-1].append(file)
            room_bytes -= file.size_bytes
    return chunks


def _judge_file(path: Path, real: Path) -> str:
    """Return why a file is left out, or nothing.

    The directories above it count too, since a link may lead into ~/.aws.
    """
    return "credentials" if any(map(may_hold_credentials, {path, real})) else ""


def _walk(path: Path, real: Path, ancestors: tuple[Path, ...]) -> Iterator[tuple[Path, Path]]:
    """Yield each file with its real path, in a fixed order.

    Links are followed, because caches of hubs consist of them.
    """
    if path.is_file():
        yield path, real
    elif path.is_dir() and not any(ancestor.is_relative_to(real) for ancestor in ancestors):
        for child in sorted(path.iterdir(), key=lambda child: child.name):
            if child.name not in SKIPPED_NAMES and not (child.is_dir() and has_markers(child, RUN_MARKERS)):
                target = Path(os.path.realpath(child)) if child.is_symlink() else real / child.name
                yield from _walk(child, target, (*ancestors, real))


def _describe_version(path: Path, status: os.stat_result) -> str:
    return f"{path} {status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def _read_chunk(pieces: Sequence[_Piece]) -> bytearray:
    content = bytearray()
    for piece in pieces:
        with piece.path.open("rb") as file:
            file.seek(piece.offset)
            content += file.read(piece.size_bytes)
        if _describe_version(piece.path, piece.path.stat()) != piece.version:
            raise ClientError(
                f"{piece.path} changed while it was being read; run the command again when it is complete"
            )
    return content


class _Cache:
    """A cache of results from one dataset's content, keyed by the versions of its files.

    It is optional, so errors are ignored.
    """

    def __init__(self, source: Path) -> None:
        home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
        self._file = home / "deepseekjob" / "datasets" / hashlib.sha256(os.fsencode(source)).hexdigest()
        self._stored: dict[bytes, str] = {}
        self._used: dict[bytes, str] = {}
        with suppress(OSError, msgspec.DecodeError):
            self._stored = msgspec.msgpack.decode(self._file.read_bytes(), type=dict[bytes, str])

    def get(self, versions: str, changed_at: float, compute: Callable[[], str]) -> str:
        key = hashlib.sha256(os.fsencode(versions)).digest()[:16]
        is_settled = time.time() - changed_at > SETTLED_SECONDS
        value = self._stored.get(key)
        if value is None:
            value = compute()
        if is_settled:
            self._used[key] = value
        return value

    def close(self) -> None:
        if self._used.keys() <= self._stored.keys():
            return
        with suppress(OSError):
            self._file.parent.mkdir(parents=True, exist_ok=True)
            # The jobs of a sweep may be started at the same time.
            write_atomically(self._file, msgspec.msgpack.encode(self._used), has_other_writers=True)


class _Progress:
    def __init__(self, activity: str, total_bytes: int) -> None:
        self._activity = activity
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._reported_at = time.monotonic()

    def add(self, size_bytes: int) -> None:
        self._done_bytes += size_bytes
        if time.monotonic() - self._reported_at >= REPORT_SECONDS:
            self._reported_at = time.monotonic()
            report_hint(f"{self._activity}: {format_bytes(self._done_bytes)} of {format_bytes(self._total_bytes)}")


# --- Starting ---


def check_buckets(cluster: Cluster, location: RunLocation, job: Json) -> None:
    """Raise ClientError if a dataset in a bucket is missing or denied.

    Without a Secret, only the job's own pods have its identity, so they are the first to know.
    """
    for dataset in _read_datasets(job["spec"]):
        if not dataset.source.startswith(S3_SCHEME) or location.secret_name is None:
            continue
        from ciuic_store.result_inputs import is_withheld  # Importing boto3 is slow.

        bucket, _, key = dataset.source.removeprefix(S3_SCHEME).partition("/")
        source = replace(location, path=S3_SCHEME + bucket, run=key.strip("/") or "_")
        try:
            with open_run_store(cluster, source) as store:
                prefix = f"{key.rstrip('/')}/".lstrip("/")
                exists = store.list_directories(prefix) or list_bucket_objects(store, key)[0] or is_withheld(store, key)
        except ClientError as error:
            raise ClientError(f"--data {dataset.source} cannot be read with the keys of the store: {error}") from error
        if not exists:
            raise ClientError(
                f"--data {dataset.source} does not exist or is empty at {location.address}; check the URI"
            )


def upload_datasets(store: Store, location: RunLocation, plan: DatasetPlan) -> None:
    """Upload what the store lacks. Raises ClientError, OSError or StoreError."""
    if not plan.needs_store:
        return
    prefix = get_datasets_prefix(location.path, location.namespace)
    stored = {entry.key: entry.size_bytes for entry in store.list(f"{prefix}/")}
    for entry in plan.inherited:
        if get_manifest_key(prefix, entry.source) not in stored:
            raise ClientError(
                f"the dataset that spec.datasets puts at {entry.path} was never uploaded to {location.path}; name its"
                f" files with --data SOURCE:{entry.path}"
            )
    for dataset in plan.local:
        _upload_dataset(store, prefix, dataset, stored)


def _upload_dataset(store: Store, prefix: str, dataset: LocalDataset, stored: dict[str, int]) -> None:
    manifest = dataset.manifest
    missing = {
        chunk: pieces
        for chunk, pieces in zip(manifest.chunks, dataset.pieces, strict=True)
        if stored.get(get_chunk_key(prefix, chunk.name)) != chunk.size_bytes
    }
    missing_bytes = sum(chunk.size_bytes for chunk in missing)
    progress = _Progress(f"Uploading {dataset.source}", missing_bytes)

    def put(key: str, content: bytes | bytearray) -> None:
        call_with_retries(lambda: store.upload(key, MemoryReader(memoryview(content))))
        stored[key] = len(content)

    def upload_chunk(chunk: Chunk) -> int:
        content = _read_chunk(missing[chunk])
        put(get_chunk_key(prefix, chunk.name), content)
        return len(content)

    for size_bytes in TransferPool(FEW_THREADS).map(upload_chunk, missing, stop=threading.Event()):
        progress.add(size_bytes)
    key = get_manifest_key(prefix, dataset.digest)
    content = msgspec.json.encode(manifest)
    if stored.get(key) != len(content):
        put(key, content)
    size = f"{format_count(len(manifest.files), 'file')}, {format_bytes(manifest.size_bytes)}"
    result = f"uploaded {format_bytes(missing_bytes)}" if missing else "already in the store"
    report_hint(f"Dataset {dataset.source} ({size}): {result}.")
