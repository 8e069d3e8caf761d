"""Shows what a job would learn and for how many steps, without its weights. This is the preview of `--dry-run`.

`python -m ciuic_trainer.commands.preview WORLD_SIZE` reads a `spec.training` in JSON from standard input. With --local,
it also checks this machine as the first start would: the device, the memory and the disks.
"""

# ruff: noqa: E402
import argparse
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

# transformers would import this package, which takes seconds and prints warnings.
sys.modules["torchao"] = None  # type: ignore[assignment]

import torch.distributed

from ciuic.ipc.rank_env import RankEnv
from ciuic_api.names import localize_commands
from ciuic_api.plurals import format_count
from ciuic_api.pod_log import DETAIL_PREFIX
from ciuic_api.training.memory_estimate import MemoryBudget, resolve_auto_sizes
from ciuic_api.training.passes import Passes
from ciuic_api.training.spec import ActivationCheckpointing, Training
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE
from ciuic_trainer import stop_request
from ciuic_trainer.__main__ import read_rank_env, read_training
from ciuic_trainer.auto_size import fit_to_memory
from ciuic_trainer.data.dataset import Split, max_sequence_length
from ciuic_trainer.data.epochs import Epoch, choose_defaults, count_total_steps, describe_held_out, describe_settings
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.export.completion import find_export
from ciuic_trainer.model.quantized import require_quantization
from ciuic_trainer.model.weight_files import require_complete_files
from ciuic_trainer.preparation.job_data import JobData, open_validation_data
from ciuic_trainer.pretrained.source import RankModelReader, resolve_model, resolve_new_model
from ciuic_trainer.rank_setup import measure_available_memory, open_device
from ciuic_trainer.room import require_room


def print_preview(training: Training, env: RankEnv, run_dir: Path | None) -> None:
    """Prepare the data as rank 0 of the job would, and describe it. Raises ConfigurationError."""
    device = open_device(env, deterministic=False) if env.is_local else None
    pretrained = None
    if training.model.pretrained is None:
        training = resolve_new_model(training)
    else:
        try:
            pretrained = RankModelReader(env).open(training.model)
        except ConfigurationError as error:
            if env.is_local:
                raise
            # The pods may have a token or a mirror that this machine lacks.
            print(f"The data is not previewed, because the model cannot be read here: {error}")
            return
        training = resolve_model(training, pretrained)
        if pretrained.is_local:
            require_complete_files(pretrained.open_weights())
    if device is not None and training.is_quantized:
        require_quantization(device)
    model_dir = pretrained.directory if pretrained else None
    world_size = env.world_size
    provisional = training.resolve(world_size)
    data = JobData(provisional, model_dir, env, _print_line)
    data.log_sample()
    training = training.resolve(world_size, choose_defaults(provisional, data.sources, world_size))
    if env.is_local and open_validation_data(training, model_dir, env, _print_line) is None:
        if not any(files.manifest.tokens(Split.HELD_OUT) for files in data.sources):
            training = training.without_evaluation()
        if problem := training.find_checkpoint_error(uploads=True):
            raise ConfigurationError(problem)
    if device is not None:
        budget = measure_available_memory(device, env, training)
        if training.activation_checkpointing is None:  # Show what the job needs, not what it may use to be faster.
            training = training.model_copy(update={"activation_checkpointing": ActivationCheckpointing.ALWAYS})
        training, _ = fit_to_memory(
            training, data.sources, env, budget, lambda text: print(f"warning: {text}"), Passes()
        )
        print(f"memory: about {budget.estimate(training, world_size)}")
        require_room(training, find_export(training, pretrained), pretrained, env, run_dir)
    elif training.sequence_length == "Auto":
        print("sequenceLength is Auto. These figures assume that its largest value fits in memory.")
        longest = max_sequence_length(data.sources, [Split.TRAIN])
        training = resolve_auto_sizes(training, world_size, MemoryBudget(host=sys.maxsize, device=None), longest)
    samples = data.index_samples(training)
    for _, message in data.list_warnings(samples):
        print(f"warning: {message}")
    epoch = Epoch.from_split(samples, training)
    micro_step_samples = training.get_micro_batch_size() * world_size
    steps = count_total_steps(
        training, epoch, micro_step_samples=micro_step_samples, completed_steps=0, trained_samples=0
    )
    batch_size = training.limit_batch(micro_step_samples * training.get_micro_steps())
    print(epoch.describe(batch_size) + describe_held_out(data.sources))
    print(f"settings: {describe_settings(training.with_steps(steps), batch_size)}")
    print(f"Training takes {format_count(steps, 'step')}.")


def _print_line(text: str) -> None:
    print(text.removeprefix(DETAIL_PREFIX))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("world_size")
    parser.add_argument("--local", metavar="ACCELERATOR", help="check this machine, which has such devices")
    parser.add_argument("--run-dir", type=Path, help="the directory for the checkpoints of a local run")
    parser.add_argument("--keep", type=int, default=3, help="the number of checkpoints that stay there")
    options = parser.parse_args()
    # This process is alone in its group, so the collectives of the data code return at once.
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
    environ = dict.fromkeys(("RANK", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"), "0")
    environ["WORLD_SIZE"] = environ["LOCAL_WORLD_SIZE"] = options.world_size
    with tempfile.TemporaryDirectory() as scratch, stop_request.exit_at_interrupt():
        env = replace(
            read_rank_env(environ, Path(scratch)),
            dataset_dir=Path(scratch, "datasets"),
            accelerator=options.local or "cpu",
            is_local=options.local is not None,
            kept_checkpoints=options.keep,
        )
        try:
            print_preview(read_training(env, ["/dev/stdin"]), env, options.run_dir)
        except ConfigurationError as error:
            print(f"error: {localize_commands(str(error)) if env.is_local else error}", file=sys.stderr)
            sys.exit(CONFIGURATION_EXIT_CODE)


if __name__ == "__main__":
    main()
