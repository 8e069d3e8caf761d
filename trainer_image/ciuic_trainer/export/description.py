"""Builds the small files of an export: config.json, the tokenizer and whatever else came with the pretrained model.

The files of a pretrained model are copied, not loaded and saved again. transformers 5 would rewrite them in a format
that transformers 4 and inference servers misread.
"""

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer
from transformers import AutoModelForCausalLM
from transformers.models.deepseek_v3.configuration_deepseek_v3 import DeepseekV3Config

from ciuic_api.training.model import Model
from ciuic_api.training.spec import ExportDtype
from ciuic_trainer.data.dataset import TOKENIZER, TOKENIZER_CONFIG, TOKENIZER_FILES
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.model.build import build_transformers_config, model_class
from ciuic_trainer.model.hf_names import FileTensor, Shape, map_file_tensors, map_source_tensors
from ciuic_trainer.model.pretrained_config import (
    ROPE_FIELDS,
    ROPE_SCALARS,
    coerce_floats,
    get_overrides,
    is_built_in,
    load_pretrained_config,
    read_stored_config,
)
from ciuic_trainer.model.weight_files import INDEX
from ciuic_trainer.pretrained.model_files import GENERATION_CONFIG, read_model_files
from ciuic_trainer.storage import Folder, LocalFolder

DTYPES = {ExportDtype.BF16: "bfloat16", ExportDtype.FP16: "float16", ExportDtype.FP32: "float32"}
_MTP_FIELDS = ("num_nextn_predict_layers", "num_mtp_layers")
_TRAINING_ONLY_FIELDS = ("output_router_logits",)


@dataclass
class Description:
    config: dict[str, Any]
    """The content of config.json."""
    files: dict[str, bytes]
    """The other files by relative path."""
    dtype: torch.dtype
    model: Any
    """The model on the meta device, or None if building it would run the model's own code."""
    source_dtype: torch.dtype | None = None
    quantization: dict[str, Any] = field(default_factory=dict)
    """The `quantization_config` of the source."""
    source_names: Collection[str] | None = None
    """The tensors in the index of the source, if it has one."""

    @property
    def keeps_fp8(self) -> bool:
        return "quantization_config" in self.config

    def get_block(self) -> tuple[int, int]:
        """Return the rows and columns of the blocks that share one FP8 scale in the source."""
        rows, columns = self.quantization["weight_block_size"]
        return rows, columns

    def needs_source(self, shapes: Mapping[str, Shape]) -> bool:
        """Return whether an export of these trained tensors may need the weight files of the source, too."""
        if self.model is None or self.keeps_fp8 or any(self.config.get(name) for name in _MTP_FIELDS):
            return True
        if self.source_names is None:  # Without an index, only the file itself shows which tensors it has.
            return True
        if self.model.state_dict().keys() - self.list_tied_names() - shapes.keys():
            return True
        names = {*shapes, *(part.name for parts in self.map_tensors(shapes).values() for part in parts)}
        return any(name.removesuffix("_scale_inv") not in names for name in self.source_names)

    def list_tied_names(self) -> set[str]:
        """Return the second names of the parameters that have two, such as a tied `lm_head.weight`."""
        if self.model is None:
            return {"lm_head.weight"} if self.config.get("tie_word_embeddings") else set()
        return dict(self.model.named_parameters(remove_duplicate=False)).keys() - dict(self.model.named_parameters())

    def map_tensors(self, shapes: Mapping[str, Shape], stored: Collection[str] = ()) -> dict[str, list[FileTensor]]:
        """Return the stored tensors of each weight, named as in `stored`, or else as transformers saves this type of
        model."""
        if self.model is None:
            return {name: [FileTensor(name, shape)] for name, shape in shapes.items()}
        if stored:
            return map_source_tensors(self.model, shapes, stored)
        return map_file_tensors(self.model, shapes)

    def has_tokenizer(self) -> bool:
        return any(name in self.files for name in TOKENIZER_FILES)

    def remove_tokenizer(self) -> None:
        self.files = {name: content for name, content in self.files.items() if name not in TOKENIZER_FILES}

    def use_data_tokenizer(self, folder: Folder, end_token: int) -> bool:
        """Use the tokenizer files and chat template in a dataset's folder. Return False if it has no tokenizer."""
        names = [name for name in folder.list_files() if name in TOKENIZER_FILES]
        files = dict(zip(names, folder.read(names), strict=True))
        if TOKENIZER_CONFIG in files:
            self.remove_tokenizer()
            self.files |= files
            self.add_stop_token(end_token)
        elif TOKENIZER in files:
            self.set_tokenizer(files[TOKENIZER], end_token)
        return TOKENIZER in files

    def add_stop_token(self, token: int | None) -> None:
        """Make generation stop at a token. A base model's configuration lacks the token that ends a chat turn."""
        stored = self.files.get(GENERATION_CONFIG)
        if token is None or (stored is None and self.config.get("eos_token_id") == token):
            return
        settings = json.loads(stored) if stored else {}
        current = settings.get("eos_token_id", self.config.get("eos_token_id"))
        tokens = [current] if isinstance(current, int) else current or []
        if token not in tokens:
            self.files[GENERATION_CONFIG] = encode_json(settings | {"eos_token_id": [*tokens, token]})

    def set_tokenizer(self, tokenizer_json: bytes, end_token: int) -> None:
        """Use the tokenizer of the training data, whose documents end with `end_token`."""
        self.remove_tokenizer()
        end_text = Tokenizer.from_buffer(tokenizer_json).id_to_token(end_token)
        # Both transformers 4 and 5 know this class name.
        settings = {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "eos_token": end_text,
            "model_input_names": ["input_ids", "attention_mask"],
        }
        self.files |= {TOKENIZER: tokenizer_json, TOKENIZER_CONFIG: encode_json(settings)}
        self.files.pop(GENERATION_CONFIG, None)  # Its token IDs belong to another tokenizer.
        self.config |= {"bos_token_id": None, "eos_token_id": end_token, "pad_token_id": end_token}


def encode_json(value: object) -> bytes:
    return f"{json.dumps(value, indent=2, ensure_ascii=False)}\n".encode()


def describe_model(
    model: Model, sequence_length: int, pretrained: Path | None, dtype: ExportDtype | None
) -> Description:
    """Describe a trained model.

    `pretrained` is the directory with the files of its source. Raises ConfigurationError.
    """
    source_names = trained = built = None
    if pretrained is None:
        trained = build_transformers_config(model, sequence_length)
        config = _build_new_config(trained)
        files = {}
    else:
        stored = read_stored_config(model.pretrained, pretrained)
        if is_built_in(stored["model_type"]):
            trained = load_pretrained_config(model, pretrained)
        config = _build_changed_config(stored, get_overrides(model), trained)
        files = read_model_files(LocalFolder(pretrained))
        files.pop("config.json", None)
        if INDEX in files:
            source_names = json.loads(files.pop(INDEX))["weight_map"]
    dtype_keys = [key for key in ("dtype", "torch_dtype") if config.get(key)]
    stored_dtype = next((config[key] for key in dtype_keys if config[key] in DTYPES.values()), "bfloat16")
    dtype_name = DTYPES.get(dtype, stored_dtype) if dtype else stored_dtype
    require_dtype(dtype, config)
    quantization = config.get("quantization_config") or {}
    if dtype != ExportDtype.FP8:
        config.pop("quantization_config", None)
        config.pop("expert_dtype", None)
    config |= dict.fromkeys(dtype_keys or ("dtype", "torch_dtype"), dtype_name)
    if trained is not None:
        with torch.device("meta"):
            built = AutoModelForCausalLM.from_config(trained)
    return Description(
        config, files, getattr(torch, dtype_name), built, getattr(torch, stored_dtype), quantization, source_names
    )


def require_dtype(dtype: ExportDtype | None, config: Mapping[str, Any]) -> None:
    """Raise ConfigurationError if a model with this config.json cannot be exported in `dtype`."""
    if dtype == ExportDtype.FP8 and not config.get("quantization_config"):
        raise ConfigurationError(
            "the export's dtype is fp8, which keeps the format of an FP8 model, but this job did not start from one;"
            " use bf16"
        )


def _build_new_config(config: Any) -> dict[str, Any]:
    config.architectures = [model_class(config).__name__]
    config.use_cache = True
    config.bos_token_id = config.eos_token_id = config.pad_token_id = None
    if isinstance(config, DeepseekV3Config):
        # transformers ignores these fields, but without them vLLM would ignore the router biases.
        config.topk_method = "noaux_tc"
        config.scoring_func = "sigmoid"
    fields: dict[str, Any] = json.loads(config.to_json_string())
    fields |= {name: False for name in _TRAINING_ONLY_FIELDS if name in fields}
    return fields | _convert_rope_parameters(fields.get("rope_parameters") or {})


def _build_changed_config(stored: dict[str, Any], overrides: Mapping[str, Any], trained: Any) -> dict[str, Any]:
    """Return the pretrained config.json with only the changes that training made.

    `trained` is the transformers configuration with `overrides` applied, or None for a model with its own code.
    """
    changes = {
        name: value
        for name, value in overrides.items()
        if name not in _TRAINING_ONLY_FIELDS and (name not in stored or stored[name] != value)
    }
    if changes and trained is not None:
        has_rope_changes = bool(changes.keys() & ROPE_FIELDS)
        changes = coerce_floats(changes, type(trained))
        changes = {
            trained.attribute_map.get(name, name): value for name, value in changes.items() if name not in ROPE_FIELDS
        }
        if "layer_types" in stored:  # Other fields determine it.
            changes["layer_types"] = trained.layer_types
        if has_rope_changes:
            changes |= _convert_rope_parameters(trained.rope_parameters)
            if "rope_parameters" in stored:
                changes["rope_parameters"] = trained.rope_parameters
    return stored | changes


def _convert_rope_parameters(rope: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields from which transformers 4 reads RoPE settings.

    It ignores `rope_parameters` without a warning.
    """
    if "full_attention" in rope:  # Gemma 3 has settings for each layer type.
        fields = _convert_rope_parameters(rope["full_attention"])
        if rope.get("sliding_attention"):
            fields["rope_local_base_freq"] = rope["sliding_attention"]["rope_theta"]
        return fields
    if "rope_theta" not in rope:
        return {}
    scaling = {name: value for name, value in rope.items() if name not in ROPE_SCALARS}
    kind = scaling.get("rope_type", "default")
    scalars = {name: rope[name] for name in ROPE_SCALARS if name in rope}
    if kind == "default":
        return scalars | {"rope_scaling": None}
    # The code that comes with DeepSeek's models reads `type`.
    return scalars | {"rope_scaling": scaling | {"type": kind}}
