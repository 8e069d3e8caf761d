"""Convert raw data to token shards, with an existing or newly trained tokenizer: `ciuic-tokenize INPUT... DIRECTORY`.

Writes the tokenizer, manifest.json and the shards to DIRECTORY, which you can then use as training.data.path. The input
is text, JSON Lines or a JSON array (each optionally .gz or .zst), Parquet, Arrow, CSV, TSV, xlsx, or uint16 or uint32
tokens (.bin or .npy). A record holds text, messages, or a prompt and a completion. Conversations are rendered with the
tokenizer's chat template, and only the assistant's tokens count toward the loss. One in every --held-out-every records
is held out for evaluation.

`ciuic-tokenize --preview --tokenizer MODEL INPUT...` checks all records and prints the first samples of a fine-tune
with their loss masks.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from tokenizers import Tokenizer
from tqdm import tqdm

from ciuic_api.data_files import TOKEN_SUFFIXES, split_suffixes
from ciuic_api.decoding import DecodingError, find_encoding_error, read_text
from ciuic_api.training.spec import Columns, OnInvalid, PromptFormat
from ciuic_trainer.data.dataset import MANIFEST, TOKENIZER, Manifest, Split
from ciuic_trainer.data.sources import LocalFiles
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.preparation.builder import BuildOptions, build_dataset, write_manifest
from ciuic_trainer.preparation.encoder import END_TOKEN, Encoder
from ciuic_trainer.preparation.new_tokenizer import DEFAULT_VOCABULARY, train_tokenizer
from ciuic_trainer.preparation.omissions import Omissions
from ciuic_trainer.preparation.preview import describe_sample, read_first_samples
from ciuic_trainer.preparation.raw_files import RawFile, find_local_files
from ciuic_trainer.pretrained import hub

PREVIEW_SAMPLES = 3
_ALPHABET = 256


@dataclass(frozen=True, kw_only=True)
class Options(BuildOptions):
    tokenizer: Path | None = None
    """A model directory or tokenizer.json, or None to train a tokenizer on the input."""
    vocabulary: int = DEFAULT_VOCABULARY
    """The vocabulary size of a newly trained tokenizer."""
    end_token: str | None = None
    """This token is appended to each document. The default is the tokenizer's EOS token."""
    chat_template: Path | None = None


def tokenize(inputs: Sequence[Path], directory: Path, options: Options) -> Manifest:
    """Write token shards and then the manifest, which marks the dataset as complete. Raises ConfigurationError."""
    files = [file for path in inputs for file in find_local_files(str(path), print)]
    overwritten = [Path(file.name) for file in files if split_suffixes(file.name)[0] in TOKEN_SUFFIXES]
    for path in (*overwritten, *filter(None, [options.tokenizer])):
        location = path if path.is_dir() else path.parent
        if directory.resolve() == location.resolve():
            raise ConfigurationError(f"the output could overwrite {path}; choose another output directory")
    directory.mkdir(parents=True, exist_ok=True)
    (directory / MANIFEST).unlink(missing_ok=True)
    if options.tokenizer is None:
        with _create_progress_bar(files, "tokenizer") as bar:
            encoder = train_tokenizer(files, options, bar.update, options.vocabulary, options.end_token or END_TOKEN)
    else:
        encoder = Encoder.load(
            options.tokenizer,
            end_token=options.end_token,
            chat_template=read_text(options.chat_template, print) if options.chat_template else None,
            prompt_format=options.prompt_format,
        )
    with _create_progress_bar(files, "encode") as bar:
        manifest = build_dataset(files, encoder, directory, options, bar.update)
    write_manifest(directory, manifest)
    return manifest


def _create_progress_bar(files: Sequence[RawFile], label: str) -> "tqdm[None]":
    return tqdm(desc=f"{label:>9}", total=sum(file.size_bytes for file in files), unit="B", unit_scale=True)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run `ciuic-tokenize` with the given arguments, or with `sys.argv` by default."""
    settings = vars(_parse_arguments(arguments))
    paths = settings.pop("paths")
    is_preview = settings.pop("preview")
    try:
        options = _download_tokenizer(Options(**settings))
        if is_preview:
            _print_preview(paths, options)
            return
        *inputs, directory = paths
        manifest = tokenize(inputs, directory, options)
    except (ConfigurationError, DecodingError, OSError) as error:
        sys.exit(f"error: {error}\nThe fields of training.data are options here, such as --columns or --on-invalid.")
    _print_summary(manifest, directory)
    print(f"training.data.path: {directory}, training.model.config.vocab_size: at least {manifest.vocabulary_size}")


def _download_tokenizer(options: Options) -> Options:
    """Replace a model ID with the directory of its downloaded tokenizer. Raises ConfigurationError."""
    path = options.tokenizer
    if path is None or path.exists() or path.is_absolute() or len(path.parts) != 2 or path.suffix == ".json":
        return options
    return replace(options, tokenizer=hub.download_model_files(str(path), None, lambda: None, "--tokenizer"))


def _print_preview(inputs: Sequence[Path], options: Options) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        manifest = tokenize(inputs, directory, replace(options, is_fine_tuning=True))
        tokenizer = Tokenizer.from_file(str(directory / TOKENIZER))
        for number, tokens in enumerate(read_first_samples(LocalFiles(directory), PREVIEW_SAMPLES), 1):
            print(f"sample {number} has {describe_sample(tokens, tokenizer, shorten=False)}\n")
        _print_summary(manifest, directory)


def _print_summary(manifest: Manifest, directory: Path) -> None:
    for split in Split:
        records = sum(shard.records for shard in manifest.shards if shard.split is split)
        size = f"{manifest.tokens(split):,} tokens"
        if records:
            size += f" in {records:,} records"
        print(f"{split}: {size}")
    omissions = Omissions.read(directory)
    for line in filter(
        None,
        (
            *omissions.notes,
            omissions.describe_skipped(),
            omissions.describe_unused_columns(),
            *omissions.list_pitfalls(),
        ),
    ):
        print(line)
    if not manifest.tokens(Split.HELD_OUT):
        print("nothing is held out, so jobs will not evaluate the model")


def _parse_columns(text: str) -> Columns:
    pairs = dict(pair.partition("=")[::2] for pair in text.split(","))
    if not all(purpose in Columns.model_fields and name for purpose, name in pairs.items()):
        raise argparse.ArgumentTypeError(f"write PURPOSE=COLUMN, with the purposes {', '.join(Columns.model_fields)}")
    return Columns.model_validate(pairs)


def _parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    default = Options()
    parser = argparse.ArgumentParser(
        prog="ciuic-tokenize", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "paths", type=Path, nargs="+", metavar="PATH", help="data files or directories, and then the output directory"
    )
    parser.add_argument("--preview", action="store_true", help="print the first samples instead of writing a dataset")
    parser.add_argument(
        "--fine-tune", dest="is_fine_tuning", action="store_true", help="keep rows of text as records, not as a stream"
    )
    parser.add_argument(
        "--tokenizer", type=Path, metavar="MODEL", help="model ID, directory or tokenizer.json (default: train one)"
    )
    parser.add_argument(
        "--vocabulary", type=int, default=default.vocabulary, help="vocabulary size of a new tokenizer (%(default)s)"
    )
    parser.add_argument("--end-token", help=f"token appended to each document (the EOS token, or else {END_TOKEN})")
    parser.add_argument(
        "--chat-template", type=Path, metavar="FILE", help="Jinja template that replaces the tokenizer's"
    )
    parser.add_argument(
        "--prompt-format",
        type=PromptFormat,
        choices=list(PromptFormat),
        default=default.prompt_format,
        help="whether the chat template is applied to string prompts and completions (%(default)s)",
    )
    parser.add_argument(
        "--document-lines", type=int, default=default.document_lines, help="lines per plain text document (%(default)s)"
    )
    parser.add_argument(
        "--columns", type=_parse_columns, metavar="PURPOSE=COLUMN,...", help="such as prompt=problem,response=solution"
    )
    parser.add_argument(
        "--encoding", metavar="NAME", help="encoding of the data files that are not UTF-8, such as cp1252"
    )
    parser.add_argument(
        "--on-invalid",
        type=OnInvalid,
        choices=list(OnInvalid),
        default=default.on_invalid,
        help="whether an invalid record is an error, or is skipped and counted (%(default)s)",
    )
    parser.add_argument(
        "--held-out-every",
        type=int,
        default=default.held_out_every,
        help="hold out every Nth record, or none with 0 (%(default)s)",
    )
    parser.add_argument("--shard-tokens", type=int, default=default.shard_tokens, help="tokens per shard (%(default)s)")
    options = parser.parse_args(arguments)
    if options.vocabulary < _ALPHABET + 1:
        parser.error(
            f"--vocabulary is {options.vocabulary} but must be at least {_ALPHABET + 1} (all bytes and the end token)"
        )
    for name, minimum in (("document_lines", 1), ("held_out_every", 0), ("shard_tokens", 1)):
        if getattr(options, name) < minimum:
            parser.error(f"--{name.replace('_', '-')} is {getattr(options, name)} but must be at least {minimum}")
    if options.encoding is not None and (error := find_encoding_error(options.encoding)):
        parser.error(f"--encoding {error}")
    if (options.preview or options.is_fine_tuning or options.chat_template) and not options.tokenizer:
        parser.error("--preview, --fine-tune and --chat-template need --tokenizer")
    if not options.preview and len(options.paths) < 2:
        parser.error("name the output directory after the input, or pass --preview")
    return options


if __name__ == "__main__":
    main()
