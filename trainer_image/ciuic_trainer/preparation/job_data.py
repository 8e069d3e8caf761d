"""Opens a job's data sources, and first tokenizes those that are raw files.

Rank 0 tokenizes the files and uploads the dataset to the run's store. One rank of every other pod downloads it. The
pod's copy serves later attempts, and the store's copy serves new pods.

A run keeps the tokens that it started with, because it cannot resume with others. The name of the store's copy
therefore depends only on the raw files, the tokenizer and the settings that the user has changed, and never on the
version of this code. For a dataset on a hub, its ID stands for the files, so a restart needs no hub and is not affected
by new commits.
"""

import dataclasses
import hashlib
import os
import shutil
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import msgspec
import torch.distributed
from tokenizers import Tokenizer

from ciuic import progress
from ciuic.ipc.atomic_files import write_atomically
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.phases import Phase
from ciuic_api.decoding import OnNote
from ciuic_api.pod_log import DETAIL_PREFIX
from ciuic_api.training.spec import RAW_DATA_FIELDS, RUN_SCHEME, SAMPLE_DATA_PATH, OnInvalid, Source, Training
from ciuic_api.wire.messages import WarningReason
from ciuic_trainer.data.dataset import MANIFEST, TOKENIZER, Split, TokenFiles, TokenSplit
from ciuic_trainer.data.records import describe_overlong_records, require_few_overlong
from ciuic_trainer.data.sources import FIELD, LocalFiles, open_dataset, require_compatible_sources
from ciuic_trainer.errors import ConfigurationError, ResourceError
from ciuic_trainer.pretrained.source import open_tokenizer
from ciuic_trainer.storage import S3_SCHEME, RemoteFolder, open_folder, open_remote_folder

from .builder import BuildOptions, build_dataset, write_manifest
from .encoder import Encoder, list_tokenizer_files
from .hub_datasets import download_dataset
from .new_tokenizer import write_sample_dataset
from .omissions import Omissions
from .preview import describe_sample, read_first_samples
from .raw_files import RawFile, find_local_files, find_remote_files
from .split_names import find_evaluation_files, find_plain_evaluation_files, find_separated_evaluation_files

REPORT_SECONDS = 30.0
HASH_BLOCK_BYTES = 16 * 1024**2
TRANSFER_FILES = 8
"""This many files of a dataset are downloaded at a time."""
MIN_SHARED_TOKENS = 0.9
"""Two tokenizers are the same if this fraction of the tokens has equal IDs. Variants of a model differ in special
tokens."""
_STAMP = ".stamp"


class _Stamp(msgspec.Struct, frozen=True):
    """Marks the pod's copy of a dataset as complete."""

    signature: str
    """The hash of the settings and of the files' names, sizes and times, which is cheap to compute at every start."""
    key: str
    """The name of the dataset in the store. For local files it depends on their content, because times differ between
    pods."""


class JobData:
    """Holds the datasets of a job. All ranks must construct it together."""

    def __init__(
        self,
        training: Training,
        model_dir: Path | None,
        env: RankEnv,
        log: Callable[[str], None],
        saved_locations: Sequence[str] = (),
    ) -> None:
        """Locate the token files of each data source, and tokenize raw data that has none yet.

        `model_dir` has the pretrained model's tokenizer. `saved_locations` are the `locations` in the checkpoint that
        the run resumes from. Raises ConfigurationError.
        """
        self._saved_locations = saved_locations
        self._training = training
        self._env = env
        self._log = log
        self._tokenizer_dir = model_dir
        self.locations = training.data.paths()
        """The location of each source's dataset. For raw data, it is a URL relative to the run."""
        self.first_directory = self.locations[0]
        """The directory or S3 prefix from which a rank can read the first dataset's tokenizer."""
        self.skipped_records: list[str] = []
        """A description of the skipped records, for each source that has some."""
        self.unused_columns: list[str] = []
        """A description of the unused columns and keys, for each source whose `columns` do not explain them."""
        self.pitfalls: list[str] = []
        """The warnings about surprising effects of the data. Only the first rank of a pod has all of them."""
        sources = training.data.all_sources()
        with progress.phase(Phase.DATA):
            opened = [None if source.is_on_hub() else open_dataset(source.path, env) for source in sources]
            for source, files in zip(sources, opened, strict=True):
                if files is not None and source.columns is not None:
                    raise ConfigurationError(
                        f"training.data.sources[].columns applies only to raw data, but {source.path} is already"
                        " tokenized; remove the field"
                    )
            if None not in opened or self.locations == [SAMPLE_DATA_PATH]:
                self._reject_unused_settings()
            elif training.data.tokenizer is not None:
                self._tokenizer_dir = open_tokenizer(training.data.tokenizer, env)
            self.sources: tuple[TokenFiles, ...] = tuple(
                files or self._open_raw(index, sources[index]) for index, files in enumerate(opened)
            )
            tokenized = [files for files in opened if files is not None]
            if tokenized and self._tokenizer_dir is not None and env.rank == 0 and env.restore is None:
                self._require_same_vocabulary(tokenized[0].name, self._tokenizer_dir / TOKENIZER)
        require_compatible_sources(self.sources, training.model)
        # `ciuic-tokenize` may have rendered the conversations with a template that the model lacks.
        has_own_template = opened[0] is not None and opened[0].manifest.stop_token is not None
        self.overrides_tokenizer = training.data.overrides_tokenizer() or has_own_template
        """Whether an export needs the first dataset's tokenizer and chat template instead of the model's."""

    @property
    def stop_token(self) -> int | None:
        """Return the ID of the token with which the answers in the data end, if it has conversations."""
        return next(
            (files.manifest.stop_token for files in self.sources if files.manifest.stop_token is not None), None
        )

    def index_samples(self, training: Training) -> TokenSplit:
        """Index the training samples for the final, resolved settings. Raises ConfigurationError."""
        overlong = training.data.overlong_records
        samples = TokenSplit(
            self.sources, Split.TRAIN, training.get_sequence_length(), required=False, overlong=overlong
        )
        if overlong is None and self._env.restore is None:
            require_few_overlong(samples.records, samples.length, training.model.max_sequence_length())
        samples.require_samples()
        return samples

    def list_warnings(self, samples: TokenSplit) -> list[tuple[WarningReason, str]]:
        """Describe the parts of the raw data that the training samples leave out, and the pitfalls."""
        messages = {
            WarningReason.COLUMNS_UNUSED: ". ".join(self.unused_columns),
            WarningReason.RECORDS_SKIPPED: "; ".join(self.skipped_records),
            WarningReason.RECORDS_TOO_LONG: describe_overlong_records(samples.records, samples.length),
            WarningReason.DATA_PITFALL: " ".join(self.pitfalls),
        }
        return [(reason, message) for reason, message in messages.items() if message]

    def log_sample(self) -> None:
        """Log the first record of the data as text, with its loss mask."""
        files = next((files for files in self.sources if files.manifest.record_index is not None), None)
        if files is None:
            return
        with progress.phase(Phase.DATA):
            try:
                tokenizer = Tokenizer.from_buffer(self._read_tokenizer(self.first_directory))
            except (OSError, ValueError):
                self._log(f"data: no sample is shown, because {self.first_directory} has no readable {TOKENIZER}")
                return
            for tokens in read_first_samples(files, 1):
                self._log(f"data: {files.name} starts with {describe_sample(tokens, tokenizer, shorten=True)}")

    def _reject_unused_settings(self) -> None:
        changed = self._training.data.model_dump(include=set(RAW_DATA_FIELDS), exclude_defaults=True, by_alias=True)
        if changed:
            raise ConfigurationError(
                f"training.data.{next(iter(changed))} applies only to raw data, but {self.locations[0]} is already"
                " tokenized; remove the field, or name the raw files instead"
            )

    def _read_tokenizer(self, path: str) -> bytes:
        """Return the tokenizer.json of the dataset at `path`, or no bytes if it has none."""
        return open_folder(path, self._env, FIELD).read_optional(TOKENIZER)

    def _require_same_vocabulary(self, path: str, model_file: Path) -> None:
        """Raise ConfigurationError if the dataset at `path` has a tokenizer that is not the one in `model_file`."""
        content = self._read_tokenizer(path)
        try:
            used, expected = (Tokenizer.from_buffer(text).get_vocab() for text in (content, model_file.read_bytes()))
        except (OSError, ValueError):  # Both files are optional.
            return
        if len(used.items() & expected.items()) < MIN_SHARED_TOKENS * len(used):
            name = self._training.data.tokenizer or self._training.model.pretrained
            raise ConfigurationError(
                f"{FIELD}: {path} was not tokenized with the tokenizer of {name};"
                " name the raw files instead, or tokenize them again with the model's tokenizer"
            )

    def _open_raw(self, index: int, source: Source) -> TokenFiles:
        env = self._env
        path = source.path
        directory = env.dataset_dir / str(index)
        # Without a store, every pod tokenizes for itself, and all start at once.
        goes_first = env.rank == 0 or env.store is None
        for is_my_turn in (goes_first, not goes_first):
            if is_my_turn and env.local_rank == 0:
                try:
                    self._provide_dataset(source, directory)
                except ConfigurationError as error:
                    raise ConfigurationError(f"{FIELD}: {error}") from error
                except OSError as error:
                    raise ResourceError(
                        f"{FIELD}: {path} cannot be tokenized: {error};"
                        " check the file permissions and the free disk space"
                    ) from error
            torch.distributed.barrier()
        self.locations[index] = _get_store_url(msgspec.json.decode((directory / _STAMP).read_bytes(), type=_Stamp).key)
        if index == 0:
            self.first_directory = str(directory)
        omissions = Omissions.read(directory)
        files = LocalFiles(directory, name=path)
        for note in omissions.notes:
            self._log_note(note)
        if unused := omissions.describe_unused_columns():
            is_declared = source.columns or self._training.data.columns or files.manifest.record_index is None
            if is_declared and not omissions.unused_keys:
                self._log(f"data: in {path}, {unused}")
            else:
                self.unused_columns.append(f"In {path}, {unused}")
        if skipped := omissions.describe_skipped():
            self.skipped_records.append(skipped)
        self.pitfalls += [f"In {path}: {pitfall}" for pitfall in omissions.list_pitfalls()]
        return files

    def _provide_dataset(self, source: Source, directory: Path) -> None:
        """Make `directory` hold the dataset for a source of raw data."""
        path = source.path
        selection = source.model_dump(mode="json", exclude={"path", "weight"}, exclude_none=True)
        parts = [b"fine-tuning"] if self._training.model.pretrained else []
        if selection:
            parts.append(msgspec.json.encode(selection, order="sorted"))
        stamp = directory / _STAMP
        cached = msgspec.json.decode(stamp.read_bytes(), type=_Stamp) if stamp.exists() else None
        files: list[RawFile] = []
        if source.is_on_hub():
            wanted = self._build_stamp([*parts, path.encode()], files, cached)
        elif path == SAMPLE_DATA_PATH:
            wanted = _Stamp("sample", "sample")
        else:
            files, wanted = self._choose_files(path, parts, cached)
        if wanted == cached:
            self._log(f"{DETAIL_PREFIX}data: using the cached tokens of {path}")
            return
        key = wanted.key
        stamp.unlink(missing_ok=True)
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        if self._env.store is not None and self._download(key, directory):
            self._log(f"{DETAIL_PREFIX}data: downloaded the cached tokens of {path} from the checkpoint store")
        else:
            if source.is_on_hub():
                commit, files = download_dataset(source, progress.heartbeat)
                self._log(f"{DETAIL_PREFIX}data: {path}, revision {commit}")
            self._tokenize(source, files, directory)
            if self._env.store is not None and self._env.rank == 0:
                self._upload(key, directory)
        write_atomically(stamp, msgspec.json.encode(wanted))

    def _build_stamp(self, parts: Sequence[bytes], files: Sequence[RawFile], cached: _Stamp | None) -> _Stamp:
        """Name the dataset of these files. Local files are read only if they differ from those of the pod's copy."""
        versions = [f"{file.name} {file.size_bytes} {file.version}".encode() for file in files]
        signature = self._hash([*parts, *versions])
        if cached is not None and cached.signature == signature:
            return cached
        if any(file.local_path for file in files):
            return _Stamp(signature, self._hash([*parts, *map(self._hash_content, files)]))
        return _Stamp(signature, signature)

    def _choose_files(self, path: str, parts: Sequence[bytes], cached: _Stamp | None) -> tuple[list[RawFile], _Stamp]:
        """Return the files to train on, and their stamp. A run that has started with more files keeps them."""
        found = self._find_files(path, self._log_note)
        unreserved = self._select_files(found)
        files = _leave_out(unreserved, find_evaluation_files(path, [file.name for file in unreserved]))
        stamp = self._build_stamp(parts, files, cached)
        if self._saved_locations and _get_store_url(stamp.key) not in self._saved_locations:
            for former in _list_former_selections(path, found, unreserved, files):
                former_stamp = self._build_stamp(parts, former, cached)
                if _get_store_url(former_stamp.key) in self._saved_locations:
                    names = _list_names([file.name for file in former if file not in files])
                    self.pitfalls.append(
                        f"The model is also trained on {names}, because the run has started that way. To evaluate on"
                        " records that it has not learned, name other files."
                    )
                    files, stamp = former, former_stamp
                    break
        if not files:
            raise ConfigurationError(
                f"{path} has only the files of training.eval.path, which are never trained on; evaluate on other files"
            )
        if left_out := [file.name for file in _leave_out(unreserved, [file.name for file in files])]:
            self._log(
                f"data: left out as test or validation data: {_list_names(left_out)}. To train on such a file, name it"
                " or use a pattern."
            )
        return files, stamp

    def _select_files(self, files: list[RawFile]) -> list[RawFile]:
        """Return the raw files of a source, except those that `training.eval.path` names."""
        evaluation = self._training.eval.path
        if evaluation is not None and evaluation.startswith(("/", S3_SCHEME)):
            with suppress(ConfigurationError):  # `open_validation_data` reports it.
                reserved = {_identify(file) for file in self._find_files(evaluation)}
                files = [file for file in files if _identify(file) not in reserved]
        return files

    def _find_files(self, path: str, on_note: OnNote = lambda note: None) -> list[RawFile]:
        if path.startswith(S3_SCHEME):
            return find_remote_files(path, self._env, on_note)
        return find_local_files(path, on_note)

    def _log_note(self, note: str) -> None:
        self._log(f"data: {note}")

    def _tokenize(self, source: Source, files: Sequence[RawFile], directory: Path) -> None:
        if source.path == SAMPLE_DATA_PATH:
            self._log("data: using Python's documentation as the sample text")
            write_sample_dataset(directory)
            return
        data = self._training.data
        total_bytes = sum(file.size_bytes for file in files)
        names = _list_names([file.name for file in files])
        self._log(f"{DETAIL_PREFIX}data: tokenizing {names} ({total_bytes:,} bytes)")
        done_bytes = 0
        reported_at = time.monotonic()

        def on_read(size_bytes: int) -> None:
            nonlocal done_bytes, reported_at
            progress.heartbeat()  # Waiting ranks send none, so a tokenizer that hangs is still reported as a stall.
            done_bytes += size_bytes
            if time.monotonic() > reported_at + REPORT_SECONDS:
                reported_at = time.monotonic()
                self._log(f"data: tokenized {done_bytes / max(1, total_bytes):.0%}")

        encoder = Encoder.load(
            self._require_tokenizer_dir(),
            chat_template=data.chat_template,
            prompt_format=data.prompt_format,
            trust_remote_code=self._training.model.trust_remote_code,
        )
        options = BuildOptions(
            columns=source.columns or data.columns,
            encoding=data.encoding,
            prompt_format=data.prompt_format,
            on_invalid=data.on_invalid or OnInvalid.FAIL,
            is_fine_tuning=self._training.model.pretrained is not None,
            held_out_every=data.held_out_every,
        )
        write_manifest(directory, build_dataset(files, encoder, directory, options, on_read))

    def _download(self, key: str, directory: Path) -> bool:
        """Copy a dataset from the store. Return False if the store has no complete copy."""
        folder = self._open_copy(key)
        names = folder.list_files()
        if MANIFEST not in names:
            return False
        for start in range(0, len(names), TRANSFER_FILES):
            progress.heartbeat()
            batch = names[start : start + TRANSFER_FILES]
            for name, content in zip(batch, folder.read(batch), strict=True):
                (directory / Path(name).name).write_bytes(content)
        return True

    def _upload(self, key: str, directory: Path) -> None:
        """Copy a dataset to the store. The manifest goes last, because it marks the copy as complete."""
        folder = self._open_copy(key)
        for file in sorted(directory.iterdir(), key=lambda file: file.name == MANIFEST):
            progress.heartbeat()
            folder.upload(file.name, file)

    def _open_copy(self, key: str) -> RemoteFolder:
        return open_remote_folder(_get_store_url(key), self._env, "the copy in checkpoint.path")

    def _require_tokenizer_dir(self) -> Path:
        if self._tokenizer_dir is None:
            raise ConfigurationError(
                "raw data needs a tokenizer; set training.data.tokenizer or training.model.pretrained"
            )
        return self._tokenizer_dir

    @cached_property
    def _settings_hash(self) -> bytes:
        fields = set(RAW_DATA_FIELDS) - {"tokenizer"}
        settings = self._training.data.model_dump(mode="json", include=fields, exclude_defaults=True, by_alias=True)
        digest = hashlib.sha256(msgspec.json.encode(settings, order="sorted"))
        path = self._require_tokenizer_dir()
        if path.is_file():
            digest.update(path.read_bytes())
            path = path.parent
        for file in list_tokenizer_files(path):
            digest.update(file.read_bytes())
        return digest.digest()

    def _hash(self, parts: Iterable[bytes]) -> str:
        return hashlib.sha256(b"\n".join((self._settings_hash, *parts))).hexdigest()[:24]

    def _hash_content(self, file: RawFile) -> bytes:
        digest = hashlib.sha256(Path(file.name).name.encode())
        with file.open() as stream:
            while block := stream.read(HASH_BLOCK_BYTES):
                digest.update(block)
                progress.heartbeat()
        return digest.digest()


class _ValidationData(JobData):
    def _reject_unused_settings(self) -> None:
        """Accept all settings, because they were written for the training data."""

    def _choose_files(self, path: str, parts: Sequence[bytes], cached: _Stamp | None) -> tuple[list[RawFile], _Stamp]:
        files = self._find_files(path, self._log_note)
        return files, self._build_stamp(parts, files, cached)


def open_validation_data(
    training: Training, model_dir: Path | None, env: RankEnv, log: Callable[[str], None]
) -> JobData | None:
    """Open `training.eval.path`, if it is set, as one source whose training split has all records.

    All ranks must call this. Raises ConfigurationError.
    """
    path = training.eval.path
    if path is None:
        return None
    changes = {"path": path, "sources": None, "held_out_every": 0, "split": training.eval.split or "validation"}
    if path != training.data.path:
        changes |= {"subset": None, "revision": None}
    validation = training.model_copy(update={"data": training.data.model_copy(update=changes)})
    env = dataclasses.replace(env, dataset_dir=env.dataset_dir / "validation")
    try:
        return _ValidationData(validation, model_dir, env, log)
    except ConfigurationError as error:
        raise ConfigurationError(f"training.eval.path: {str(error).removeprefix(f'{FIELD}: ')}") from error


def _list_former_selections(
    path: str, found: list[RawFile], unreserved: list[RawFile], current: list[RawFile]
) -> list[list[RawFile]]:
    """Return the other selections that a run may have: from an earlier release, or from before `eval.path` was set."""
    selections = [current]
    for files in (unreserved, found):
        names = [file.name for file in files]
        rules = (find_evaluation_files, find_separated_evaluation_files, find_plain_evaluation_files)
        for left_out in (*(rule(path, names) for rule in rules), []):
            if (selection := _leave_out(files, left_out)) not in selections:
                selections.append(selection)
    return selections[1:]


def _leave_out(files: Sequence[RawFile], names: Iterable[str]) -> list[RawFile]:
    unwanted = set(names)
    return [file for file in files if file.name not in unwanted]


def _list_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - 3} more files" if len(names) > 3 else ""
    return ", ".join(names[:3]) + more


def _identify(file: RawFile) -> str:
    return os.path.realpath(file.local_path) if file.local_path else file.name


def _get_store_url(key: str) -> str:
    return f"{RUN_SCHEME}datasets/{key}"
