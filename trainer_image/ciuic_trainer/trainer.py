"""The training loop of one rank: setup, restore and optimizer steps.

Lifecycle
---------
1. `Trainer()` joins the process group, opens the data, and builds the model and its engine.
2. `restore` loads the checkpoint that the operator selected. The agent has already put this rank's shard into the
   memory tier.
3. `run` repeats a step, an evaluation if one is due, and a snapshot if one is due. The agent uploads the snapshots.
4. After the last step, the model is exported if the job asks for it. After SIGTERM, all ranks save the same step and
   exit.

Invariants
----------
- Control flow depends only on values that are equal on all ranks: the step, the data cursor, the reduced loss and the
  stop request. Every rank therefore runs the same collectives in the same order.
- Whatever a later step depends on is in `TrainState`, the engine or the random number generators. A snapshot has all
  three, so a resumed run continues as the interrupted one would have.
- Slow work runs in a phase of `ciuic.progress`, because the watchdog applies a separate hang timeout to each phase.
- The trainer never recovers by itself. It raises an error or exits, and the operator decides what happens next.
"""

import math
import os
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch
import torch.distributed
import transformers

from ciuic import progress
from ciuic.ipc.messages import RankWarning, Sender, SettingsResolved
from ciuic.ipc.progress import ProgressWriter
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import Skip
from ciuic.protocol.units import format_bytes
from ciuic_api.plurals import format_count
from ciuic_api.training.accumulation import AccumulationMode, compute_micro_steps, compute_rate_factor
from ciuic_api.training.compatibility import build_compatibility_key, drop_former_defaults
from ciuic_api.training.defaults import OVERLONG_RECORDS, QUANTIZE
from ciuic_api.training.memory_estimate import Estimate, estimate_step
from ciuic_api.training.passes import Passes, describe_shrunk_passes, may_enlarge_passes
from ciuic_api.training.snapshot_layout import BUFFERS, estimate_shard_bytes
from ciuic_api.training.spec import RankWeightsMode, Training
from ciuic_api.wire.messages import WarningReason
from ciuic_store.manifest import RunMetadata
from ciuic_trainer.checkpoints.async_writer import verify_restored_shard
from ciuic_trainer.checkpoints.manager import CheckpointManager, require_consistent_ranks, update_best_checkpoint
from ciuic_trainer.checkpoints.schedule import SaveVote
from ciuic_trainer.checkpoints.snapshot import compute_state_digests
from ciuic_trainer.checkpoints.state import TrainState, read_run_metadata
from ciuic_trainer.data.batch_split import compute_rank_batch_sizes
from ciuic_trainer.data.dataset import Split, TokenSplit
from ciuic_trainer.data.epochs import (
    Epoch,
    choose_defaults,
    choose_weights,
    count_total_steps,
    describe_held_out,
    describe_settings,
    describe_short_run,
)
from ciuic_trainer.data.packing import Packer
from ciuic_trainer.data.records import describe_overlong_records
from ciuic_trainer.data.sampler import build_sample_order
from ciuic_trainer.data.sources import compute_data_digest, require_compatible_sources
from ciuic_trainer.engine.digest import reduce_digests
from ciuic_trainer.engine.zero3.config import describe_gathered_weights
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.export.completion import CompletionExport
from ciuic_trainer.metrics.compute_timer import ComputeTimer
from ciuic_trainer.metrics.evaluate import Evaluation, is_better
from ciuic_trainer.metrics.log import Log, format_fp32
from ciuic_trainer.metrics.mfu import UsageMeter
from ciuic_trainer.metrics.profiling import Profiler
from ciuic_trainer.model.moe_balance import ExpertBalance
from ciuic_trainer.model.parts import count_quantized_weights, find_biased_routers, list_parameters_without_gradient
from ciuic_trainer.model.precision import choose_precision, compile_fp8, get_effective_precision
from ciuic_trainer.model.trainable import compute_frozen_digest, count_parameters, verify_frozen_digest
from ciuic_trainer.optim.dynamic_accumulation import (
    GpuLoad,
    LoadMonitor,
    combine_loads,
    read_nvml_load,
    read_prometheus_load,
    update_accumulation,
)
from ciuic_trainer.optim.guards import advance_past_skips, apply_rollbacks, classify_step, reset_spike_baseline
from ciuic_trainer.optim.param_groups import LearningRates, set_learning_rates
from ciuic_trainer.optim.reduce_on_plateau import PlateauState, observe_loss, reset_loss_history
from ciuic_trainer.preparation.hub_datasets import require_same_dataset
from ciuic_trainer.preparation.job_data import JobData, open_validation_data
from ciuic_trainer.pretrained.source import RankModelReader, resolve_model, resolve_new_model
from ciuic_trainer.pretrained.stop_token import require_trained_stop_token
from ciuic_trainer.rank_setup import (
    is_resident,
    join_process_group,
    measure_available_memory,
    open_device,
    report_gpu,
    seed_everything,
)

from . import stop_request
from .anomaly_monitor import AnomalyMonitor
from .auto_size import fit_to_memory, free_snapshot_memory
from .device_speed import measure_rank_speeds
from .engine_builder import build_engine
from .kernels.selection import enable_kernels
from .model import document_mask
from .model.quantized import require_quantization
from .recomputation import Recomputation
from .room import require_room
from .step import Stepper, StepResult
from .storage import find_run_directory

EXPERTS_EVERY_STEPS = 100
"""The interval for logging the load of every expert. For DeepSeek-V3, that is 15,000 numbers."""
BATCH_SHRINK_LIMIT = 8
"""If the global batch shrinks by more than this factor, earlier losses and norms are no longer a valid baseline."""


def train(env: RankEnv, training: Training, stop_requested: Callable[[], bool]) -> bool:
    """Train this rank. Return True after the last step, or False if it stopped on request with a final checkpoint."""
    try:
        trainer = Trainer(env, training, stop_requested)
    except Exception:
        # The setup reads the shard's header before it is verified, so that may be the cause.
        verify_restored_shard(env)
        raise
    trainer.restore()
    return trainer.run()


class Trainer:
    """Trains the model on one rank. All ranks must construct it and call its methods together."""

    def __init__(self, env: RankEnv, training: Training, stop_requested: Callable[[], bool]) -> None:
        """Join the process group and set up data, model and checkpointing. Raises ConfigurationError."""
        self.env = env
        self.progress = ProgressWriter(env.progress_file, env.attempt)
        progress.set_writer(self.progress)
        self.sender = Sender(env.messages_socket)
        self.log = Log(env, os.environ, sys.stdout, training.trackers)
        self.start_time = time.monotonic()
        self.state = TrainState()
        self.stop_requested = stop_requested

        self.device = open_device(env, deterministic=training.deterministic)
        report_gpu(env, self.device)
        join_process_group(env, self.device)
        self.spec = training
        restored = read_run_metadata(env, env.restore) if env.restore else None
        if restored is not None:
            training = self._keep_run_settings(training, restored)
        training = self._setup_pretrained(training, restored)
        if training.is_quantized:
            require_quantization(self.device)
        training = self._open_data(training, restored)
        if error := training.find_checkpoint_error(uploads=env.stores_checkpoints):
            raise ConfigurationError(error)
        self._setup_memory(training, restored)
        self.export = CompletionExport(self.training, self.pretrained, self.data, env)
        self.export.check_destination(restored)
        if restored is None and env.local_rank == 0:
            require_room(self.training, self.export.settings, self.pretrained, env, find_run_directory(env))

        self._setup_data()
        self._setup_model()
        self._verify_frozen_weights(restored)
        if restored is None and self.pretrained is not None and self.data.stop_token is not None:
            require_trained_stop_token(self.engine, self.data.stop_token, self.pretrained)
        self._setup_checkpoints()
        self._setup_stepper()
        self._setup_monitoring()

    def restore(self) -> None:
        """Load the attempt's checkpoint, if it has one, and position the data cursor. Raises RestoreError."""
        rng_restored = False
        if self.env.restore is not None:
            with progress.phase(Phase.RESTORE):
                self.state, rng_restored = self.checkpoints.restore(self.env.restore)
                self.progress.restored(self.state.step)
        self._setup_evaluation()
        training = self.training
        samples_per_step = self.stepper.samples_per_step(training.get_micro_steps())
        weights = choose_weights(self.samples, training, self.defaults)
        apply_spec_changes(self.state, training, weights, self.env.skips, samples_per_step, self.evaluation.samples)
        self.last_batch_size = samples_per_step
        self.order = build_sample_order(self.samples.sizes, training.seed, self.state.mixture)
        self._resolve_steps()
        if not rng_restored:
            self._seed_epoch()
        require_consistent_ranks(self.engine, self.state, self.training, self.device)

    def run(self) -> bool:
        """Train from the restored state. Return True after the last step, or False after a stop request."""
        self._log_start()
        self._warm_up()
        stop_request.defer()
        while self.state.step < self.training.get_steps():
            self.profiler.before_step(self.state.step + 1)
            result = self.train_step()
            complete = self.state.step == self.training.steps
            if result.stop and not complete:
                self._stop_early()
                return False
            if self._is_evaluation_due(final=complete):
                self.evaluate()
            self.profiler.after_step(self.state.step, final=complete)
            self._save_if_due(result.saves, final=complete, stopping=result.stop)
        self._finish()
        return True

    def train_step(self) -> StepResult:
        """Run one optimizer step and advance the state. Raises DivergedError if the job must roll back."""
        state = self.state
        training = self.training
        start_time = time.monotonic()

        # Choose the batch size, the learning rates and the samples. Samples that have caused a bad step are left out.
        micro_steps = self._count_micro_steps()
        lr_factor = compute_lr_factor(state, training, micro_steps)
        rates = set_learning_rates(self.engine, training, state.step + 1, lr_factor)
        full_size = self.stepper.samples_per_step(micro_steps)
        batch_size = self.epoch.limit_samples(full_size, state.trained_samples)
        self.order = replace(self.order, excluded_samples=frozenset(state.guard.excluded_samples))
        state.guard, cursor = advance_past_skips(state.guard, state.consumed_samples, batch_size)

        # Run the forward and backward passes and the update.
        guards = training.guards
        if batch_size < min(full_size, self.epoch.samples):
            # The short last step of an epoch is noisier than the others.
            guards = guards.model_copy(update={"spike_sigma": 0})
        result = self.stepper.run_step(self.order, cursor, batch_size, partial(classify_step, guards, state.guard))
        seconds = time.monotonic() - start_time

        # A skipped step also counts, and its samples are not used again.
        self._advance(cursor, batch_size)
        if result.applied:
            self._reduce_lr_on_plateau(result.loss)
        else:
            state.skipped_steps += 1
        if training.accumulation.mode is AccumulationMode.DYNAMIC:
            self._adjust_accumulation()

        self._report_step(result, rates, seconds)
        state.guard = self.anomaly_monitor.after_step(state, self.order, cursor, result)
        return result

    def evaluate(self) -> None:
        """Compute the held-out loss, report it and track the best value."""
        state = self.state
        with progress.phase(Phase.EVAL):
            loss = self.evaluation.loss(self.engine.module)
            self.device.empty_cache()
        state.eval_loss = loss
        state.last_eval_step = state.step
        if is_better(loss, state.best_eval_loss):
            state.best_eval_loss = loss
            state.best_eval_step = state.step
        self.progress.eval_loss(loss)
        self.log.record("eval", step=state.step, loss=float(format_fp32(loss)), best_step=state.best_eval_step)
        self.log.info(f"eval {state.step}/{self.training.steps} | held-out loss {format_fp32(loss)}")

    # --- Setup ---

    def _keep_run_settings(self, training: Training, restored: RunMetadata) -> Training:
        training, dropped = drop_former_defaults(training, restored.defaults)
        if dropped and self.env.rank == 0:
            self._warn(
                "SettingIgnored",
                f"The run ignores {' and '.join(f'training.{path}' for path in dropped)}, and keeps the behavior that"
                " it was started with. If a rollback has added that value, you need to do nothing. To use the value,"
                " start a run with another name.",
            )
        return training

    def _setup_pretrained(self, training: Training, restored: RunMetadata | None) -> Training:
        """Fetch the pretrained model's configuration and tokenizer, and return `training` with the model's sizes."""
        self.pretrained = None
        if training.model.pretrained is None:
            return resolve_new_model(training)
        with progress.phase(Phase.DATA):
            self.pretrained = RankModelReader(self.env).open(training.model, restored)
            self.log.detail(f"model: {self.pretrained.describe()}")
            return resolve_model(training, self.pretrained, restored)

    def _open_data(self, unresolved: Training, restored: RunMetadata | None) -> Training:
        """Open or tokenize the datasets.

        Return the resolved settings, with the evaluation turned off if there is no data for it.
        """
        world_size = self.env.full_world_size
        saved = restored.defaults if restored else {}
        self.defaults = {path: saved.get(path, value) for path, value in unresolved.get_defaults().items()}
        training = unresolved.resolve(world_size, self.defaults)
        model_dir = self.pretrained.directory if self.pretrained else None
        self.data = JobData(training, model_dir, self.env, self.log.info, restored.data_paths if restored else ())
        self.sources = self.data.sources
        for source, files in zip(training.data.all_sources(), self.sources, strict=True):
            if source.is_on_hub():
                require_same_dataset(source.path, files.manifest.digest())
        if restored is None:
            self.defaults = choose_defaults(training, self.sources, world_size)
            training = unresolved.resolve(world_size, self.defaults)
        self.validation = open_validation_data(training, model_dir, self.env, self.log.info)
        if training.eval.is_enabled and self.validation is None and not self._has_held_out_records():
            self.log.detail("data: no records are held out, so the model is not evaluated")
            return training.without_evaluation()
        return training

    def _has_held_out_records(self) -> bool:
        return any(files.manifest.tokens(Split.HELD_OUT) for files in self.sources)

    def _setup_memory(self, training: Training, restored: RunMetadata | None) -> None:
        """Resolve the `Auto` settings and place the snapshots. This must happen before the model takes any memory."""
        env = self.env
        budget = measure_available_memory(self.device, env, training)
        saved = Passes.from_defaults(restored.defaults) if restored else None
        limit = saved if may_enlarge_passes(self.spec, training) and not env.has_lacked_memory else Passes()
        fitted, self.passes = fit_to_memory(
            training, self.sources, env, budget, partial(self._warn, "MemoryLow"), limit
        )
        self.training: Training = fitted
        if saved and (note := describe_shrunk_passes(fitted, saved)):
            self.log.info(f"memory: {note}")
        needed = budget.estimate(self.training, env.world_size)
        self.budget = budget
        with_full_rows = estimate_step(self.training, env.world_size, budget)
        self.estimated_memory_bytes = with_full_rows.device
        self._log_memory_estimate(with_full_rows)
        layout = budget.place_snapshots(needed)
        self.snapshot_buffers: int = BUFFERS
        if layout is None:
            return
        self.snapshot_buffers = layout.buffers
        host_bytes = budget.sum_host_bytes(with_full_rows) + layout.memory_bytes
        self.log.detail(
            f"host memory: about {format_bytes(host_bytes)} of {format_bytes(budget.host)} per rank, with {layout}"
        )
        if env.rank == 0 and (shortage := budget.describe_snapshot_shortage(needed)):
            self._warn(WarningReason.SNAPSHOT_MEMORY_LOW, shortage)
        if not layout.memory_bytes:
            with progress.phase(Phase.RESTORE):
                free_snapshot_memory(env, layout)
                torch.distributed.barrier()  # The other ranks of the pod may still be freeing memory.

    def _setup_data(self) -> None:
        training = self.training
        index_split = partial(
            TokenSplit,
            sources=self.sources,
            length=training.get_sequence_length(),
            overlong=training.data.overlong_records,
        )
        self.samples = self.data.index_samples(training)
        if self.validation is None:
            self.held_out = index_split(split=Split.HELD_OUT, required=training.eval.is_enabled)
        else:
            require_compatible_sources((*self.sources, *self.validation.sources), training.model)
            self.held_out = index_split(sources=self.validation.sources, split=Split.TRAIN)
            if self._has_held_out_records():
                self.log.info(
                    "data: eval.path replaces the held-out records, which are not used; see data.heldOutEvery"
                )
            overlong = describe_overlong_records(self.held_out.records, self.held_out.length)
            descriptions = (*self.validation.skipped_records, *self.validation.unused_columns, overlong)
            for description in filter(None, descriptions):
                self.log.info(f"validation data: {description}")
        if self.env.rank == 0:
            if self.env.restore is None:
                self.data.log_sample()
            for reason, message in self.data.list_warnings(self.samples):
                self._warn(reason, message)

    def _setup_evaluation(self) -> None:
        """Select the evaluation samples, and forget the best loss of the restored run if it was measured on other
        data."""
        training = self.training
        state = self.state
        self.evaluation = Evaluation(self.held_out, training, self.env, self.device)
        eval_data = compute_data_digest(self.validation.sources) if self.validation else ""
        if eval_data != state.eval_data:
            state.best_eval_loss = state.best_eval_step = state.best_checkpoint_loss = None
            state.eval_data = eval_data

    def _resolve_steps(self) -> None:
        """Convert `training.epochs` to steps, and report the total to the agent."""
        self.epoch = Epoch.from_split(self.samples, self.training)
        samples = self.epoch.samples
        steps = count_total_steps(
            self.training,
            self.epoch,
            micro_step_samples=self.stepper.samples_per_step(1),
            completed_steps=self.state.step,
            trained_samples=self.state.trained_samples,
        )
        self.training = self.training.with_steps(steps)
        self.progress.set_total_steps(steps)
        batch_size = self.stepper.samples_per_step(self._count_micro_steps())
        settings = describe_settings(self.training, batch_size)
        self.log.info(f"settings: {settings}")
        if self.env.rank == 0:
            self.sender.send(SettingsResolved(self.env.rank, settings))
        epoch_steps = math.ceil(samples / batch_size)
        self.progress.set_epoch(records=samples if self.epoch.has_records else 0, steps=epoch_steps)
        self.log.info(self.epoch.describe(batch_size) + describe_held_out(self.sources))
        if self.training.epochs is not None:
            self.log.detail(f"training.epochs = {self.training.epochs:g} ends at step {steps:,}")
            if self.env.rank == 0 and (warning := describe_short_run(self.training)):
                self._warn(WarningReason.WARMUP_TOO_LONG, warning)

    def _setup_model(self) -> None:
        model = self.training.model
        precision = choose_precision(self.training, self.device)
        self.is_resident = is_resident(self.device, self.env, self.training)
        # Loading pretrained weights is limited by storage speed, so it gets the restore timeout.
        phase = Phase.INIT if model.pretrained is None else Phase.RESTORE
        with progress.phase(phase):
            self.engine = build_engine(
                self.training, self.device, precision, self.pretrained, self.env.restore is None, self.is_resident
            )
        module = self.engine.module
        if self.pretrained is not None and (names := list_parameters_without_gradient(module)):
            self.log.detail(f"model: {len(names)} tensors can get no gradient, so they are frozen, such as {names[0]}")
        self.precision = get_effective_precision(precision, module)
        self.parameter_count, self.trainable_count = count_parameters(module)
        end_token = self.sources[0].manifest.end_token
        if self.training.document_masking:
            document_mask.isolate_documents(module, end_token)
            document_mask.require_isolation(module, self.device.torch, model, end_token)
        else:
            document_mask.join_documents(module)
        self.kernels = enable_kernels(module, self.training, self.device, self.precision.dtype)

    def _verify_frozen_weights(self, restored: RunMetadata | None) -> None:
        """Check that the frozen weights are those with which the checkpoint was written. Raises ConfigurationError."""
        self.frozen_digest = None
        if self.pretrained is None:
            return
        self.frozen_digest = compute_frozen_digest(self.engine.module, self.device.torch)
        source = self.spec.model.pretrained
        if restored is not None and not verify_frozen_digest(restored.frozen_digest, self.frozen_digest, source):
            self.log.info(f"model: the precision has changed, so {source} is not compared with the checkpoint")

    def _setup_stepper(self) -> None:
        balance = ExpertBalance(self.engine.module, self.training, self.device.torch)
        if self.pretrained is not None and find_biased_routers(self.engine.module):
            rate = balance.bias_update_rate
            effect = f"move by {rate:g} in each step" if rate else "stay fixed"
            self.log.detail(f"model: the published router biases {effect}; see training.model.biasUpdateRate")
        compute_timer = ComputeTimer(self.engine.module, self.device, self.env.world_size)
        speeds = None
        if self.training.rank_weights is not None and self.training.rank_weights.mode is RankWeightsMode.AUTO:
            with progress.phase(Phase.RESTORE):  # A later phase would signal that the checkpoint is loaded.
                speeds = measure_rank_speeds(self.engine.module, compute_timer, self.training, self.device)
        packer = Packer(
            self.samples,
            compute_rank_batch_sizes(self.training, self.env.world_size, speeds),
            shares_rows=self.training.document_masking,
            has_fixed_shape=self.precision.fp8,
        )
        self.stepper = Stepper(
            engine=self.engine,
            compute_timer=compute_timer,
            balance=balance,
            packer=packer,
            recomputation=Recomputation(self.engine.module, self.training, self.env.world_size, self.budget),
            training=self.training,
            env=self.env,
            device=self.device,
            progress=self.progress,
            stop_requested=self.stop_requested,
            vote_on_saves=self.checkpoints.vote,
        )

    def _setup_monitoring(self) -> None:
        self.anomaly_monitor = AnomalyMonitor(self.stepper, self.sender, self.log)
        self.usage = UsageMeter(self.engine.module, self.precision.dtype, self.device, self.env.world_size)
        self.profiler = Profiler(self.training.profile, self.env, self.device, self.sender, self.log)
        self.load_monitor: LoadMonitor | None = None
        queries = self.training.accumulation.prometheus
        warn = partial(self._warn, "LoadUnknown")
        if queries is not None and self.env.rank == 0:
            self.load_monitor = LoadMonitor(partial(read_prometheus_load, queries), warn)
        elif queries is None and self.training.accumulation.mode is AccumulationMode.DYNAMIC:
            self.load_monitor = LoadMonitor(partial(read_nvml_load, self.device.get_nvml_uuid()), warn)

    def _setup_checkpoints(self) -> None:
        adapter = self.pretrained.adapter if self.pretrained else None
        self.metadata = RunMetadata(
            compatibility_key=self.env.compatibility_key or build_compatibility_key(self.spec),
            data_digest=compute_data_digest(self.sources),
            sequence_length=self.training.get_sequence_length(),
            data_paths=tuple(self.data.locations),
            overrides_tokenizer=self.data.overrides_tokenizer,
            stop_token=self.data.stop_token,
            pretrained_revision=self.pretrained.revision if self.pretrained else None,
            adapter_revision=adapter.revision if adapter else None,
            frozen_digest=self.frozen_digest,
            prompt_format=self.training.data.prompt_format,
            export_claim=self.export.claim,
            # The samples and the model depend on these, so the run keeps them even if the job has written them.
            defaults=self.defaults
            | self.passes.to_defaults()
            | {OVERLONG_RECORDS: self.training.data.overlong_records, QUANTIZE: self.training.is_quantized},
        )
        self.checkpoints: CheckpointManager = CheckpointManager(
            self.env,
            self.training,
            self.engine,
            self.device,
            self.metadata,
            self.sender,
            self.log,
            self.snapshot_buffers,
            estimate_shard_bytes(self.trainable_count, self.env.world_size),
        )

    # --- Loop ---

    def _warm_up(self) -> None:
        """Enter the compile phase, whose timeout covers the first use of kernels, caches and connections."""
        self.device.empty_cache()
        self.progress.enter(Phase.COMPILE)
        # This evaluates at step 0, and catches up on an evaluation that a stop request skipped.
        if self._is_evaluation_due(final=False) and self.state.last_eval_step != self.state.step:
            self.evaluation.loss(self.engine.module, batches=1)
            self.evaluate()
            if self.env.restore is not None and self.checkpoints.is_new_best(self.state):
                update_best_checkpoint(self.state, self.env.restore)
        if self.precision.fp8 and self.device.benefits_from_compile:
            problem = compile_fp8(self.engine.module, self.device.torch)
            if problem:
                self.log.info(problem)

    def _is_evaluation_due(self, *, final: bool) -> bool:
        settings = self.training.eval
        if not settings.is_enabled:
            return False
        if settings.every_epochs is not None:
            return final or self._crosses_interval(settings.every_epochs)
        assert settings.every_steps is not None
        return final or self.state.step % settings.every_steps == 0

    def _crosses_interval(self, every_epochs: float) -> bool:
        return self.epoch.crosses_interval(every_epochs, self.state.trained_samples, self.last_batch_size)

    def _save_if_due(self, agreed: SaveVote, *, final: bool, stopping: bool) -> None:
        every_epochs = self.training.checkpoint_every_epochs
        scheduled = agreed.upload or bool(every_epochs and self._crosses_interval(every_epochs))
        scheduled = scheduled or self.checkpoints.can_upload_postponed()
        upload = scheduled or self.checkpoints.is_new_best(self.state)
        if not (upload or agreed.snapshot or self.checkpoints.is_due(self.state.step, final=final)):
            return
        with progress.phase(Phase.CHECKPOINT):
            # The final checkpoint never waits for another one, and could replace a best one that is not uploaded yet.
            must_wait = self.training.exports_best() and (final or self.checkpoints.is_new_best(self.state))
            if must_wait and not stopping:
                self.checkpoints.wait_for_upload(self.stop_requested)
            self.checkpoints.save(self.state, final=final, stopping=stopping, scheduled=scheduled)

    def _stop_early(self) -> None:
        """Handle a stop request. The checkpoint comes first, because the grace period is short."""
        self._save_if_due(SaveVote(), final=True, stopping=True)
        self.profiler.after_step(self.state.step, final=True)
        self.log.record("end", step=self.state.step, reason="stopped")
        self.log.info(f"stopped on request after step {self.state.step}")
        self.progress.enter(Phase.EXIT)

    def _finish(self) -> None:
        state = self.state
        if self.export.claim is not None:
            self.progress.enter(Phase.EXPORT)
        step = state.step
        if self.training.exports_best():
            step = self._load_best()
        self.export.run(self.engine, step, self.device, self.log)
        self.log.record("end", step=state.step, reason="complete", seconds=round(time.monotonic() - self.start_time, 3))
        summary = f"complete: {state.step} steps"
        if state.eval_loss is not None:
            summary += f", held-out loss {format_fp32(state.eval_loss)} (best at step {state.best_eval_step})"
        self.log.info(summary)
        self.progress.enter(Phase.EXIT)

    def _load_best(self) -> int:
        """Put the weights of the best checkpoint into the engine, and return its step."""
        state = self.state
        best = self.state.best_checkpoint
        step = state.step
        if best is not None and best.step != step:
            self.log.info(f"loading checkpoint {best.step}, which has the lowest held-out loss")
            step = self.checkpoints.load_best(best)
        if step != state.best_eval_step and self.env.rank == 0:
            message = f"The held-out loss was lowest at step {state.best_eval_step}, which has no checkpoint."
            if state.best_eval_step is None:
                message = "No evaluation had a finite loss."
            self._warn(WarningReason.BEST_CHECKPOINT_MISSING, f"{message} Step {step} is exported instead.")
        return step

    def _advance(self, cursor: int, batch_size: int) -> None:
        """Count a step that has used `batch_size` samples from `cursor`. A new epoch gets new random seeds."""
        state = self.state
        previous_epoch = self.order.epoch(state.consumed_samples)
        state.step += 1
        state.trained_samples += batch_size
        state.consumed_samples = cursor + batch_size
        self.last_batch_size = batch_size
        if self.order.epoch(state.consumed_samples) != previous_epoch:
            self._seed_epoch()

    def _seed_epoch(self) -> None:
        seed_everything(self.device, self.training.seed, self.order.epoch(self.state.consumed_samples), self.env.rank)

    def _count_micro_steps(self) -> int:
        """Return the number of micro-steps in the next optimizer step."""
        training = self.training
        return compute_micro_steps(
            training.get_micro_steps(), training.accumulation, self.state.step, self.state.dynamic_accumulation.factor
        )

    def _reduce_lr_on_plateau(self, loss: float) -> None:
        state = self.state
        previous_factor = state.reduce_on_plateau.factor
        state.reduce_on_plateau = observe_loss(
            self.training.learning_rate.reduce_on_plateau, state.reduce_on_plateau, loss
        )
        factor = state.reduce_on_plateau.factor
        if factor != previous_factor:
            self.log.record("lr-reduced", step=state.step, factor=factor)
            self.log.info(f"step {state.step}: the loss has plateaued; the learning rate factor is now {factor:.3g}")

    def _exchange_load(self) -> GpuLoad | None:
        """Return the job's GPU load, which is equal on all ranks, or None unless rank 0 has a new reading."""
        readers = 1 if self.training.accumulation.prometheus else self.env.world_size
        values = torch.zeros(readers, 2, device=self.device.torch)
        if self.load_monitor is not None:
            reading = self.load_monitor.take() if self.env.rank == 0 else self.load_monitor.latest
            values[self.env.rank] = torch.tensor(reading or (math.nan, math.nan))
        torch.distributed.all_reduce(values)
        return combine_loads([GpuLoad(*row) for row in values.tolist()])

    def _adjust_accumulation(self) -> None:
        state = self.state
        load = self._exchange_load()
        if load is None:
            return
        previous_factor = state.dynamic_accumulation.factor
        state.dynamic_accumulation = update_accumulation(state.dynamic_accumulation, load)
        if state.dynamic_accumulation.factor != previous_factor:
            count = self._count_micro_steps()
            self.log.record("accumulation", step=state.step, micro_steps=count, **load._asdict())
            self.log.info(
                f"step {state.step}: gradient accumulation is now {count} micro-steps (GPU utilization"
                f" {load.utilization_percent:.0f}%, free GPU memory {load.free_memory_percent:.0f}%)"
            )

    # --- Reporting ---

    def _warn(self, reason: str, message: str) -> None:
        self.sender.send(RankWarning(self.env.rank, reason, message))
        self.log.record("warning", reason=reason, message=message)
        self.log.info(f"warning: {message}")

    def _log_memory_estimate(self, memory: Estimate) -> None:
        training = self.training
        self.log.detail(
            f"memory: about {memory}, with {format_count(training.get_pass_rows(), 'row')} per pass,"
            f" micro-batch size {training.get_micro_batch_size()},"
            f" sequence length {training.get_sequence_length()}"
            f" and activationCheckpointing: {training.activation_checkpointing}"
            f" (full rows recompute {memory.recomputed_layers} of {training.model.dimensions().layers} layers)"
        )

    def _log_start(self) -> None:
        env = self.env
        step = self.state.step
        digests = reduce_digests(compute_state_digests(self.engine, ("parameters",)), self.device.torch)
        self.log.record(
            "start",
            step=step,
            steps=self.training.steps,
            restored=str(env.restore) if env.restore else None,
            world_size=env.world_size,
            parameters=self.parameter_count,
            trainable_parameters=self.trainable_count,
            engine=self.engine.name,
            precision=self.precision.name,
            device=self.device.name,
            transformers=transformers.__version__,
            estimated_memory_bytes=self.estimated_memory_bytes,
            peak_flops=self.usage.peak_flops,
            experts=self.engine.module.config._experts_implementation,
            kernels=self.kernels.enabled,
            data=self.metadata.data_digest,
            data_order=self.state.order_version,
            rank_batch_sizes=self.stepper.packer.rank_batch_sizes,
            parameters_digest=f"{digests['parameters']:016x}",
            seconds=round(time.monotonic() - self.start_time, 3),
        )
        origin = f"continues after step {step} ({env.restore})" if env.restore else "starts at step 0"
        ranks = format_count(env.world_size, f"{self.device.torch.type} rank")
        write = self.log.info if env.restore else self.log.detail
        write(f"attempt {env.attempt}: {self.parameter_count:,} parameters on {ranks}, {origin}")
        self.log.detail(f"engine: {self.engine.name}")
        if not self.is_resident and (note := describe_gathered_weights(self.training, env.world_size)):
            self.log.detail(f"engine: {note}")
        if self.trainable_count != self.parameter_count:
            kind = "adapter parameters" if self.training.lora else "parameters"
            self.log.detail(f"model: {self.trainable_count:,} {kind} are trained, and the rest is frozen")
        if quantized := count_quantized_weights(self.engine.module):
            self.log.detail(f"model: {quantized / self.parameter_count:.0%} of the frozen weights are held in 4 bits")
        profile = self.training.profile
        if profile is not None and profile.from_step <= step:
            self.log.info(
                "profiling is skipped:"
                f" training.profile.fromStep is {profile.from_step}, but step {step} is already complete"
            )
        if self.precision.warnings:  # The agent keeps one message for each reason.
            self._warn(WarningReason.PRECISION_UNAVAILABLE, " ".join(self.precision.warnings))
        if self.kernels.warnings:
            self._warn(WarningReason.KERNEL_UNAVAILABLE, " ".join(self.kernels.warnings))
        for note in self.training.deepspeed_config().notes:
            self.log.info(f"DeepSpeed configuration: {note}")

    def _report_step(self, result: StepResult, rates: LearningRates, seconds: float) -> None:
        step = self.state.step
        count = result.micro_steps
        tokens_per_second = result.layout.tokens / seconds
        self.progress.set_optimizer_metrics(rates.highest, result.gradient_norm)
        self.progress.step(
            step, loss=result.loss, tokens_per_second=tokens_per_second, skipped_steps=self.state.skipped_steps
        )
        self.progress.enter(Phase.STEP)
        measurements = self.usage.measure_step(tokens_per_second)
        if result.load is not None:
            measurements |= result.load._asdict()
        self.log.record(
            "step",
            step=step,
            loss=float(format_fp32(result.loss)),
            learning_rate=rates.highest,
            learning_rate_lowest=rates.lowest,
            micro_steps=count,
            recomputed_layers=result.recomputed_layers,
            positions=[part.positions for part in result.layout.list_micro_batches(self.env.rank)],
            gradient_norm=result.gradient_norm,
            applied=result.applied,
            tokens_per_second=round(tokens_per_second, 1),
            milliseconds=round(seconds * 1000, 3),
            data_milliseconds=round(result.data_seconds * 1000, 3),
            **measurements,
        )
        line = (
            f"step {step}/{self.training.steps} | loss {format_fp32(result.loss)} | lr {rates} |"
            f" grad norm {result.gradient_norm:.4f} | {tokens_per_second:,.0f} tokens/s | {seconds * 1000:.0f} ms"
        )
        if not result.applied:
            line += f" | SKIPPED: {result.verdict}"
        self.log.info(line)
        if self.env.rank == 0 and step % EXPERTS_EVERY_STEPS == 1:
            for router, tokens in self.stepper.balance.token_counts().items():
                self.log.record("experts", step=step, router=router, tokens=tokens)


def apply_spec_changes(
    state: TrainState,
    training: Training,
    weights: Sequence[int],
    skips: Sequence[Skip],
    samples_per_step: int,
    held_out_samples: int,
) -> None:
    """Update restored state for spec edits and rollbacks that happened after the checkpoint was written."""
    mixture = state.mixture.with_weights(weights, state.consumed_samples)
    is_far_noisier = samples_per_step * BATCH_SHRINK_LIMIT < state.samples_per_step
    if mixture != state.mixture or is_far_noisier:
        state.mixture = mixture
        state.guard = reset_spike_baseline(state.guard)
        state.reduce_on_plateau = reset_loss_history(state.reduce_on_plateau)
    state.samples_per_step = samples_per_step
    if state.eval_samples != held_out_samples:  # Losses on different samples are not comparable.
        state.best_eval_loss = state.best_eval_step = state.best_checkpoint_loss = None
    state.eval_samples = held_out_samples
    state.guard = apply_rollbacks(state.guard, skips, state.step)
    if training.learning_rate.reduce_on_plateau is None:
        state.reduce_on_plateau = PlateauState()


def compute_lr_factor(state: TrainState, training: Training, count: int) -> float:
    """Return the combined factor on the scheduled learning rate for a step of `count` micro-steps."""
    by_accumulation = compute_rate_factor(training.get_micro_steps(), training.accumulation, count)
    return state.guard.lr_factor * state.reduce_on_plateau.factor * by_accumulation
