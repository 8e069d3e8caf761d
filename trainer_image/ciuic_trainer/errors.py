"""Errors that end a rank with a one-line message instead of a traceback."""

from ciuic.protocol.records import Rollback

LFS_POINTER = b"version https://git-lfs"
"""A clone without Git LFS has a short text that starts like this in place of each large file."""


class TrainerError(Exception):
    """Training failed for a known reason. The message states the problem and the remedy."""


class ConfigurationError(TrainerError):
    """The training configuration is invalid or does not match the data or the accelerator."""


class MissingInputError(ConfigurationError):
    """A file of the model or the data does not exist. If the job has trained before, its volume may only be late."""


class LfsPointerError(ConfigurationError):
    def __init__(self, file: str) -> None:
        super().__init__(f"{file} is only a Git LFS pointer; install git-lfs and run `git lfs pull` in the repository")


class ResourceError(ConfigurationError):
    """A configured hub, volume or device cannot be used now. Another attempt may succeed with the same spec."""


class RestoreError(TrainerError):
    """The checkpoint is damaged, or belongs to a different rank or world size. Another copy or attempt may succeed."""


class IncompatibleCheckpointError(ConfigurationError):
    """The checkpoint belongs to a different model, dataset or version, so no attempt with this spec can restore it."""


class DamagedError(RestoreError):
    """The state restored from this rank's checkpoint shard differs from what was saved."""


class PeerDamagedError(RestoreError):
    """This rank's checkpoint shard is intact, but the shard of another rank is damaged."""


class DivergedError(TrainerError):
    """Training has diverged and skipping steps does not help. The error carries a rollback request."""

    def __init__(self, message: str, rollback: Rollback) -> None:
        super().__init__(message)
        self.rollback = rollback


class RankMismatchError(TrainerError):
    """State that must be identical on all ranks differs between them."""


def describe_trl_command(method: str) -> str:
    """Return the advice to train with TRL's `sft`, `dpo` or `kto`, which the trainer's packages include."""
    return (
        f"train with TRL under the same protection: `kubectl deepseek run -- trl {method} --model_name_or_path MODEL"
        " --dataset_name DATA_DIRECTORY --output_dir out --use_peft --lora_target_modules all-linear`. For QLoRA,"
        " add --load_in_4bit. Without a GPU, add --use_cpu --bf16=false"
    )
