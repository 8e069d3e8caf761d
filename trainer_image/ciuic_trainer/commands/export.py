"""Export a checkpoint as a Hugging Face model: `ciuic-export s3://BUCKET/PATH/NAMESPACE/JOB DIRECTORY`.

Reads the run's newest checkpoint by default and writes a directory that `from_pretrained` can load. No accelerator is needed.
The export needs 4 bytes of temporary disk space per parameter, and enough memory for the largest parameter.
Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
"""

import argparse
import mmap
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from tqdm import tqdm

from ciuic_api.training.compatibility import parse_key
from ciuic_api.training.model import Model, ScoringFunc
from ciuic_trainer.checkpointing.manifest import Manifest
from ciuic_trainer.checkpointing.shard_format import Shard, ShardFormatError, parse_shard
from ciuic_trainer.storage.base import StoreError

from .consolidate import Weights
from .download import download_parameters, read_run_metadata
from .errors import ExportError
from .hf_writer import has_separate_experts, write_config, write_tokenizer, write_weights
from .run_options import (
    add_checkpoint_option,
    add_export_options,
    add_run_options,
    fetch_pretrained_config,
    open_run,
    select_checkpoint,
)

DTYPES = {"bf16": torch.bfloat16, "fp32": torch.float32}


def main(arguments: Sequence[str] | None = None) -> None:
    """Run `ciuic-export` with the given arguments, or with `sys.argv` by default."""
    options = _parse_options(arguments)
    try:
        export(options)
    except (ExportError, StoreError, ShardFormatError) as error:
        sys.exit(f"error: {error}")


def export(options: argparse.Namespace) -> None:
    """Export a checkpoint. On failure, removes the partial output and raises ExportError or StoreError."""
    directory: Path = options.directory
    dtype_name = options.dtype or "bf16"
    if directory.exists():
        raise ExportError(f"{directory} already exists; specify a new directory")
    run = open_run(options, world_size=1, compatibility_key="")
    manifest = select_checkpoint(run, options.checkpoint)
    model = read_model(manifest)
    metadata = read_run_metadata(run, manifest)
    directory.parent.mkdir(parents=True, exist_ok=True)
    staging = Path(tempfile.mkdtemp(prefix=f".{directory.name}-", dir=directory.parent))
    try:
        end_token = None
        if not options.no_tokenizer:
            end_token = write_tokenizer(staging, options.data or Path(metadata.data_paths[0]))
        with tempfile.TemporaryDirectory(dir=staging) as scratch:
            file = Path(scratch) / "parameters"
            download_parameters(run, manifest, file, lambda size_bytes: _create_progress_bar("download", size_bytes))
            shard = _open_shard(file)
            weights = Weights(shard)
            dtype = DTYPES[dtype_name]
            with _create_progress_bar("write", weights.count_parameters() * dtype.itemsize) as bar:
                tensors = weights.iter_tensors(dtype, separate_experts=has_separate_experts(model))
                written = write_weights(staging, tensors, bar.update)
            pretrained_config = fetch_pretrained_config(options, model.pretrained, Path(scratch))
            write_config(staging, model, metadata.sequence_length, pretrained_config, dtype, end_token)
        staging.chmod(0o755)
        staging.rename(directory)
    except BaseException:
        shutil.rmtree(staging, ignore_errors=True)
        raise
    parameters = weights.count_parameters()
    print(
        f"{directory}: checkpoint {manifest.checkpoint}, {parameters:,} parameters, {written:,} bytes of {dtype_name}"
    )


def read_model(manifest: Manifest) -> Model:
    """Return the model that the checkpoint's compatibility key describes. Raises ExportError."""
    try:
        return _decode_model(parse_key(manifest.compatibility_key)["model"])
    except (ValueError, KeyError) as error:
        raise ExportError(
            f"checkpoint {manifest.checkpoint} was not written by this version of the built-in trainer: {error}"
        ) from error


def _decode_model(stored: dict[str, Any]) -> Model:
    if "config" in stored:
        return Model(config=stored["config"], pretrained=stored.get("pretrained"))
    return Model(
        vocab_size=stored["vocab_size"],
        hidden_size=stored["hidden_size"],
        intermediate_size=stored["intermediate_size"],
        moe_intermediate_size=stored["moe_intermediate_size"],
        num_hidden_layers=stored["num_hidden_layers"],
        num_attention_heads=stored["num_attention_heads"],
        n_shared_experts=stored["n_shared_experts"],
        n_routed_experts=stored["n_routed_experts"],
        num_experts_per_tok=stored["num_experts_per_tok"],
        n_group=stored["n_group"],
        topk_group=stored["topk_group"],
        routed_scaling_factor=stored["routed_scaling_factor"],
        first_k_dense_replace=stored["first_k_dense_replace"],
        q_lora_rank=stored["q_lora_rank"] or 0,
        kv_lora_rank=stored["kv_lora_rank"],
        qk_rope_head_dim=stored["qk_rope_head_dim"],
        qk_nope_head_dim=stored["qk_nope_head_dim"],
        v_head_dim=stored["v_head_dim"],
        scoring_func=ScoringFunc(stored["scoring_func"]),
        pretrained=stored.get("pretrained"),
    )


def _open_shard(file: Path) -> Shard:
    with file.open("rb") as opened:
        return parse_shard(memoryview(mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_COPY)))


def _create_progress_bar(label: str, size_bytes: int) -> "tqdm[None]":
    return tqdm(desc=f"{label:>9}", total=size_bytes, unit="B", unit_scale=True)


def _parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="ciuic-export", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add_run_options(parser)
    parser.add_argument("directory", type=Path, metavar="DIRECTORY", help="output directory; must not exist yet")
    add_checkpoint_option(parser)
    add_export_options(parser)
    return parser.parse_args(arguments)


if __name__ == "__main__":
    main()
