"""A folder that transformers, vLLM and the like load: weights as safetensors, config.json, the tokenizer. Used by __main__."""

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
from ciuic_trainer.train.model.build import model_class, transformers_config

from .consolidate import Tensor
from .errors import ExportError

MAX_FILE_BYTES = 5 * 10**9
INDEX = "model.safetensors.index.json"


def write_weights(
    folder: Path, tensors: Iterable[Tensor], came: Callable[[int], object], max_file_bytes: int = MAX_FILE_BYTES
) -> int:
    """Files of at most `max_file_bytes`, but for a tensor that is larger alone. Returns the bytes of all tensors."""
    files: list[list[str]] = []
    pending: dict[str, torch.Tensor] = {}
    pending_bytes = total_bytes = 0

    def flush() -> None:
        nonlocal pending, pending_bytes
        if pending:
            save_file(pending, folder / _part(len(files)), metadata={"format": "pt"})
            (folder / _part(len(files))).chmod(0o644)  # the library's are its maker's alone
            files.append(list(pending))
        pending, pending_bytes = {}, 0

    for name, tensor in tensors:
        if pending_bytes + tensor.nbytes > max_file_bytes:
            flush()
        pending[name] = tensor.contiguous()
        pending_bytes += tensor.nbytes
        total_bytes += tensor.nbytes
        came(tensor.nbytes)
    flush()
    _name(folder, files, total_bytes)
    return total_bytes


def _part(number: int) -> str:
    return f"part-{number}"


def _name(folder: Path, files: list[list[str]], total_bytes: int) -> None:
    """How many files there are, which stands in their names, is known at the end only."""
    if len(files) == 1:
        (folder / _part(0)).rename(folder / "model.safetensors")
        return
    weight_map: dict[str, str] = {}
    for number, names in enumerate(files):
        file = f"model-{number + 1:05d}-of-{len(files):05d}.safetensors"
        (folder / _part(number)).rename(folder / file)
        weight_map |= dict.fromkeys(names, file)
    index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
    (folder / INDEX).write_text(json.dumps(index, indent=2))


def has_single_experts(model: Model) -> bool:
    """Whether transformers finds each expert under the names that `hub_names` gives it. Of other models, as Mixtral, it has its own
    names in files: there the experts of a layer stay in one, as it has them in memory, which it reads too."""
    if model.config is None:
        return True
    known = get_checkpoint_conversion_mapping(model.config.model_type) or ()
    return any("experts.*.gate_proj.weight" in pattern for one in known for pattern in one.source_patterns)


def write_config(
    folder: Path, model: Model, sequence_length: int, began_with: Path | None, dtype: torch.dtype, end_token: int | None
) -> None:
    config = transformers_config(model, sequence_length, began_with)
    config.architectures = [model_class(config).__name__]
    config.dtype = dtype
    config.use_cache = True
    config.bos_token_id, config.eos_token_id, config.pad_token_id = None, end_token, end_token
    if isinstance(config, DeepseekV3Config):
        # transformers does without them. vLLM would do without the routers' biases.
        config.topk_method, config.scoring_func = "noaux_tc", "sigmoid"
    config.save_pretrained(folder)


def write_tokenizer(folder: Path, data: Path) -> int:
    """Of the data that the model was trained on. Returns the token that stands between documents."""
    try:
        end_token = read_manifest(data).end_token
        tokenizer = PreTrainedTokenizerFast(tokenizer_file=str(data / TOKENIZER))
    except (ConfigurationError, OSError) as error:
        raise ExportError(
            f"the tokenizer can not be read: {error}; name its folder with --data, or --no-tokenizer"
        ) from error
    tokenizer.eos_token = tokenizer.convert_ids_to_tokens(end_token)
    tokenizer.save_pretrained(folder)
    return int(end_token)
