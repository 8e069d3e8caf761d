"""Reads a LoRA adapter in the format of peft, which a run continues to train or a person chats with.

Only plain LoRA is accepted. An option of peft that this module does not know may change what the adapter computes, so
it must have its default value.
"""

import json
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

from ciuic_api.training.spec import EXPORT_PROVENANCE, Lora
from ciuic_trainer.data.dataset import CHAT_TEMPLATE, TOKENIZER_CONFIG, TOKENIZER_FILES
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.model.hf_names import FileTensor
from ciuic_trainer.model.pretrained import WeightIndex, read_tensors
from ciuic_trainer.model.trainable import name_adapter_parameters
from ciuic_trainer.model.weight_files import ADAPTER_CONFIG, ADAPTER_FILE, FIELD, WeightFiles, read_headers
from ciuic_trainer.storage import LocalFolder

from .model_files import GENERATION_CONFIG, copy_model_files

_TENSOR_NAME = re.compile(r"base_model\.model\.(.+)\.lora_[AB]\.weight")
_IGNORED_OPTIONS = (
    *("r", "lora_alpha", "base_model_name_or_path", "revision", "task_type", "peft_version", "auto_mapping"),
    *("inference_mode", "lora_dropout", "runtime_config", "eva_config", "fan_in_fan_out"),
    *("target_modules", "exclude_modules", "layers_to_transform", "layers_pattern"),  # The tensors show the layers.
)
_PLAIN_INITIALIZATIONS = (True, False, "gaussian", "eva", "orthogonal")
"""The others, such as PiSSA, also change the weights of the base model."""
_MERGE = "merge it into its model with peft's merge_and_unload, and start from that"


@dataclass(frozen=True, kw_only=True)
class Adapter:
    name: str
    directory: Path
    """The local directory with its configuration, and perhaps a tokenizer."""
    revision: str
    base_model: str
    base_revision: str | None
    rank: int
    alpha: int
    is_quantized: bool
    """Whether it was trained on 4-bit weights. Only an export of the built-in trainer records that."""
    open_weights: Callable[[], WeightFiles]

    @cached_property
    def layers(self) -> list[str]:
        """The names of the adapted layers. Raises ConfigurationError if the adapter has any other tensor."""
        layers = set()
        for _, _, header in read_headers(self.open_weights()):
            for name in header.keys() - {"__metadata__"}:
                if (match := _TENSOR_NAME.fullmatch(name)) is None:
                    raise ConfigurationError(f"{FIELD}: {self.name} has {name:.200}, which is not plain LoRA; {_MERGE}")
                layers.add(match[1])
        return sorted(layers)

    def complete_settings(self, lora: Lora | None) -> Lora:
        """Return `training.lora` with this rank and alpha. Raises ConfigurationError if it has others."""
        if lora is None:
            raise ConfigurationError(
                f"{FIELD}: {self.name} is an adapter for {self.base_model}; add `lora: {{}}` to training to continue"
                " it, or start from a merged model, which `kubectl deepseek checkpoints export` writes"
            )
        own = {"rank": self.rank, "alpha": self.alpha}
        for field, value in own.items():
            if getattr(lora, field) not in (None, value):
                raise ConfigurationError(
                    f"training.lora.{field} is {getattr(lora, field)}, but the adapter {self.name} has {value};"
                    " remove the field"
                )
        return lora.model_copy(update=own)

    @torch.no_grad()
    def load_weights(self, model: Any) -> None:
        """Fill the unpartitioned adapters of a model. Raises ConfigurationError."""
        files = self.open_weights()
        index = WeightIndex(files, model, None)
        for layer in self.layers:
            for name in name_adapter_parameters(layer):
                parameter = model.get_parameter(name)
                stored = FileTensor(name_stored_tensor(name), tuple(parameter.shape))
                read_tensors(files, list(index.plan_reads([stored], 0, parameter.view(-1))))

    def combine_model_files(self, base_directory: Path, directory: Path) -> Path:
        """Copy the small files of the base model to `directory`, with the tokenizer and the template of the adapter."""
        shutil.rmtree(directory, ignore_errors=True)
        copy_model_files(LocalFolder(base_directory), directory)
        if (self.directory / TOKENIZER_CONFIG).is_file():  # That file may have the template.
            (directory / CHAT_TEMPLATE).unlink(missing_ok=True)
        for name in (*TOKENIZER_FILES, GENERATION_CONFIG):
            if (self.directory / name).is_file():
                shutil.copyfile(self.directory / name, directory / name)
        return directory


def name_stored_tensor(parameter_name: str) -> str:
    """Return the name that an adapter's parameter has in ADAPTER_FILE."""
    return f"base_model.model.{parameter_name.removesuffix('.default.weight')}.weight"


def read_adapter(name: str, directory: Path, revision: str, open_files: Callable[[list[str]], WeightFiles]) -> Adapter:
    """Read the configuration of the adapter whose small files are in `directory`. Raises ConfigurationError."""
    subject = f"{FIELD}: {name}/{ADAPTER_CONFIG}"
    try:
        config = dict(json.loads((directory / ADAPTER_CONFIG).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise ConfigurationError(f"{subject} cannot be read ({error}); copy the adapter again") from error
    if option := _find_unsupported_option(config):
        raise ConfigurationError(f"{subject} has {option}: {config[option]!r:.60}, which is not plain LoRA; {_MERGE}")
    base_model = config.get("base_model_name_or_path")
    if not isinstance(base_model, str) or not base_model:
        raise ConfigurationError(f"{subject} names no model; set its base_model_name_or_path to an ID or a directory")
    if Path(base_model).is_dir() or base_model.startswith("."):  # peft keeps a relative path as it was given.
        base_model = str(Path(base_model).absolute())
    return Adapter(
        name=name,
        directory=directory,
        revision=revision,
        base_model=base_model.rstrip("/"),
        base_revision=config.get("revision"),
        rank=int(config["r"]),
        alpha=int(config["lora_alpha"]),
        is_quantized=bool(read_provenance(directory).get("quantize")),
        open_weights=lambda: open_files([ADAPTER_FILE]),
    )


def read_provenance(directory: Path) -> dict[str, Any]:
    """Return what the built-in trainer has recorded about an export, or nothing for any other model."""
    try:
        return dict(json.loads((directory / EXPORT_PROVENANCE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}


def _find_unsupported_option(config: dict[str, Any]) -> str | None:
    from peft import LoraConfig

    defaults = LoraConfig().to_dict()
    if config.setdefault("peft_type", None) != "LORA":
        return "peft_type"
    for option in ("r", "lora_alpha"):
        value = config.setdefault(option, None)
        if not isinstance(value, int | float) or value < 1 or value % 1:
            return option
    for option, value in config.items():
        if option == "init_lora_weights":
            is_plain = value in _PLAIN_INITIALIZATIONS
        else:
            is_plain = option in _IGNORED_OPTIONS or not value or value == defaults.get(option)
        if not is_plain:
            return option
    return None
