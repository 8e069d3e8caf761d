"""Shows what a job would learn and for how many steps, without its weights. This is the preview of `run --dry-run`.

`python -m ciuic_trainer.commands.preview WORLD_SIZE` reads a `spec.training` in JSON from standard input.
"""

# ruff: noqa: E402
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

# transformers would import this package, which takes seconds and prints warnings.
sys.modules["torchao"] = None  # type: ignore[assignment]

import torch.distributed

from ciuic.ipc.rank_env import RankEnv
from ciuic_api.plurals import format_count
from ciuic_api.training.memory_estimate import MemoryBudget, resolve_auto_sizes
from ciuic_api.training.spec import Training
from ciuic_trainer.__main__ import read_rank_env, read_training
from ciuic_trainer.data.dataset import Split, TokenSplit, max_sequence_length
from ciuic_trainer.data.epochs import Epoch, choose_defaults, count_total_steps, describe_settings
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.preparation.job_data import JobData
from ciuic_trainer.pretrained.source import open_pretrained, resolve_model


def print_preview(training: Training, env: RankEnv) -> None:
    """Prepare the data as rank 0 of the job would, and describe it. Raises ConfigurationError."""
    model_dir = None
    if training.model.pretrained is not None:
        try:
            pretrained = open_pretrained(training.model, env, None)
        except ConfigurationError as error:  # The pods may have a token or a mirror that this machine lacks.
            print(f"The data is not previewed, because the model cannot be read here: {error}")
            return
        training = resolve_model(training, pretrained)
        model_dir = pretrained.directory
    world_size = env.world_size
    provisional = training.resolve(world_size)
    data = JobData(provisional, model_dir, env, print)
    data.log_sample()
    training = training.resolve(world_size, choose_defaults(provisional, data.sources, world_size))
    if training.sequence_length == "Auto":
        print("sequenceLength is Auto. These figures assume that its largest value fits in memory.")
        longest = max_sequence_length(data.sources, [Split.TRAIN])
        training = resolve_auto_sizes(training, world_size, MemoryBudget(host=sys.maxsize, device=None), longest)
    length = training.get_sequence_length()
    samples = TokenSplit(data.sources, Split.TRAIN, length, overlong=training.data.overlong_records)
    for _, message in data.list_warnings(samples):
        print(f"warning: {message}")
    epoch = Epoch.from_split(samples, training)
    micro_step_samples = training.get_micro_batch_size() * world_size
    steps = count_total_steps(
        training, epoch, micro_step_samples=micro_step_samples, completed_steps=0, trained_samples=0
    )
    batch_size = training.limit_batch(micro_step_samples * training.get_micro_steps())
    print(epoch.describe(batch_size))
    print(f"settings: {describe_settings(training.with_steps(steps), batch_size)}")
    print(f"Training takes {format_count(steps, 'step')}.")


def main(world_size: str) -> None:
    # This process is alone in its group, so the collectives of the data code return at once.
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
    environ = dict.fromkeys(("RANK", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"), "0")
    environ["WORLD_SIZE"] = environ["LOCAL_WORLD_SIZE"] = world_size
    with tempfile.TemporaryDirectory() as scratch:
        env = replace(read_rank_env(environ, Path(scratch)), dataset_dir=Path(scratch))
        try:
            print_preview(read_training(env, ["/dev/stdin"]), env)
        except ConfigurationError as error:
            sys.exit(f"error: {error}")


if __name__ == "__main__":
    main(sys.argv[1])
