"""Resolves `training.model.pretrained` to a local directory with the model's configuration and tokenizer.

The model's configuration then fills in `training.model`, which allows the checks that need the architecture.
"""

import os
import tempfile
from collections.abc import Callable, Container
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed
from transformers import AutoModelForCausalLM

from ciuic import progress
from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.deepspeed_config import OffloadDevice, Precision
from ciuic_api.training.defaults import QUANTIZE
from ciuic_api.training.model import MODEL_TYPES, REQUIRED_CONFIG_FIELDS, SIZES, Model, TransformersConfig
from ciuic_api.training.spec import Training
from ciuic_store.manifest import RunMetadata
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.model.build import build_transformers_config
from ciuic_trainer.model.parts import find_decoder_linear_layers, find_experts
from ciuic_trainer.model.precision import select_layers
from ciuic_trainer.model.pretrained import BlockSize
from ciuic_trainer.model.pretrained_config import load_pretrained_config, read_stored_config
from ciuic_trainer.model.trainable import plan_trainable_parameters
from ciuic_trainer.model.weight_files import (
    ADAPTER_CONFIG,
    CONFIG,
    FIELD,
    INDEX,
    SINGLE_FILE,
    LocalWeightFiles,
    RemoteWeightFiles,
    WeightFiles,
    list_weight_files,
)
from ciuic_trainer.pretrained import hub
from ciuic_trainer.pretrained.adapter import Adapter, read_adapter
from ciuic_trainer.pretrained.model_files import compute_revision, copy_model_files, is_model_file
from ciuic_trainer.pretrained.shared_download import open_hub_weights
from ciuic_trainer.storage import S3_SCHEME, LocalFolder, RemoteFolder, open_remote_folder, require_local_results


@dataclass(frozen=True)
class Pretrained:
    spec: Model
    """`training.model` before the sizes were filled in."""
    directory: Path
    """The local directory with config.json, the tokenizer and the chat template. It may lack the weights."""
    revision: str
    """The commit on the Hugging Face Hub, or otherwise the digest of config.json."""
    open_weights: Callable[[], WeightFiles]
    """Makes the weights readable, which may involve a download. A run that resumes needs them only if some are
    frozen."""
    adapter: Adapter | None = None
    """The adapter that `training.model.pretrained` names. The other attributes then describe its base model."""
    snapshot: Path | None = None
    """The model's directory in the cache of its hub, if it is from one."""

    @property
    def is_local(self) -> bool:
        """Return whether the weights are in a directory, so that opening them downloads nothing."""
        return (self.spec.pretrained or "").startswith("/")

    def describe(self) -> str:
        base = f"{self.spec.pretrained}, revision {self.revision}"
        return f"the adapter {self.adapter.name} for {base}" if self.adapter else base

    def read_block_size(self) -> BlockSize | None:
        """Return the FP8 block size, or None for unquantized weights.

        Raises ConfigurationError for other quantizations.
        """
        quantization = read_stored_config(self.spec.pretrained, self.directory).get("quantization_config")
        match quantization:
            case None:
                return None
            case {"quant_method": "fp8", "weight_block_size": [int(rows), int(columns)]} if min(rows, columns) > 0:
                return rows, columns
        method = quantization.get("quant_method") if isinstance(quantization, dict) else None
        raise ConfigurationError(
            f"{FIELD}: {self.spec.pretrained} is quantized with {method or 'an unknown method'}, but only FP8 and FP4"
            " with a weight_block_size can be dequantized; use the unquantized version of the model"
        )


class _Location(NamedTuple):
    """The files of a model or of an adapter."""

    directory: Path
    revision: str
    is_adapter: bool
    open_files: Callable[[list[str]], WeightFiles]


class ModelReader:
    """Opens pretrained models in a single process. Its methods raise ConfigurationError."""

    def __init__(self, scratch_dir: Path, open_remote: Callable[[str], RemoteFolder]) -> None:
        self._scratch_dir = scratch_dir
        self._open_remote = open_remote

    def open(self, model: Model, saved: RunMetadata | None = None) -> Pretrained:
        """Fetch the small files. The revisions in `saved`, from a checkpoint, take precedence over `model.revision`."""
        assert model.pretrained is not None
        name = model.pretrained.rstrip("/")
        base_revision = saved.pretrained_revision if saved else None
        adapter_revision = saved.adapter_revision if saved else None
        location = self._locate(name, model.revision, adapter_revision or base_revision)
        directory = location.directory
        adapter = None
        if location.is_adapter:
            adapter = read_adapter(name, directory, location.revision, location.open_files)
            name = adapter.base_model
            model = model.model_copy(update={"pretrained": name, "revision": adapter.base_revision})
            location = self._locate_base(adapter, base_revision)
            directory = adapter.combine_model_files(location.directory, self._scratch_dir / "combined")
        snapshot = location.directory if hub.is_model_id(name) else None
        return Pretrained(
            model,
            directory,
            location.revision,
            lambda: location.open_files(list_weight_files(directory)),
            adapter,
            snapshot,
        )

    def _locate_base(self, adapter: Adapter, saved_revision: str | None) -> _Location:
        try:
            return self._locate(adapter.base_model, adapter.base_revision, saved_revision)
        except ConfigurationError as error:
            raise ConfigurationError(
                f"{error}. This is the base model of an adapter. If it has moved, write its new directory as"
                f" base_model_name_or_path in {adapter.name}/{ADAPTER_CONFIG}"
            ) from error

    def _locate(self, name: str, revision: str | None, saved_revision: str | None) -> _Location:
        if hub.is_model_id(name):
            commit = self._resolve_commit(name, saved_revision or revision)
            directory = hub.download_model_files(name, commit, progress.heartbeat)
            files = list(LocalFolder(directory).list_files())
            if CONFIG in files and _is_adapter(files):  # The weights of a merged model may not be downloaded yet.
                files = list(hub.list_file_sizes(name, commit))
            return _Location(directory, commit, _is_adapter(files), partial(self._open_hub_files, name, directory))
        open_files: Callable[[list[str]], WeightFiles]
        if name.startswith(S3_SCHEME):
            folder = self._open_remote(name)
            directory = copy_model_files(folder, Path(tempfile.mkdtemp(dir=self._scratch_dir)))
            if is_adapter := _is_adapter(folder.list_files()):
                (directory / ADAPTER_CONFIG).write_bytes(folder.read([ADAPTER_CONFIG])[0])
            open_files = partial(RemoteWeightFiles, folder)
        else:
            directory = _open_local(name, has_weights=True)
            is_adapter = _is_adapter(LocalFolder(directory).list_files())
            open_files = partial(LocalWeightFiles, name, directory)
        config_file = directory / (ADAPTER_CONFIG if is_adapter else CONFIG)
        return _Location(directory, compute_revision(name, config_file, saved_revision), is_adapter, open_files)

    def _resolve_commit(self, model_id: str, revision: str | None) -> str:
        return hub.download_model_files(model_id, revision, progress.heartbeat).name

    def _open_hub_files(self, model_id: str, directory: Path, names: list[str]) -> WeightFiles:
        hub.download_weights(model_id, directory, names, progress.heartbeat)
        return LocalWeightFiles(model_id, directory, names)


class RankModelReader(ModelReader):
    """Opens pretrained models in a job. All ranks must call its methods together."""

    def __init__(self, env: RankEnv) -> None:
        scratch_dir = env.attempt_dir / f"pretrained-{env.rank}"
        scratch_dir.mkdir(parents=True, exist_ok=True)
        super().__init__(scratch_dir, partial(open_remote_folder, env=env, field=FIELD))
        self._env = env

    def _resolve_commit(self, model_id: str, revision: str | None) -> str:
        # Only rank 0 resolves the branch, because it could move between the requests of two ranks.
        commits = [super()._resolve_commit(model_id, revision) if self._env.rank == 0 else ""]
        torch.distributed.broadcast_object_list(commits)
        return commits[0]

    def _open_hub_files(self, model_id: str, directory: Path, names: list[str]) -> WeightFiles:
        return open_hub_weights(model_id, directory, names, self._env)


def _open_local(name: str, *, has_weights: bool) -> Path:
    """Return a model's directory, unless it is in the results of a job and these lack one of its files."""

    def is_needed(path: str) -> bool:
        file = os.path.relpath(path, name)
        is_weight_file = file == ADAPTER_CONFIG or (file.endswith(".safetensors") and "/" not in file)
        return is_model_file(file) or (has_weights and is_weight_file)

    require_local_results(name, is_needed)
    return Path(name)


def _is_adapter(files: Container[str]) -> bool:
    """Some trainers save a config.json beside an adapter, or leave the adapter's configuration in a merged model."""
    return ADAPTER_CONFIG in files and INDEX not in files and SINGLE_FILE not in files


def open_tokenizer(name: str, env: RankEnv) -> Path:
    """Return a local path with the tokenizer files of a model ID, directory or S3 prefix. Raises ConfigurationError."""
    field = "training.data.tokenizer"
    if name.startswith(S3_SCHEME):
        return copy_model_files(open_remote_folder(name, env, field), env.attempt_dir / f"tokenizer-{env.rank}")
    if not hub.is_model_id(name):
        return _open_local(name, has_weights=False)
    return hub.download_model_files(name, None, progress.heartbeat, field)


MAX_PEAK_LEARNING_RATE = 0.002
LARGE_MODEL_PARAMETERS = 100_000_000
"""The API server applies the same limit to the DeepSeek presets."""


def resolve_model(training: Training, pretrained: Pretrained, saved: RunMetadata | None = None) -> Training:
    """Return `training` with a model that states its sizes.

    Raises ConfigurationError if a setting does not fit the model. The result only describes the model. It is built from
    `pretrained`, whose config.json has more fields.
    """
    spec = pretrained.spec
    pretrained.read_block_size()  # Reject other quantizations before the weights are downloaded.
    config = load_pretrained_config(spec, pretrained.directory)
    with torch.device("meta"):
        built = AutoModelForCausalLM.from_config(deepcopy(config))
    parameters = sum(weight.numel() for weight in built.parameters())
    model = _describe_deepseek(spec, config, parameters) or _describe_other(spec, config, parameters)
    _check_settings(training, model, built)
    updates: dict[str, Any] = {"model": model}
    if (adapter := pretrained.adapter) is not None:
        training = training.model_copy(update={"lora": adapter.complete_settings(training.lora)})
        if saved.defaults[QUANTIZE] if saved else adapter.is_quantized:
            training = _keep_quantization(training, adapter)
    if training.lora or training.freeze:
        trainable = plan_trainable_parameters(built, training, adapter.layers if adapter else None)
        updates["model"] = model.with_counts(parameters, trainable)
    if training.is_quantized:
        _check_quantized_layers(training, built)
    if training.aux_loss_coefficient is None and spec.preset is None and config.model_type in MODEL_TYPES.values():
        updates["aux_loss_coefficient"] = getattr(config, "aux_loss_alpha", None) or 0.0
    return training.model_copy(update=updates)


def _keep_quantization(training: Training, adapter: Adapter) -> Training:
    """Return `training` with QLoRA, unless it sets `lora.quantize`. Raises ConfigurationError."""
    if training.lora is None or training.lora.quantize is not None:
        return training
    conflicts = {
        "FP8": training.resolve(1).precision is Precision.FP8,
        "training.expertParallel": training.expert_parallel > 1,
        "offload_param": training.zero().offload_param.device is not OffloadDevice.NONE,
    }
    for setting, is_used in conflicts.items():
        if is_used:
            raise ConfigurationError(
                f"{FIELD}: {adapter.name} was trained on 4-bit weights, which cannot be combined with {setting};"
                " remove that, or set training.lora.quantize to false"
            )
    return training.with_lora(quantize=True)


def resolve_new_model(training: Training) -> Training:
    """Return `training` with the parameters of a model that is trained from scratch counted.

    Raises ConfigurationError.
    """
    if training.model.get_preset():
        _check_learning_rate(training, training.model)
        return training
    length = 1 if training.sequence_length == "Auto" else training.get_sequence_length()
    with torch.device("meta"):
        built = AutoModelForCausalLM.from_config(build_transformers_config(training.model, length))
    model = training.model.with_counts(sum(weight.numel() for weight in built.parameters()))
    _check_learning_rate(training, model)
    return training.model_copy(update={"model": model})


def _describe_deepseek(spec: Model, config: Any, parameters: int) -> Model | None:
    """Describe a model by the sizes of a preset, which makes estimates exact. Return None if no sizes match it."""
    try:
        model = spec.with_stored_config({name: getattr(config, name, None) for name in ("model_type", *SIZES)})
    except ValueError:
        return None
    if model.preset is None or model.architecture().parameters() != parameters:
        return None
    return model


def _describe_other(spec: Model, config: Any, parameters: int) -> Model:
    aliased = {name: getattr(config, name, None) for name in (*REQUIRED_CONFIG_FIELDS, *config.attribute_map)}
    fields = TransformersConfig.model_validate(config.to_dict() | aliased)
    return spec.model_copy(update={"preset": None, "config": fields}).with_counts(parameters)


def _check_settings(training: Training, model: Model, built: Any) -> None:
    config = built.config
    described = f"{model.pretrained} has the model_type {config.model_type}"
    if training.aux_loss_coefficient and config.model_type not in MODEL_TYPES.values():
        raise ConfigurationError(
            f"training.auxLossCoefficient applies only to deepseek_v2 and deepseek_v3, but {described}; remove it"
        )
    size = training.expert_parallel
    expert_counts = [module.num_experts for module in find_experts(built)]
    if size > 1 and not expert_counts:
        raise ConfigurationError(
            f"training.expertParallel is {size}, but {described}, which has no experts with the common interface of"
            " transformers; set it to 1"
        )
    for experts in expert_counts:
        if experts % size:
            raise ConfigurationError(
                f"training.expertParallel is {size}, which does not divide the {experts} routed experts of"
                f" {model.pretrained}; change it"
            )
    _check_learning_rate(training, model)


def _check_quantized_layers(training: Training, built: Any) -> None:
    in_fp32, _ = select_layers(built, training.linear_precision)
    if conflicts := in_fp32 & find_decoder_linear_layers(built).keys():
        raise ConfigurationError(
            f"training.linearPrecision.fp32 matches {min(conflicts)}, which training.lora.quantize holds in 4 bits;"
            " remove one of them"
        )


def _check_learning_rate(training: Training, model: Model) -> None:
    peak = training.resolve(1).learning_rate.get_peak()
    if peak > MAX_PEAK_LEARNING_RATE and model.dimensions().parameters > LARGE_MODEL_PARAMETERS:
        raise ConfigurationError(
            f"training.learningRate.peak is {peak:g}, which would destroy the weights of a model of this size;"
            f" set it to at most {MAX_PEAK_LEARNING_RATE}, for example to 1e-5"
        )
