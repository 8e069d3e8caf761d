"""Export a checkpoint as a Hugging Face model: `ciuic-export s3://BUCKET/PATH/NAMESPACE/JOB DESTINATION`.

Reads the run's newest checkpoint by default and writes a directory or an S3 prefix that `from_pretrained` can load.
No accelerator is needed. The configuration, tokenizer, chat template and code of a pretrained model are carried over.
The export needs 4 bytes of temporary disk space per parameter, and enough memory for the largest parameter.
Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
"""

import argparse
import math
import mmap
import sys
import tempfile
from collections.abc import Iterator, Sequence, Set
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import torch
from tqdm import tqdm

from ciuic_api.training.compatibility import parse_key
from ciuic_api.training.defaults import QUANTIZE
from ciuic_api.training.model import Model
from ciuic_api.training.spec import Lora
from ciuic_store.backends.base import ObjectNotFoundError, StoreError
from ciuic_store.manifest import DamagedCheckpointError, Manifest, RunMetadata, convert_strictly
from ciuic_store.repository import CheckpointRepository
from ciuic_store.run_options import (
    add_checkpoint_option,
    add_destination_option,
    add_run_options,
    open_export,
    open_run,
)
from ciuic_store.selection import ExportError, hold_checkpoint
from ciuic_store.snapshots.resharding import BUFFER_PREFIX, iter_partitions
from ciuic_store.snapshots.shard_format import ParsedShard, ShardFormatError, parse_shard
from ciuic_trainer.commands.inputs import open_input, open_remote_input
from ciuic_trainer.data.dataset import MANIFEST, TOKENIZER, parse_manifest
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.export.adapters import merge_adapters, write_adapters
from ciuic_trainer.export.description import Description, describe_model
from ciuic_trainer.export.source_tensors import STORED_DTYPES, Weight
from ciuic_trainer.export.writer import write_model
from ciuic_trainer.model.trainable import compute_source_digest
from ciuic_trainer.model.weight_files import WeightFiles
from ciuic_trainer.pretrained.source import ModelReader
from ciuic_trainer.storage import LocalFolder


def read_run_metadata(run: CheckpointRepository, manifest: Manifest) -> RunMetadata:
    """Read the run's metadata from the header of the first shard. Raises ExportError."""
    try:
        return convert_strictly(run.reader.open_reader(manifest).read_header(0).state.get("run"), RunMetadata)
    except (DamagedCheckpointError, ObjectNotFoundError, msgspec.ValidationError) as error:
        raise _explain_unusable(manifest, error) from error


def _explain_unusable(manifest: Manifest, error: Exception) -> ExportError:
    return ExportError(f"checkpoint {manifest.checkpoint} cannot be used: {error}; choose another with --checkpoint")


def download_parameters(run: CheckpointRepository, manifest: Manifest, file: Path) -> ParsedShard:
    """Download all parameters and buffers into `file`, and map it as a shard of world size 1. Raises ExportError."""
    try:
        size_bytes, read = run.reader.open_reader(manifest).read_resharded(rank=0, world_size=1, kinds=["parameters"])
        chunks = read(0)
        with file.open("wb") as out, tqdm(desc="download", total=size_bytes, unit="B", unit_scale=True) as progress:
            for chunk in chunks:
                progress.update(out.write(chunk))
    except (DamagedCheckpointError, ObjectNotFoundError) as error:
        raise _explain_unusable(manifest, error) from error
    with file.open("rb") as opened:
        return parse_shard(memoryview(mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_COPY)))


def list_weights(shard: ParsedShard, dtype: torch.dtype) -> Iterator[Weight]:
    """Yield the parameters in `dtype` and then the buffers as stored.

    The shard's memory must stay valid until they are loaded.
    """
    for partition in iter_partitions(shard.state["layout"], world_size=1):
        flat = torch.frombuffer(shard.data(f"parameters.{partition.group}"), dtype=torch.float32)
        values = flat[partition.offset : partition.offset + partition.size]
        yield Weight(partition.parameter, tuple(partition.shape), dtype, partial(values.to, dtype, copy=True))
    for name, spec in shard.specs.items():
        if name.startswith(BUFFER_PREFIX):
            values = torch.frombuffer(shard.data(name), dtype=STORED_DTYPES[spec.dtype])
            yield Weight(name.removeprefix(BUFFER_PREFIX), spec.shape, values.dtype, values.clone)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run `ciuic-export` with the given arguments, or with `sys.argv` by default."""
    try:
        options = _parse_options(arguments)
        run = open_run(options)
        with hold_checkpoint(run, options.checkpoint, "export") as manifest, open_export(options) as staging:
            description = _write_export(options, run, manifest, staging)
    except (ExportError, StoreError, ShardFormatError, ConfigurationError, OSError) as error:
        sys.exit(f"error: {error}")
    print(f"{options.destination}: checkpoint {manifest.checkpoint}, {description}")


def _write_export(options: argparse.Namespace, run: CheckpointRepository, manifest: Manifest, staging: Path) -> str:
    """Write a checkpoint to an empty directory, and describe what was written. Raises ExportError or StoreError."""
    model = read_model(manifest)
    if options.pretrained and model.pretrained is None:
        raise ExportError("the run did not start from a pretrained model; remove --pretrained")
    lora = read_lora(manifest)
    if options.adapter and lora is None:
        raise ExportError("the run did not use training.lora; remove --adapter")
    if options.adapter and (options.dtype == "fp8" or model.config is not None):
        raise ExportError("an adapter can have neither --dtype=fp8 nor the changes of model.config; remove --adapter")
    origin = model.pretrained
    model = model.model_copy(update={"pretrained": options.pretrained or model.pretrained})
    metadata = read_run_metadata(run, manifest)
    with tempfile.TemporaryDirectory(prefix=".", dir=staging) as scratch:
        pretrained = None
        try:
            if model.pretrained is not None:
                pretrained = ModelReader(Path(scratch), partial(open_remote_input, options)).open(model, metadata)
                model = pretrained.spec
            directory = pretrained.directory if pretrained else None
            description = describe_model(model, metadata.sequence_length, directory, options.dtype)
        except ConfigurationError as error:
            remedy = "If the model has moved, pass its location with --pretrained"
            if metadata.adapter_revision is not None:
                remedy = (
                    f"The run has started from the adapter {origin}, and needs it as well as the base model. If that"
                    " adapter has moved, pass its location with --pretrained"
                )
            raise ExportError(f"{error}. {remedy}") from error
        adapter = pretrained.adapter if pretrained else None
        if (adapter is None) != (metadata.adapter_revision is None):
            kind = "an adapter" if adapter is None else "a complete model"
            raise ExportError(f"the run has started from {kind}, {origin}; pass its location with --pretrained")
        if adapter is not None and lora is not None:
            quantize = lora.quantize or metadata.defaults.get(QUANTIZE)  # The key has only what the job has written.
            lora = lora.model_copy(update={"rank": adapter.rank, "alpha": adapter.alpha, "quantize": quantize})
            origin = adapter.base_model
        if options.no_tokenizer:
            description.remove_tokenizer()
        elif options.data or metadata.overrides_tokenizer or not description.has_tokenizer():
            _add_tokenizer(description, options, options.data or metadata.data_paths[0])
        description.add_stop_token(metadata.stop_token)
        shard = download_parameters(run, manifest, Path(scratch) / "parameters")
        provenance = {"run": options.run, "step": manifest.checkpoint.step, "pretrained": origin}
        provenance |= {"revision": metadata.pretrained_revision, "promptFormat": metadata.prompt_format}
        weights = list(list_weights(shard, torch.float32 if lora else description.dtype))
        source = None
        shapes = {weight.name: weight.shape for weight in weights}
        if pretrained and not options.adapter and (lora or description.needs_source(shapes)):
            source = pretrained.open_weights()
            _verify_source(source, description, shapes.keys(), metadata.frozen_digest)
            if lora:
                weights = merge_adapters(weights, lora, description.dtype)
        if lora and options.adapter:
            written = write_adapters(LocalFolder(staging), description, weights, lora, options.dtype, provenance)
        else:
            written = write_model(LocalFolder(staging), description, weights, provenance, source)
    parameters = sum(math.prod(shape) for group in shard.state["layout"] for _, shape in group)
    if options.adapter:
        content = "adapters"
    elif description.keeps_fp8:
        content = "fp8"
    else:
        content = str(description.dtype).removeprefix("torch.")
    counted = "trained parameters" if lora else "parameters"
    return f"{parameters:,} {counted}, {written:,} bytes of {content}"


def _verify_source(source: WeightFiles, description: Description, trained: Set[str], saved_digest: str | None) -> None:
    """Raise ExportError if the frozen weights in `source` are not those with which the checkpoint was trained."""
    if saved_digest is None:
        return
    if description.model is None:
        print(f"warning: {source.name} has its own code, so it is not compared with the checkpoint", file=sys.stderr)
        return
    block = description.get_block() if description.quantization else None
    digest = compute_source_digest(description.model, source, block, trained, like=saved_digest)
    if digest != saved_digest:
        raise ExportError(
            f"the weights in {source.name} are not those that the run was trained with ({saved_digest}, now {digest}),"
            " and the checkpoint has only the trained parameters;"
            " pass the location of the original model with --pretrained"
        )


def _add_tokenizer(description: Description, options: argparse.Namespace, data: str) -> None:
    try:
        folder = open_input(options, data)
        end_token = parse_manifest(folder.read([MANIFEST])[0], f"{data}/{MANIFEST}").end_token
        if not description.use_data_tokenizer(folder, end_token):
            raise ConfigurationError(f"{data} has no {TOKENIZER}")
    except (ConfigurationError, StoreError, OSError) as error:
        raise ExportError(
            f"the tokenizer cannot be read: {error}; specify its directory with --data, or pass --no-tokenizer"
        ) from error


def read_model(manifest: Manifest) -> Model:
    """Return the model that the checkpoint's compatibility key describes. Raises ExportError."""
    try:
        return _decode_model(parse_key(manifest.compatibility_key)["model"])
    except (ValueError, KeyError) as error:
        raise ExportError(
            f"checkpoint {manifest.checkpoint} was not written by this version of the built-in trainer: {error}"
        ) from error


def read_lora(manifest: Manifest) -> Lora | None:
    """Return the settings in a valid compatibility key, or None if the run has no adapters."""
    stored = parse_key(manifest.compatibility_key).get("lora")
    if not stored:
        return None
    return Lora(rank=stored["r"], alpha=stored["lora_alpha"], quantize=stored.get("quantize", False))


def _decode_model(stored: dict[str, Any]) -> Model:
    if "config" in stored or "pretrained" in stored:
        return Model(config=stored.get("config"), pretrained=stored.get("pretrained"), revision=stored.get("revision"))
    return Model.model_validate({"preset": "Tiny", "config": stored})


def _parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="ciuic-export", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add_run_options(parser)
    add_destination_option(parser)
    add_checkpoint_option(parser)
    parser.add_argument(
        "--dtype",
        choices=("bf16", "fp16", "fp32", "fp8"),
        help="data type of the weights (default: as pretrained, or bf16)",
    )
    parser.add_argument(
        "--data",
        help="directory with the tokenizer.json to use (default: that of the pretrained model, or of the job's data)",
    )
    parser.add_argument("--pretrained", help="new location of the pretrained model's files, if they have moved")
    parser.add_argument("--adapter", action="store_true", help="export only the LoRA adapters, not the merged model")
    parser.add_argument("--no-tokenizer", action="store_true", help="export the model without a tokenizer")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    main()
