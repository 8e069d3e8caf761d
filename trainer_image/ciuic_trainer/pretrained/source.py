"""Resolves `training.model.pretrained` to a local directory with the model's configuration and tokenizer.

The model's configuration then fills in `training.model`, which allows the checks that need the architecture.
"""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed
from transformers import AutoModelForCausalLM

from ciuic import progress
from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.model import MODEL_TYPES, REQUIRED_CONFIG_FIELDS, SIZES, Model, TransformersConfig
from ciuic_api.training.spec import Training
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.model.build import build_transformers_config
from ciuic_trainer.model.parts import find_experts
from ciuic_trainer.model.pretrained import BlockSize
from ciuic_trainer.model.pretrained_config import load_pretrained_config, read_stored_config
from ciuic_trainer.model.trainable import plan_trainable_parameters
from ciuic_trainer.model.weight_files import FIELD, LocalWeightFiles, RemoteWeightFiles, WeightFiles, list_weight_files
from ciuic_trainer.pretrained import hub
from ciuic_trainer.pretrained.model_files import compute_revision, copy_model_files
from ciuic_trainer.pretrained.shared_download import open_hub_weights
from ciuic_trainer.storage import S3_SCHEME, open_remote_folder


@dataclass(frozen=True)
class Pretrained:
    spec: Model
    """`training.model` as the user wrote it, before the sizes were filled in."""
    directory: Path
    """The local directory with config.json, the tokenizer and the chat template. It may lack the weights."""
    revision: str
    """The commit on the Hugging Face Hub, or otherwise the digest of config.json."""
    open_weights: Callable[[], WeightFiles]
    """Makes the weights readable, which may involve a download. A run that resumes needs them only if some are
    frozen."""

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


def open_pretrained(model: Model, env: RankEnv, saved_revision: str | None) -> Pretrained:
    """Fetch the small files of the pretrained model. All ranks must call this. Raises ConfigurationError.

    `saved_revision` comes from the checkpoint that the run resumes from, and takes precedence over `model.revision`.
    """
    assert model.pretrained is not None
    name = model.pretrained.rstrip("/")
    if hub.is_model_id(name):
        return _open_from_hub(model, name, env, saved_revision)
    if not name.startswith(S3_SCHEME):
        revision = compute_revision(name, Path(name), saved_revision)
        return Pretrained(model, Path(name), revision, lambda: LocalWeightFiles(name, Path(name)))
    folder = open_remote_folder(name, env, FIELD)
    directory = copy_model_files(folder, env.attempt_dir / f"pretrained-{env.rank}")
    revision = compute_revision(name, directory, saved_revision)
    return Pretrained(model, directory, revision, lambda: RemoteWeightFiles(folder, list_weight_files(directory)))


def open_tokenizer(name: str, env: RankEnv) -> Path:
    """Return a local path with the tokenizer files of a model ID, directory or S3 prefix. Raises ConfigurationError."""
    field = "training.data.tokenizer"
    if name.startswith(S3_SCHEME):
        return copy_model_files(open_remote_folder(name, env, field), env.attempt_dir / f"tokenizer-{env.rank}")
    if not hub.is_model_id(name):
        return Path(name)
    return hub.download_model_files(name, None, progress.heartbeat, field)


def _open_from_hub(model: Model, model_id: str, env: RankEnv, saved_revision: str | None) -> Pretrained:
    # Only rank 0 resolves the branch, because it could move between the requests of two ranks.
    commits = [""]
    if env.rank == 0:
        commits = [hub.download_model_files(model_id, saved_revision or model.revision, progress.heartbeat).name]
    torch.distributed.broadcast_object_list(commits)
    (commit,) = commits
    directory = hub.download_model_files(model_id, commit, progress.heartbeat)
    return Pretrained(model, directory, commit, lambda: open_hub_weights(model_id, directory, env))


MAX_PEAK_LEARNING_RATE = 0.002
LARGE_MODEL_PARAMETERS = 100_000_000
"""The API server applies the same limit to the DeepSeek presets."""


def resolve_model(training: Training, pretrained: Pretrained) -> Training:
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
    if training.lora or training.freeze:
        updates["model"] = model.with_counts(parameters, plan_trainable_parameters(built, training))
    if training.aux_loss_coefficient is None and spec.preset is None and config.model_type in MODEL_TYPES.values():
        updates["aux_loss_coefficient"] = getattr(config, "aux_loss_alpha", None) or 0.0
    return training.model_copy(update=updates)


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


def _check_learning_rate(training: Training, model: Model) -> None:
    peak = training.resolve(1).learning_rate.get_peak()
    if peak > MAX_PEAK_LEARNING_RATE and model.dimensions().parameters > LARGE_MODEL_PARAMETERS:
        raise ConfigurationError(
            f"training.learningRate.peak is {peak:g}, which would destroy the weights of a model of this size;"
            f" set it to at most {MAX_PEAK_LEARNING_RATE}, for example to 1e-5"
        )
