"""Writes a Hugging Face model directory with safetensors weights, config.json and the tokenizer."""

import json
from collections.abc import Callable, Iterable
from pathlib import Path

import torch
from safetensors.torch import save_file
from transformers import PreTrainedTokenizerFast
from transformers.conversion_mapping import get_checkpoint_conversion_mapping
from transformers.models.deepseek_v3.configuration_deepseek_v3 import DeepseekV3Config

from ciuic_api.training.model import Model
from ciuic_trainer.train.base.errors import ConfigurationError
from ciuic_trainer.train.data.dataset import TOKENIZER, read_manifest
from ciuic_trainer.train.model.build import build_transformers_config, model_class

from .consolidate import NamedTensor
from .errors import ExportError

MAX_FILE_BYTES = 5 * 10**9
INDEX = "model.safetensors.index.json"


def write_weights(
    directory: Path,
    tensors: Iterable[NamedTensor],
    on_progress: Callable[[int], object],
    max_file_bytes: int = MAX_FILE_BYTES,
) -> int:
    """Write safetensors files and return the total tensor bytes. A file only exceeds `max_file_bytes` if one tensor does."""
    files: list[list[str]] = []
    pending: dict[str, torch.Tensor] = {}
    pending_bytes = total_bytes = 0

    def flush() -> None:
        nonlocal pending, pending_bytes
        if pending:
            save_file(pending, directory / _temporary_name(len(files)), metadata={"format": "pt"})
            (directory / _temporary_name(len(files))).chmod(
                0o644
            )  # safetensors creates files that only the owner can read
            files.append(list(pending))
        pending, pending_bytes = {}, 0

    for name, tensor in tensors:
        if pending_bytes + tensor.nbytes > max_file_bytes:
            flush()
        pending[name] = tensor.contiguous()
        pending_bytes += tensor.nbytes
        total_bytes += tensor.nbytes
        on_progress(tensor.nbytes)
    flush()
    _finalize_files(directory, files, total_bytes)
    return total_bytes


def _temporary_name(number: int) -> str:
    return f"part-{number}"


def _finalize_files(directory: Path, files: list[list[str]], total_bytes: int) -> None:
    """Give the weight files their final names, which include the file count, and write an index if there are several."""
    if len(files) == 1:
        (directory / _temporary_name(0)).rename(directory / "model.safetensors")
        return
    weight_map: dict[str, str] = {}
    for number, names in enumerate(files):
        file = f"model-{number + 1:05d}-of-{len(files):05d}.safetensors"
        (directory / _temporary_name(number)).rename(directory / file)
        weight_map |= dict.fromkeys(names, file)
    index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
    (directory / INDEX).write_text(json.dumps(index, indent=2))


def has_separate_experts(model: Model) -> bool:
    """Return whether transformers loads this model's experts from separate `experts.N.gate_proj` style tensors.

    Models with other naming schemes, such as Mixtral, are exported with fused expert tensors, which transformers also loads.
    """
    if model.config is None:
        return True
    conversions = get_checkpoint_conversion_mapping(model.config.model_type) or ()
    return any(
        "experts.*.gate_proj.weight" in pattern for conversion in conversions for pattern in conversion.source_patterns
    )


def write_config(
    directory: Path,
    model: Model,
    sequence_length: int,
    pretrained_config: Path | None,
    dtype: torch.dtype,
    end_token: int | None,
) -> None:
    config = build_transformers_config(model, sequence_length, pretrained_config)
    config.architectures = [model_class(config).__name__]
    config.dtype = dtype
    config.use_cache = True
    config.bos_token_id, config.eos_token_id, config.pad_token_id = None, end_token, end_token
    if isinstance(config, DeepseekV3Config):
        # transformers ignores these fields, but without them vLLM would ignore the router biases.
        config.topk_method, config.scoring_func = "noaux_tc", "sigmoid"
    config.save_pretrained(directory)


def write_tokenizer(directory: Path, data: Path) -> int:
    """Export the tokenizer of the training data and return the ID of the end-of-document token."""
    try:
        end_token = read_manifest(data).end_token
        tokenizer = PreTrainedTokenizerFast(tokenizer_file=str(data / TOKENIZER))
    except (ConfigurationError, OSError) as error:
        raise ExportError(
            f"the tokenizer cannot be read: {error}; specify its directory with --data, or pass --no-tokenizer"
        ) from error
    tokenizer.eos_token = tokenizer.convert_ids_to_tokens(end_token)
    tokenizer.save_pretrained(directory)
    return int(end_token)
