"""Tests training on two real ranks, including bitwise exact resumption after kills and stop requests."""

import math
import os
import re
import signal
from collections.abc import Iterator
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic.ipc import messages
from ciuic.protocol.records import STOPPED_EXIT_CODE, CheckpointId
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.learning_rate import compute_learning_rate, compute_warmup_steps, group_layers
from ciuic_api.training.spec import Training
from ciuic_api.wire.messages import PEER_FAILED_EXIT_CODE
from ciuic_store.snapshots.memory_tier import HEADER_BYTES
from ciuic_store.snapshots.shard_format import parse_shard
from ciuic_trainer.commands.tokenize import Options, tokenize
from tests.component.train.jobs import (
    FULL_STEPS,
    WORLD_SIZE,
    install_shards,
    read_shards,
    receive_all,
    shard_bytes,
    training,
)
from tests.support.processes.ranks import Attempt, Job, call, job
from tests.support.shards import open_verified
from tests.support.workloads.injections import inject_at_steps
from tools.processes.waiting import until


@pytest.fixture(scope="module")
def clean(
    context: ForkServerContext, data: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Job, Attempt]]:
    """Run an uninterrupted job as the baseline."""
    directory = tmp_path_factory.mktemp("clean")
    fields = training(data, trackers=["JsonLines", "TensorBoard"])
    with job(context, directory, fields, memory_every=10, checkpoint_every=FULL_STEPS) as running:
        attempt = running.start(1, log_dir=directory / "logs")
        assert attempt.wait() == (0, 0), attempt.outputs()
        yield running, attempt


def test_loss_decreases(clean: tuple[Job, Attempt]) -> None:
    losses = clean[1].losses()
    evaluations = clean[1].evaluations()
    assert losses[1] == pytest.approx(math.log(1024), abs=0.1), "the initial predictions are uniform"
    assert losses[1] - losses[FULL_STEPS] >= 1.0
    assert evaluations[0] - evaluations[FULL_STEPS] >= 1.0, "the held-out loss decreases too"
    assert sorted(evaluations) == [0, 20, FULL_STEPS]


def test_all_ranks_log_every_step_once(clean: tuple[Job, Attempt]) -> None:
    for rank in range(WORLD_SIZE):
        records = clean[1].records("step", rank)
        assert [record["step"] for record in records] == list(range(1, FULL_STEPS + 1))
        assert {(record["attempt"], record["rank"], record["applied"]) for record in records} == {(1, rank, True)}
    assert clean[1].losses(0) == clean[1].losses(1)


def test_learning_rate_is_the_schedule_times_all_factors(clean: tuple[Job, Attempt]) -> None:
    plan = clean[0].resolved.learning_rate
    layers = 3
    warmups = [compute_warmup_steps(plan, group, layers) for group in group_layers(plan, layers)]
    reductions = {record["step"]: record["factor"] for record in clean[1].records("lr-reduced")}
    plateau_factor = 1.0
    for record in clean[1].records("step"):
        step = record["step"]
        by_accumulation = math.sqrt(record["micro_steps"] / 2)
        planned = [compute_learning_rate(plan, step, FULL_STEPS, warmup) for warmup in warmups]
        expected = [rate * by_accumulation * plateau_factor for rate in (min(planned), max(planned))]
        assert [record["learning_rate_lowest"], record["learning_rate"]] == pytest.approx(expected), step
        plateau_factor = reductions.get(step, plateau_factor)
    assert plateau_factor < 1 and len({record["micro_steps"] for record in clean[1].records("step")}) == 3


def test_step_time_and_memory_are_logged(clean: tuple[Job, Attempt]) -> None:
    for rank in range(WORLD_SIZE):
        for record in clean[1].records("step", rank):
            assert 0 < record["data_milliseconds"] < record["milliseconds"]
            assert 100 * 2**20 < record["memory_bytes"] < 4 * 2**30
            assert "mfu" not in record, "a CPU has no known peak FLOP/s"


def test_expert_load_is_logged_periodically(clean: tuple[Job, Attempt]) -> None:
    records = clean[1].records("experts")
    first = clean[1].records("step")[0]
    assert [(record["step"], record["router"]) for record in records] == [
        (1, f"model.layers.{layer}.mlp.gate") for layer in (1, 2)
    ]
    loads = [record["tokens"] for record in records]
    assert [sum(load) for load in loads] == [2 * 2 * 4 * 64 * WORLD_SIZE] * 2, "two experts for each token"
    assert first["busiest_expert"] == pytest.approx(max(max(load) * len(load) / sum(load) for load in loads), abs=1e-3)
    assert first["idle_experts"] == sum(load.count(0) for load in loads)
    assert clean[1].records("experts", rank=1) == []


def test_tracker_files_are_written(clean: tuple[Job, Attempt]) -> None:
    logs = clean[0].directory / "logs"
    attempt = clean[1]
    for rank in range(WORLD_SIZE):
        name = f"rank-{rank:05d}.jsonl"
        assert (logs / name).read_text() == (attempt.directory / name).read_text()
    (event_file,) = logs.glob("**/*tfevents*")
    assert b"loss" in event_file.read_bytes()


def test_best_checkpoint_is_recorded(clean: tuple[Job, Attempt]) -> None:
    """The best checkpoint is the uploaded one with the lowest evaluation loss."""
    pinned, payload = open_verified(clean[0].tier(0), clean[0].newest())
    with pinned:
        assert parse_shard(payload).state["train"]["best_checkpoint"] == {"step": FULL_STEPS, "attempt": 1}


def test_rank_0_prints_one_line_per_step(clean: tuple[Job, Attempt]) -> None:
    lines = re.findall(r"^step (\d+)/40 \| loss (\S+) \| lr [^|]+ \| grad norm \S+ \| \S+ tokens/s \| \S+ ms$",
                       clean[1].output(0), re.MULTILINE)  # fmt: skip
    assert {int(step): float(loss) for step, loss in lines} == clean[1].losses()
    assert "step" not in clean[1].output(1)


def test_routing_bias_is_equal_on_all_ranks(clean: tuple[Job, Attempt]) -> None:
    biases = [shard_bytes(clean[0], rank, "buffer.model.layers.1.mlp.gate.e_score_correction_bias") for rank in (0, 1)]
    assert biases[0] == biases[1]
    assert any(memoryview(biases[0]).cast("f"))


def test_losses_are_identical_after_kill_stop_and_resume(
    clean: tuple[Job, Attempt], context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    with job(context, tmp_path, training(data), memory_every=10, checkpoint_every=1000) as running:
        pause = partial(inject_at_steps, {13: "stop"})
        killed = running.start(1, patch=pause)
        killed.wait_stopped()
        until(lambda: running.list_snapshots(1))
        killed.send(1, signal.SIGKILL)
        killed.send(0, signal.SIGCONT)
        codes = killed.wait()
        assert codes[1] == -signal.SIGKILL and codes[0] != 0, "the surviving rank must fail too"
        assert running.newest() == CheckpointId(10, 1)

        stopped = running.start(2, restore=running.newest(), patch=pause)
        stopped.wait_stopped()
        stopped.send(0, signal.SIGTERM)
        stopped.send(0, signal.SIGCONT)
        assert stopped.wait() == (STOPPED_EXIT_CODE, STOPPED_EXIT_CODE), stopped.outputs()
        last = max(stopped.losses())
        assert max(stopped.losses(1)) == last, "all ranks stop at the same step"
        for rank in (0, 1):
            newest = running.list_snapshots(rank)[0]
            assert (newest.checkpoint, newest.persist) == (CheckpointId(last, 2), True)

        simulate_download(running, CheckpointId(last, 2))
        resumed = running.start(3, restore=CheckpointId(last, 2))
        assert resumed.wait() == (0, 0), resumed.outputs()

    assert min(stopped.losses()) == 11 and min(resumed.losses()) == last + 1
    assert killed.losses() | stopped.losses() | resumed.losses() == clean[1].losses()
    reductions = {record["step"]: record["factor"] for record in clean[1].records("lr-reduced")}
    assert 10 < min(reductions) < last < max(reductions), "the rate must drop before and after the stop"
    parts = (killed, stopped, resumed)
    assert reductions == {r["step"]: r["factor"] for part in parts for r in part.records("lr-reduced")}
    assert killed.evaluations() | stopped.evaluations() | resumed.evaluations() == clean[1].evaluations()
    for name in ("parameters.0", "parameters.1", "exp_avg.0", "exp_avg_sq.0", "rng.torch"):
        for rank in (0, 1):
            assert shard_bytes(running, rank, name) == shard_bytes(clean[0], rank, name), name


@pytest.mark.suite("components")
def test_a_changed_schedule_regroups_the_parameters(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """A restore compares digests by parameter, so a moment in the wrong place ends the attempt."""
    with job(context, tmp_path, training(data, steps=4, learningRate={}), memory_every=4) as running:
        assert running.start(1).wait() == (0, 0)
        running.training = Training.model_validate(training(data, steps=6))
        regrouped = running.start(2, restore=CheckpointId(4, 1))
        assert regrouped.wait() == (0, 0), regrouped.outputs()
        assert sorted(regrouped.losses()) == [5, 6]
        rates = [(record["learning_rate_lowest"], record["learning_rate"]) for record in regrouped.records("step")]
        assert all(low < high for low, high in rates)


def lr_factor_without_plateau() -> float:
    """Return the learning rate factor of a job that resumes with reduceOnPlateau turned off."""
    from ciuic_trainer.checkpoints.state import TrainState
    from ciuic_trainer.optim.reduce_on_plateau import PlateauState
    from ciuic_trainer.trainer import apply_spec_changes, compute_lr_factor

    state = TrainState(step=9, reduce_on_plateau=PlateauState(factor=0.5))
    changed = Training(steps=99)
    apply_spec_changes(state, changed, (1,), skips=(), samples_per_step=8, held_out_samples=4)
    return compute_lr_factor(state, changed, changed.get_micro_steps())


def collect_best_losses() -> list[float | None]:
    """Return the best losses after resuming with the same and then a larger evaluation set."""
    from ciuic_trainer.checkpoints.state import TrainState
    from ciuic_trainer.trainer import apply_spec_changes

    best = CheckpointId(60, 1)
    state = TrainState(eval_samples=4, best_eval_loss=5.5, best_checkpoint_loss=5.5, best_checkpoint=best)
    results = []
    for samples in (4, 4, 8):
        apply_spec_changes(state, Training(steps=99), (1,), skips=(), samples_per_step=8, held_out_samples=samples)
        assert state.best_checkpoint == best
        results += [state.best_eval_loss, state.best_checkpoint_loss]
    return results


def test_best_loss_is_reset_when_the_evaluation_set_changes(context: ForkServerContext) -> None:
    assert call(context, collect_best_losses) == [5.5, 5.5, 5.5, 5.5, None, None]


def test_disabling_reduce_on_plateau_restores_the_scheduled_rate(context: ForkServerContext) -> None:
    assert call(context, lr_factor_without_plateau) == 1.0


def collect_source_positions() -> list[tuple[int, ...]]:
    """Change the source weights.

    Return the source positions before, after and twelve samples later, and the baseline size.
    """
    from ciuic_trainer.checkpoints.state import TrainState
    from ciuic_trainer.data.mixture import Mixture
    from ciuic_trainer.optim.guards import GuardState
    from ciuic_trainer.trainer import apply_spec_changes

    state = TrainState(
        consumed_samples=60,
        mixture=Mixture(weights=(2, 1), consumed_per_source=(0, 0)),
        guard=GuardState(losses=(2.0, 2.1)),
    )
    before = state.mixture.consumed_before(60)
    sources = [{"path": "/data/a"}, {"path": "/data/b", "weight": 3}]
    apply_spec_changes(
        state,
        Training.model_validate({"steps": 99, "data": {"sources": sources}}),
        (1, 3),
        (),
        samples_per_step=8,
        held_out_samples=4,
    )
    return [before, state.mixture.consumed_before(60), state.mixture.consumed_before(72), (len(state.guard.losses),)]


def test_sources_keep_their_positions_when_weights_change(context: ForkServerContext) -> None:
    assert call(context, collect_source_positions) == [(40, 20), (40, 20), (43, 29), (0,)]


def corrupt_moment(shard: memoryview) -> None:
    moments = parse_shard(shard).data("exp_avg.0").cast("f")
    moments[0] += 1


def test_checkpoint_of_other_data_is_rejected(
    clean: tuple[Job, Attempt], context: ForkServerContext, tmp_path: Path
) -> None:
    (tmp_path / "text").write_text("Other words.\n" * 5000)
    tokenize([tmp_path / "text"], tmp_path / "tokens", Options(vocabulary=512, document_lines=8, held_out_every=10))
    newest = clean[0].newest()
    with job(context, tmp_path, training(tmp_path / "tokens")) as running:
        install_shards(running, newest, read_shards(clean[0], newest))
        refused = running.start(2, restore=newest, compatibility_key=build_compatibility_key(clean[0].training))
        assert refused.wait() == (78, 78), "no other attempt could restore it"
    assert "the checkpoint is incompatible: the digest of training.data is " in refused.output(0)


def test_only_the_rank_with_a_damaged_shard_reports_it(
    clean: tuple[Job, Attempt], context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    """The report prevents restoring the same shard again.

    The other ranks send none, because their nodes are healthy.
    """
    newest = clean[0].newest()
    payloads = read_shards(clean[0], newest)
    corrupt_moment(memoryview(payloads[1]))
    with job(context, tmp_path, training(data)) as running:
        install_shards(running, newest, payloads)
        refused = running.start(2, restore=newest, compatibility_key=build_compatibility_key(clean[0].training))
        receiver = messages.bind(refused.directory / "messages")
        assert refused.wait() == (PEER_FAILED_EXIT_CODE, 1), refused.outputs()
        reports = [report for report in receive_all(receiver) if isinstance(report, messages.RestoreFailed)]
    assert [(report.rank, report.failure.checkpoint) for report in reports] == [(1, newest)]
    assert "the checkpoint shard of another rank differs from what was saved" in refused.output(0)
    assert "differ from what was saved, although the shard's checksum is valid" in refused.output(1)


def test_shard_with_a_corrupt_header_is_reported_as_a_corrupt_copy(
    clean: tuple[Job, Attempt], context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    """The trainer reads the header before the verification has ended, and must not fail with an error of its own."""
    newest = clean[0].newest()
    with job(context, tmp_path, training(data)) as running:
        install_shards(running, newest, read_shards(clean[0], newest))
        for rank in range(WORLD_SIZE):
            with running.tier(rank).list_buffer_files()[0].open("r+b") as file:
                os.pwrite(file.fileno(), b"?", HEADER_BYTES + 8)
        refused = running.start(2, restore=newest)
        assert refused.wait() == (1, 1), refused.outputs()
        assert running.list_snapshots(0) == []
    assert "fails its checksum; the job restarts from another copy" in refused.output(0)


def simulate_download(running: Job, checkpoint: CheckpointId) -> None:
    """Move the shards into new, empty memory tiers."""
    payloads = read_shards(running, checkpoint)
    for rank in range(WORLD_SIZE):
        running.tier_directory(rank).rename(running.directory / f"lost-{rank}")
    install_shards(running, checkpoint, payloads)
