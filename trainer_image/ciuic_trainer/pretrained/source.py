"""Resolves `training.model.pretrained` to a local directory with the model's configuration and tokenizer."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch.distributed

from ciuic.errors import ConfigurationError
from ciuic.ipc.progress import ProgressWriter
from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.model import Model
from ciuic_trainer.data import remote_files
from ciuic_trainer.model.pretrained import BlockSize
from ciuic_trainer.model.pretrained_config import read_stored_config
from ciuic_trainer.model.weight_files import FIELD, LocalWeightFiles, RemoteWeightFiles, WeightFiles, list_weight_files

from . import hub
from .folders import open_folder
from .model_files import compute_revision, copy_model_files


@dataclass(frozen=True)
class Pretrained:
    spec: Model
    """`training.model` as the user wrote it, before the sizes were filled in."""
    directory: Path
    """The local directory with config.json, the tokenizer and the chat template. It may lack the weights."""
    revision: str
    """The commit on the Hugging Face Hub, or otherwise the digest of config.json."""
    open_weights: Callable[[], WeightFiles]
    """Makes the weights readable, which may involve a download. A run that resumes does not need them."""

    def read_block_size(self) -> BlockSize | None:
        """Return the FP8 block size, or None for unquantized weights. Raises ConfigurationError for other quantizations."""
        quantization = read_stored_config(self.spec.pretrained, self.directory).get("quantization_config")
        match quantization:
            case None:
                return None
            case {"quant_method": "fp8", "weight_block_size": [int(rows), int(columns)]} if min(rows, columns) > 0:
                return rows, columns
        method = quantization.get("quant_method") if isinstance(quantization, dict) else None
        raise ConfigurationError(
            f"{FIELD}: {self.spec.pretrained} is quantized with {method or 'an unknown method'}, but only FP8 with a"
            " weight_block_size can be dequantized; use the unquantized version of the model"
        )


def open_pretrained(model: Model, env: RankEnv, saved_revision: str | None, progress: ProgressWriter) -> Pretrained:
    """Fetch the small files of the pretrained model. All ranks must call this. Raises ConfigurationError.

    `saved_revision` comes from the checkpoint that the run resumes from, and takes precedence over `model.revision`.
    """
    assert model.pretrained is not None
    name = model.pretrained.rstrip("/")
    if hub.is_model_id(name):
        return _open_from_hub(model, name, env, saved_revision, lambda: progress.enter(progress.current.phase))
    if not name.startswith(remote_files.S3):
        revision = compute_revision(name, Path(name), saved_revision)
        return Pretrained(model, Path(name), revision, lambda: LocalWeightFiles(name, Path(name)))
    request_dir, requester = remote_files.require_download_dir(env, FIELD, name), f"weights-{env.local_rank}"
    directory = copy_model_files(open_folder(name, env, FIELD), request_dir / f".pretrained-{env.local_rank}")
    revision = compute_revision(name, directory, saved_revision)
    return Pretrained(
        model,
        directory,
        revision,
        lambda: RemoteWeightFiles(name, list_weight_files(directory), request_dir, requester),
    )


def open_tokenizer(name: str, env: RankEnv, progress: ProgressWriter) -> Path:
    """Return a local path with the tokenizer files of a model ID, directory or S3 prefix. Raises ConfigurationError."""
    field = "training.data.tokenizer"
    if name.startswith(remote_files.S3):
        directory = remote_files.require_download_dir(env, field, name) / f".tokenizer-{env.local_rank}"
        return copy_model_files(open_folder(name, env, field), directory)
    if not hub.is_model_id(name):
        return Path(name)
    return hub.download_model_files(name, None, lambda: progress.enter(progress.current.phase), field)


def _open_from_hub(
    model: Model, model_id: str, env: RankEnv, saved_revision: str | None, on_progress: Callable[[], object]
) -> Pretrained:
    # Only rank 0 resolves the branch, because it could move between the requests of two ranks.
    commits = [""]
    if env.rank == 0:
        commits = [hub.download_model_files(model_id, saved_revision or model.revision, on_progress).name]
    torch.distributed.broadcast_object_list(commits)
    (commit,) = commits
    directory = hub.download_model_files(model_id, commit, on_progress)

    def open_weights() -> WeightFiles:
        return LocalWeightFiles(
            model_id, hub.download_weights(model_id, commit, list_weight_files(directory), on_progress)
        )

    return Pretrained(model, directory, commit, open_weights)
