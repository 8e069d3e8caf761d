"""The training of one rank, top to bottom: device, data, engine, restore, steps, end. Called by __main__.

Everything that decides what happens next is equal on all ranks: the step, the cursor, the summed loss, the request to
stop. So every rank makes the same collectives in the same order.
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

from ciuic_api.accumulation import AccumulationMode, micro_steps, rate_factor
from ciuic_api.contract import contract
from ciuic_api.lineage import Skip
from ciuic_api.memory_estimate import estimate
from ciuic_api.protocol import RemarkReason
from ciuic_api.training import Training
from ciuic_trainer.shared.messages import Record, Sender
from ciuic_trainer.shared.progress import Phase, ProgressWriter
from ciuic_trainer.shared.rank_env import RankEnv
from ciuic_trainer.shared.shard_format import RunMetadata

from . import documents
from .agreement import require
from .annealing import Annealing, measured_anew, observe
from .checkpoint import Checkpoints
from .data import Split, TokenSplit
from .device import Device, join, open_device, seed_everything
from .device_speed import speeds_of_ranks
from .digest import whole
from .engine import build_engine
from .errors import ConfigurationError
from .evaluate import Evaluation, is_better
from .expert_balance import ExpertBalance
from .fitting import fit
from .groups import Rates, set_rates
from .guards import gone_back, passed, with_other_data
from .linear_precision import compile_fp8, in_use
from .load import Load, LoadWatch, after
from .log import Log, exact
from .norm_gate import NormGate
from .order import sample_order
from .own_work import OwnWork
from .partition import whole_shape
from .precision import choose
from .profiling import Profiler
from .shards import digest, open_sources
from .shares import shares
from .state import TrainState, digests
from .step import Stepper, StepResult
from .usage import Usage
from .watch import Watch
from .weight_files import open_weights

EXPERTS_EVERY_STEPS = 100
"""From one record of every expert's load to the next. For DeepSeek-V3 it has 15,000 numbers."""
NOISIER = 8
"""With so many times fewer samples in a step, losses and norms of the steps before are no measure."""


def train(env: RankEnv, training: Training, stop_requested: Callable[[], bool]) -> bool:
    """Trains to the last step (True), or until asked to stop, with a last checkpoint (False)."""
    progress = ProgressWriter(env.progress_file, env.attempt)
    sender = Sender(env.messages_socket)
    log = Log(env, os.environ, sys.stdout, training.log_files)
    started = time.monotonic()

    def remark(reason: str, message: str) -> None:
        sender.send(Record(env.rank, reason, message))
        log.record("remark", reason=reason, message=message)
        log.say(message)

    # -- device, data, engine -----------------------------------------------------------------------------------------

    device = open_device(env, deterministic=training.deterministic)
    outline = training.model.outline()
    with progress.within(Phase.DATA):
        sources = open_sources(training.data, outline.vocabulary_size, env)
    join(env, device)
    training = fit(training, sources, env, device)
    length = training.tokens_of_sample()
    at_once = f"{training.samples_at_once()} samples of {length} tokens at once"
    log.say(f"memory: about {estimate(training, env.world_size, cpu=device.is_cpu)}, with {at_once}")
    samples = TokenSplit(sources, Split.TRAIN, length, progress=progress)
    every = training.eval.every_steps
    held_out = TokenSplit(sources, Split.HELD_OUT, length, needed=every > 0, progress=progress)
    precision = choose(training, device)
    # weights from a folder take as long as its storage does, as a checkpoint would
    with progress.within(Phase.INIT if training.model.pretrained is None else Phase.RESTORE):
        weights = open_weights(training.model.pretrained, env)
        engine = build_engine(training, device, precision, weights, env.restore is None)
    precision = in_use(precision, engine.module)
    parameters = sum(math.prod(whole_shape(parameter)) for parameter in engine.module.parameters())
    if parameters > outline.parameters:
        raise ConfigurationError(
            f"training.model.parameters is {outline.parameters}, but the model of config has {parameters}; write that"
        )
    end_token = sources[0].manifest.end_token
    documents.separate(engine.module, end_token)
    documents.require_separate(engine, training.model, end_token)
    balance = ExpertBalance(engine.module, training, device.torch)
    gate = NormGate(engine, device.torch)
    own_work, speeds = OwnWork(engine, device), None
    if training.measure_ranks:
        with progress.within(Phase.RESTORE):  # the shard is not loaded yet
            speeds = speeds_of_ranks(engine, own_work, training, device)
    divided = shares(training, env.world_size, speeds)
    stepper = Stepper(
        engine, gate, own_work, balance, samples, divided, training, env, device, progress, stop_requested
    )
    evaluation = Evaluation(held_out, training.seed, training.eval.batches, training.samples_at_once(), env, device)
    run = RunMetadata(
        compatibility_key=env.contract or contract(training),
        data_digest=digest(sources),
        sequence_length=length,
        data_paths=tuple(training.data.paths()),
    )
    watch = Watch(stepper, sender, log)
    usage = Usage(training, precision.dtype, device, env.world_size)
    profiler = Profiler(training.profile, env, device, sender, progress, log)
    checkpoints = Checkpoints(env, training, engine, device, run, sender, progress, log)

    loads = None
    if training.accumulation.prometheus is not None and env.rank == 0:
        loads = LoadWatch(training.accumulation.prometheus, lambda text: remark("LoadUnknown", text))

    # -- restore ------------------------------------------------------------------------------------------------------

    state, has_generators = TrainState(), False
    if env.restore is not None:
        with progress.within(Phase.RESTORE):
            state, has_generators = checkpoints.restore(env.restore)
            progress.restored(state.step)
    follow_changes(state, training, env.skips, stepper.samples_per_step(training.micro_steps()), evaluation.samples)
    order = sample_order(samples.sizes, training.seed, state.mixture)
    if not has_generators:
        seed_everything(device, training.seed, order.epoch(state.consumed_samples), env.rank)
    require(engine, state, training, device)
    log.record(
        "start",
        step=state.step,
        steps=training.steps,
        restored=str(env.restore) if env.restore else None,
        world_size=env.world_size,
        parameters=parameters,
        precision=precision.name,
        peak_flops=usage.peak_flops,
        experts=engine.model_config._experts_implementation,
        data=run.data_digest,
        samples_of_ranks=divided,
        parameters_digest=f"{whole(digests(engine), device.torch)['parameters']:016x}",
        seconds=round(time.monotonic() - started, 3),
    )
    log.say(
        f"attempt {env.attempt}: {parameters:,} parameters on {env.world_size} {device.torch.type} ranks"
        + (f", continues after step {state.step} ({env.restore})" if env.restore else ", starts at step 0")
    )
    if training.profile is not None and training.profile.from_step <= state.step:
        log.say(f"no profile: training.profile.fromStep is {training.profile.from_step}, and step {state.step} is done")
    for sentence in precision.remarks:
        remark(RemarkReason.PRECISION_UNAVAILABLE, sentence)

    # -- steps --------------------------------------------------------------------------------------------------------

    def evaluate() -> None:
        with progress.within(Phase.EVAL):
            loss = evaluation.loss(engine)
            device.empty_cache()
        state.eval_loss, state.evaluated_at = loss, state.step
        if is_better(loss, state.best_eval_loss):
            state.best_eval_loss, state.best_eval_step = loss, state.step
        progress.eval_loss(loss)
        log.record("eval", step=state.step, loss=float(exact(loss)), best_step=state.best_eval_step)
        log.say(f"eval {state.step}/{training.steps} | held-out loss {exact(loss)}")

    device.empty_cache()
    progress.enter(Phase.COMPILE)  # what comes first warms up kernels, caches and connections
    if every and state.step % every == 0 and state.evaluated_at != state.step:  # at first, and what a stop has left out
        evaluation.loss(engine, batches=1)
        evaluate()
    if precision.fp8 and device.is_compiled_for and (why := compile_fp8(engine.module, device.torch)):
        log.say(why)
    while state.step < training.steps:
        profiler.before(state.step + 1)
        began = time.monotonic()
        count = micro_steps(training.micro_steps(), training.accumulation, state.step, state.load.factor)
        rates = set_rates(engine, training, state.step + 1, factor_on_rates(state, training, count))
        before, samples_of_step = state.consumed_samples, stepper.samples_per_step(count)
        order = replace(order, blacklist=frozenset(state.guard.blacklist))
        state.guard, cursor = passed(state.guard, before, samples_of_step)
        result = stepper.make(order, cursor, count, partial(watch.judge, state.guard))
        seconds = time.monotonic() - began

        state.step += 1
        state.consumed_samples = cursor + samples_of_step
        state.skipped_steps += not result.applied
        if order.epoch(state.consumed_samples) != order.epoch(before):
            seed_everything(device, training.seed, order.epoch(state.consumed_samples), env.rank)
        anneal(state, training, result, log)
        if training.accumulation.mode is AccumulationMode.DYNAMIC:
            follow_load(state, training, loads.take() if loads is not None else None, device, log)
        speed = stepper.tokens_per_step(count) / seconds
        progress.step(state.step, loss=result.loss, tokens_per_second=speed, skipped_steps=state.skipped_steps)
        progress.enter(Phase.STEP)
        tell_step(log, state.step, training.steps, count, rates, result, speed, seconds, usage.of_step(speed))
        if env.rank == 0 and state.step % EXPERTS_EVERY_STEPS == 1:
            for router, tokens in balance.tokens().items():
                log.record("experts", step=state.step, router=router, tokens=tokens)
        state.guard = watch.after(state, order, cursor, result)

        complete = state.step == training.steps
        stopped = result.stop and not complete
        if not stopped:  # whoever asks for a stop gives it seconds: they are for the checkpoint
            if every and (complete or state.step % every == 0):
                evaluate()
            profiler.after(state.step, final=complete)
        if checkpoints.due(state.step, final=complete or stopped):
            with progress.within(Phase.CHECKPOINT):
                checkpoints.save(state, final=complete or stopped, stopping=result.stop)
        if stopped:
            profiler.after(state.step, final=True)
            log.record("end", step=state.step, reason="stopped")
            log.say(f"stopped as asked after step {state.step}")
            progress.enter(Phase.EXIT)
            return False

    log.record("end", step=state.step, reason="complete", seconds=round(time.monotonic() - started, 3))
    log.say(f"complete: {state.step} steps, held-out loss {state.eval_loss} (best at step {state.best_eval_step})")
    progress.enter(Phase.EXIT)
    return True


def follow_changes(
    state: TrainState, training: Training, skips: Sequence[Skip], samples_per_step: int, held_out_samples: int
) -> None:
    """What has become another since the checkpoint was made: fields of a suspended job, samples that are left out."""
    mixture = state.mixture.changed(training.data.weights(), state.consumed_samples)
    is_far_noisier = samples_per_step * NOISIER < state.samples_per_step
    if mixture != state.mixture or is_far_noisier:
        state.mixture, state.guard = mixture, with_other_data(state.guard)
        state.annealing = measured_anew(state.annealing)
    state.samples_per_step = samples_per_step
    if state.held_out_samples not in (0, held_out_samples):  # losses of others are no measure for those to come
        state.best_eval_loss = state.best_eval_step = state.best_checkpoint_loss = None
    state.held_out_samples = held_out_samples
    state.guard = gone_back(state.guard, skips, state.step)
    if training.learning_rate.adaptive is None:
        state.annealing = Annealing()


def factor_on_rates(state: TrainState, training: Training, count: int) -> float:
    """Of all controllers, for a step of `count` micro-steps."""
    by_accumulation = rate_factor(training.micro_steps(), training.accumulation, count)
    return state.guard.rate_factor * state.annealing.factor * by_accumulation


def tell_step(
    log: Log,
    step: int,
    steps: int,
    count: int,
    rates: Rates,
    result: StepResult,
    speed: float,
    seconds: float,
    used: dict[str, float],
) -> None:
    """`speed` in tokens per second."""
    log.record(
        "step",
        step=step,
        loss=float(exact(result.loss)),
        learning_rate=rates.highest,
        learning_rate_lowest=rates.lowest,
        micro_steps=count,
        gradient_norm=result.gradient_norm,
        applied=result.applied,
        tokens_per_second=round(speed, 1),
        milliseconds=round(seconds * 1000, 3),
        data_milliseconds=round(result.data_seconds * 1000, 3),
        **used,
        **(result.load._asdict() if result.load is not None else {}),
    )
    log.say(
        f"step {step}/{steps} | loss {exact(result.loss)} | lr {rates} | grad norm {result.gradient_norm:.4f} |"
        f" {speed:,.0f} tokens/s | {seconds * 1000:.0f} ms"
        + ("" if result.applied else f" | SKIPPED: {result.verdict}")
    )


def anneal(state: TrainState, training: Training, result: StepResult, log: Log) -> None:
    before = state.annealing
    if result.applied:
        state.annealing = observe(training.learning_rate.adaptive, before, result.loss)
    if state.annealing.factor != before.factor:
        log.record("annealed", step=state.step, factor=state.annealing.factor)
        log.say(f"step {state.step}: the loss has stopped falling, later rates times {state.annealing.factor:.3g}")


def follow_load(state: TrainState, training: Training, read: Load | None, device: Device, log: Log) -> None:
    """`read` by rank 0, which tells the others: all of them compute the same number of micro-steps from it."""
    told = torch.tensor(read or (math.nan, math.nan), device=device.torch)
    torch.distributed.broadcast(told, 0)
    if bool(told.isnan().any()):
        return
    base, load, before = training.micro_steps(), Load(*told.tolist()), state.load
    state.load = after(before, load)
    if state.load.factor != before.factor:
        count = micro_steps(base, training.accumulation, state.step, state.load.factor)
        log.record("accumulation", step=state.step, micro_steps=count, **load._asdict())
        log.say(
            f"step {state.step}: later steps have {count} micro-steps (the GPUs compute"
            f" {load.utilization_percent:.0f} % of the time, {load.free_memory_percent:.0f} % of their memory is free)"
        )
