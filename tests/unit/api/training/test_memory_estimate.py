"""Tests the per-rank memory estimate and its error messages. Component tests compare it with real allocations."""

from dataclasses import replace
from typing import Any

import pytest

from ciuic_api.training.defaults import FORMER_DEFAULTS
from ciuic_api.training.memory_estimate import (
    GIB,
    MemoryBudget,
    estimate_memory,
    estimate_step,
    find_memory_error,
    find_memory_warning,
    find_model_size_error,
    resolve_auto_sizes,
)
from ciuic_api.training.model import Model
from ciuic_api.training.snapshot_layout import SnapshotSpace
from ciuic_api.training.spec import Training
from tools.recipes import CONFIGS

SMALL_CONFIG = {
    "vocab_size": 256,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
}


def training(**fields: Any) -> Training:
    lite = {"steps": 1, "model": {"preset": "DeepSeek-V2-Lite"}, "sequenceLength": 4096, "microBatchSize": 4}
    return Training.model_validate(lite | fields).resolve(2)


def make_budget(device: float, host: int = 1000) -> MemoryBudget:
    """Build a memory budget from sizes in GiB."""
    return MemoryBudget(host=host * GIB, device=int(device * GIB))


def test_state_is_divided_by_the_ranks_and_activations_are_not() -> None:
    few, many = (estimate_memory(training(), ranks, cpu=False) for ranks in (8, 64))
    assert few.optimizer == pytest.approx(8 * many.optimizer) == pytest.approx(12 * 15.7e9 / 8, rel=0.01)
    assert few.activations == many.activations


WITH_WINDOW = {"model": {"config": SMALL_CONFIG | {"model_type": "mistral", "sliding_window": 4096}}}


@pytest.mark.parametrize(
    ("fields", "dense_mask", "has_mask"),
    [
        ({}, True, False),
        ({"model": {"config": SMALL_CONFIG | {"model_type": "mistral", "sliding_window": 32768}}}, True, False),
        ({"model": {"config": SMALL_CONFIG | {"model_type": "gemma2"}}}, True, True),
        (WITH_WINDOW, True, True),
        (WITH_WINDOW, False, False),
        (WITH_WINDOW | {"deterministic": True}, False, True),
        (WITH_WINDOW | {"documentMasking": False}, True, False),
    ],
)
def test_window_or_unknown_model_needs_a_mask_without_varlen_attention(
    fields: dict[str, Any], dense_mask: bool, has_mask: bool
) -> None:
    """Both cases have the same number of tokens, so only the mask differs."""
    short, long = (
        estimate_memory(
            training(microBatchSize=samples, sequenceLength=length, **fields), 8, cpu=False, dense_mask=dense_mask
        )
        for samples, length in ((4, 8192), (1, 32768))
    )
    assert long.device - short.device == has_mask * 3 * (32768**2 - 4 * 8192**2)


@pytest.mark.parametrize("ranks", [8, 64])
def test_7b_model_with_32k_tokens_fits_80_gb(ranks: int) -> None:
    config = {"model_type": "qwen2", "vocab_size": 152064, "hidden_size": 3584, "num_hidden_layers": 28}
    config |= {"intermediate_size": 18944, "num_attention_heads": 28, "num_key_value_heads": 4}
    fields = training(model={"config": config}, sequenceLength=32768, microBatchSize=1)
    assert find_memory_warning(fields, ranks, make_budget(50)) is None


@pytest.mark.parametrize(
    ("base", "config", "extra_bytes"),
    [
        ({}, {"zero_optimization": {"zero_hpz_partition_size": 8}}, 2 * 15.7e9 / 8),
        ({"zero_optimization": {"stage": 2}}, {"zero_optimization": {"stage": 1}}, 4 * 15.7e9),
        ({}, {"communication_data_type": "bf16"}, -2 * (2e8 + 2 * 64 * 1408 * 2048)),
    ],
)
def test_communication_settings_change_the_estimate(
    base: dict[str, Any], config: dict[str, Any], extra_bytes: float
) -> None:
    before, after = (
        estimate_memory(training(deepspeed=c, accumulation={"steps": 2}), 64, cpu=False) for c in (base, config)
    )
    assert after.device - before.device == pytest.approx(extra_bytes, rel=0.01)


def test_estimate_uses_the_largest_rank_batch() -> None:
    even, uneven = (
        estimate_memory(training(microBatchSize=samples, **weights), 2, cpu=False)
        for samples, weights in ((6, {}), (4, {"rankWeights": {"values": [3, 1]}}))
    )
    assert even == uneven


def test_offload_moves_optimizer_state_to_the_host() -> None:
    on_device, host, disk = (
        estimate_memory(
            training(deepspeed={"zero_optimization": {"offload_optimizer": {"device": device}}}), 8, cpu=False
        )
        for device in ("none", "cpu", "nvme")
    )
    assert host.optimizer == host.gradients == on_device.on_host == on_device.on_disk == host.on_disk == 0
    assert on_device.device - host.device == on_device.optimizer + on_device.gradients == disk.on_disk
    assert (host.on_host, disk.on_host) == (disk.on_disk + on_device.gradients, on_device.gradients)


def test_below_stage_3_each_rank_has_all_weights() -> None:
    two = training(deepspeed={"zero_optimization": {"stage": 2}})
    gathered, whole = (estimate_memory(fields, 8, cpu=False) for fields in (training(), two))
    assert whole.weights - gathered.weights == pytest.approx(2 * 15.7e9, rel=0.01)
    assert (whole.optimizer, whole.gradients) == (gathered.optimizer, gathered.gradients)
    assert " with stage: 3 in training.deepspeed.zero_optimization or " in (
        find_memory_warning(two, 8, make_budget(70)) or ""
    )
    both = "with stage: 3, offload_optimizer: {device: cpu} in training.deepspeed.zero_optimization"
    assert both in (find_memory_warning(two, 8, make_budget(40)) or "")


def test_with_expert_parallelism_a_rank_gathers_its_share_of_the_experts() -> None:
    v3 = {"model": {"preset": "DeepSeek-V3"}, "microBatchSize": 1}
    whole, shared = (estimate_memory(training(expertParallel=size, **v3), 512, cpu=False) for size in (1, 8))
    experts = 2 * 2 * 256 * 3 * 7168 * 2048  # Includes their gradients.
    assert whole.gathered - shared.gathered == experts * 7 // 8
    assert whole.optimizer == shared.optimizer


def test_error_suggests_settings_that_fit() -> None:
    assert find_memory_warning(training(), 64, make_budget(80)) is None
    error_text = find_memory_warning(training(), 8, make_budget(40)) or ""
    assert "can safely use 36 GiB of device memory. If it fails, it should fit with " in error_text
    assert "offload_optimizer: {device: cpu}" in error_text and " or 16 GPUs instead of 8" in error_text
    assert "hardware with more memory" in (find_memory_warning(training(), 2, make_budget(1)) or "")


def test_offloaded_state_must_fit_in_host_memory() -> None:
    """15.7 billion parameters on 8 ranks: 36.6 GiB of each rank are offloaded."""
    offloads = training(deepspeed={"zero_optimization": {"offload_optimizer": {"device": "cpu"}}})
    assert find_memory_warning(offloads, 8, make_budget(40, host=37)) is None
    error_text = find_memory_error(offloads, 8, make_budget(40, host=36)) or ""
    assert "; on the host 36.57 GiB, but each rank has only 36 GiB of host memory; it should fit with " in error_text
    assert (
        "offload_optimizer: {device: nvme, nvme_path: /cache}" in error_text
        and " or 16 GPUs instead of 8" in error_text
    )
    assert "no offload in training.deepspeed" in (find_memory_warning(offloads, 8, make_budget(80, host=36)) or "")
    both = find_memory_error(offloads, 8, make_budget(3, host=36)) or ""
    assert ", but each rank has only 3 GiB of device memory and 36 GiB of host memory; " in both


def test_offload_is_suggested_only_if_the_host_has_enough_memory() -> None:
    assert "{device: cpu}" in (find_memory_warning(training(), 8, make_budget(40, host=37)) or "")
    assert "{device: cpu}" not in (find_memory_warning(training(), 8, make_budget(40, host=36)) or "")


@pytest.mark.parametrize("cpu", [True, False])
def test_only_the_weights_and_the_optimizer_can_refuse_a_job(cpu: bool) -> None:
    def build_budget(size: int) -> MemoryBudget:
        return MemoryBudget(host=size, device=None if cpu else size, device_in_use=GIB)

    needed = estimate_memory(training(), 8, cpu=cpu)
    state = needed.weights + needed.optimizer
    assert find_memory_error(training(), 8, build_budget(state - 1))
    assert find_memory_error(training(), 8, build_budget(state)) is None
    warning = find_memory_warning(training(), 8, build_budget(needed.device))
    assert warning and f"16 {'ranks' if cpu else 'GPUs'} instead of 8" in warning and ("offload" in warning) is not cpu


def test_warning_and_auto_start_from_the_free_memory() -> None:
    idle = make_budget(80)
    busy = replace(idle, device_in_use=70 * GIB)
    assert find_memory_warning(training(), 16, busy) and not find_memory_warning(training(), 16, idle)
    auto = training(microBatchSize="Auto", accumulation={"steps": 8})
    assert [resolve_auto_sizes(auto, 16, budget, 4096).micro_batch_size for budget in (idle, busy)] == [8, 1]


def test_error_suggests_a_shorter_sequence_length() -> None:
    error_text = find_memory_warning(training(sequenceLength=131072), 64, make_budget(40)) or ""
    assert "it should fit with a microBatchSize of 1 and a sequenceLength of 65536" in error_text


@pytest.mark.parametrize(("gibibytes", "batch_size"), [(1, 1), (26, 1), (36, 6), (50, 12), (80, 24)])
def test_auto_micro_batch_size_fits_the_memory(gibibytes: int, batch_size: int) -> None:
    requested = training(microBatchSize="Auto", accumulation={"steps": 24}, eval={"batches": 3})
    resolved = resolve_auto_sizes(requested, 16, make_budget(gibibytes), longest=10**6)
    assert resolved.micro_batch_size == batch_size
    assert (resolved.accumulation.steps, resolved.eval.batches) == (24 // batch_size, 3 * 24 // batch_size)
    assert resolve_auto_sizes(resolved, 16, make_budget(1), longest=10**6) is resolved, "explicit sizes are unchanged"


LLAMA = {"model_type": "llama", "vocab_size": 32000, "hidden_size": 4096, "num_hidden_layers": 32}
LLAMA |= {"intermediate_size": 11008, "num_attention_heads": 32, "num_key_value_heads": 32}


@pytest.mark.parametrize(
    ("model", "longest", "gibibytes", "length"),
    [
        ({"preset": "DeepSeek-V2-Lite"}, 10**6, 80, 4096),
        ({"preset": "DeepSeek-V2-Lite"}, 10**6, 24.3, 2048),
        ({"preset": "DeepSeek-V2-Lite"}, 10**6, 1, 512),
        ({"preset": "DeepSeek-V2-Lite"}, 3000, 80, 2048),
        ({"preset": "DeepSeek-V2-Lite"}, 300, 80, 256),
        ({"config": LLAMA | {"max_position_embeddings": 32768}}, 10**6, 24, 16384),
        ({"config": LLAMA | {"max_position_embeddings": 1000}}, 10**6, 80, 512),
        ({"config": LLAMA}, 10**6, 80, 4096),
    ],
)
def test_auto_sequence_length_is_the_longest_that_fits(
    model: dict[str, Any], longest: int, gibibytes: float, length: int
) -> None:
    requested = training(model=model, sequenceLength="Auto", microBatchSize="Auto", accumulation={"steps": 8})
    resolved = resolve_auto_sizes(requested, 16, make_budget(gibibytes), longest)
    assert resolved.sequence_length == length


def build_32b(**fields: Any) -> Training:
    config = LLAMA | {"hidden_size": 5120, "num_hidden_layers": 64}
    model = Model.model_validate({"config": config}).with_counts(32_760_000_000)
    offload = {"zero_optimization": {"offload_optimizer": {"device": "cpu"}}}
    return training(model=model, microBatchSize=1, deepspeed=offload, **fields)


def build_pod_budget(host_gib: int, disk_gib: int = 0, **space: Any) -> MemoryBudget:
    """Build the budget of a rank in a pod with 8 GPUs."""
    snapshots = SnapshotSpace(disk_bytes=disk_gib * GIB // 8, **space)
    return MemoryBudget(host=host_gib * GIB // 8, device=79 * GIB, snapshots=snapshots)


@pytest.mark.parametrize(
    ("budget", "layout", "cause"),
    [
        (build_pod_budget(2048), "3 snapshot buffers in memory", None),
        (build_pod_budget(1536, 4096), "2 snapshot buffers in memory", None),
        (build_pod_budget(2048, volume_bytes=100 * GIB), "2 snapshot buffers in memory", None),
        (build_pod_budget(2048, 4096, has_peer=True), "3 snapshot buffers on disk", None),
        (build_pod_budget(1024, 2048), "3 snapshot buffers on disk", None),
        (build_pod_budget(1024, 800), "2 snapshot buffers on disk", None),
        (build_pod_budget(1024, 400), "no snapshots", "free, allows 50 GiB"),
        (build_pod_budget(2048, 400, volume_bytes=1), "no snapshots", "enlarge /dev/shm"),
        (build_pod_budget(1800, margin_bytes=22 * GIB), "2 snapshot buffers in memory", None),
    ],
)
def test_snapshots_take_the_best_layout_that_fits(budget: MemoryBudget, layout: str, cause: str | None) -> None:
    """Training needs 610 GiB of host memory, and one snapshot 366 GiB."""
    needed = budget.estimate(build_32b(), 8)
    assert find_memory_warning(build_32b(), 8, budget) is None
    assert str(budget.place_snapshots(needed)).startswith(layout)
    notice = budget.describe_snapshot_shortage(needed)
    assert notice is None if cause is None else cause in (notice or "") and layout in (notice or "")


def test_state_follows_the_trainable_parameters() -> None:
    full, lora = (estimate_memory(fields, 8, cpu=False) for fields in (build_32b(), build_32b(lora={})))
    assert lora.weights == full.weights
    assert lora.on_host < full.on_host / 20 and lora.shard < full.shard / 20


def test_large_moe_models_need_expert_parallelism() -> None:
    error_text = find_model_size_error(training(model={"preset": "DeepSeek-V3"}), 512) or ""
    assert error_text.startswith(
        "training.model has 671 billion parameters: above 30 billion, it needs expert parallelism"
    )
    assert find_model_size_error(training(model={"preset": "DeepSeek-V3"}, expertParallel=8), 512) is None
    assert (
        find_model_size_error(training(model={"preset": "DeepSeek-V3", "config": {"num_hidden_layers": 4}}), 512)
        is None
    )
    assert find_model_size_error(training(), 8) is None


@pytest.mark.parametrize(
    ("fields", "device", "expected"),
    [
        ({"activationCheckpointing": "Auto"}, 96, "Disabled"),
        ({"activationCheckpointing": "Auto"}, 40, "Always"),
        ({"activationCheckpointing": "Auto", "microBatchSize": 2, "rankWeights": {"mode": "Auto"}}, 999, "Always"),
        ({"activationCheckpointing": "Disabled"}, 40, "Disabled"),
        ({}, 999, "Disabled"),
        ({}, 80, "Disabled"),
        ({}, 40, "Always"),
        ({"deepspeed": {"zero_optimization": {"stage": 2}}}, 60, "Auto"),
        ({"activationCheckpointing": "Always"}, 999, "Always"),
        ({"accumulation": {"mode": "Dynamic"}}, 999, "Always"),
        ({"model": {"config": SMALL_CONFIG | {"model_type": "llama"}}}, 999, "Disabled"),
        ({"model": {"config": SMALL_CONFIG | {"model_type": "gemma2"}}}, 999, "Always"),
    ],
)
def test_auto_turns_checkpointing_off_if_memory_allows(
    fields: dict[str, Any], device: int, expected: str | None
) -> None:
    resolved = resolve_auto_sizes(training(**{"microBatchSize": 1} | fields), 64, make_budget(device), 4096)
    assert resolved.activation_checkpointing == expected


def plan_lora(budget: MemoryBudget, world_size: int = 1, model_type: str = "qwen2", **fields: Any) -> Training:
    name = "deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B"
    job = Training.model_validate({"model": {"pretrained": name}, "data": {"path": "/data"}, "lora": {}} | fields)
    model = job.model.with_stored_config(CONFIGS[name] | {"model_type": model_type}).with_counts(1_777_088_000)
    return resolve_auto_sizes(job.model_copy(update={"model": model}).resolve(world_size), world_size, budget, 4096)


def test_step_recomputes_the_fewest_layers_that_leave_the_margin() -> None:
    budget = make_budget(12)
    job = plan_lora(budget)
    steps = [estimate_step(job, 1, budget, tokens) for tokens in (1024, 2560, 4096)]
    assert 0 == steps[0].recomputed_layers < steps[1].recomputed_layers < steps[2].recomputed_layers < 28
    assert all(step.device <= 0.9 * 12 * GIB < step.device + step.kept_layer for step in steps[1:])
    assert estimate_step(job, 1, budget) == steps[2]
    assert estimate_step(job, 1, make_budget(4)).recomputed_layers == 28


@pytest.mark.parametrize(
    "changes",
    [
        {"world_size": 2},
        {"deepspeed": {"zero_optimization": {"stage": 3, "offload_param": {"device": "cpu"}}}},
        {"activationCheckpointing": "Auto", "accumulation": {"mode": "Dynamic"}},
        {"activationCheckpointing": "Auto", "model_type": "gemma2"},
    ],
    ids=["partitioned", "offloaded", "dynamic", "unknown"],
)
def test_other_jobs_recompute_all_layers_or_none(changes: dict[str, Any]) -> None:
    choices = [plan_lora(make_budget(size), **changes).activation_checkpointing for size in (12, 40)]
    assert choices == ["Always", "Disabled"]


def test_cpu_keeps_activations_only_in_free_memory_next_to_the_snapshots() -> None:
    idle = MemoryBudget(host=48 * GIB)
    busy = replace(idle, host_in_use=24 * GIB)
    saving = replace(busy, snapshots=SnapshotSpace())
    counts = [
        estimate_step(plan_lora(budget, lora={"rank": 64}), 1, budget).recomputed_layers
        for budget in (replace(idle, host=64 * GIB), busy, saving)
    ]
    assert 0 == counts[0] < counts[1] < counts[2] < 28


def test_stored_run_keeps_recomputing() -> None:
    unresolved = Training.model_validate({"steps": 1})
    stored = unresolved.resolve(2, unresolved.get_defaults() | FORMER_DEFAULTS)
    assert resolve_auto_sizes(stored, 2, make_budget(999), 4096).activation_checkpointing == "Always"


@pytest.mark.parametrize("device", [24, 80, 999])
def test_auto_checkpointing_does_not_change_the_automatic_sizes(device: int) -> None:
    sizes = {"microBatchSize": "Auto", "sequenceLength": "Auto", "accumulation": {"steps": 8}}
    auto, always = (
        resolve_auto_sizes(training(activationCheckpointing=value, **sizes), 64, make_budget(device), 4096)
        for value in ("Auto", "Always")
    )
    assert (auto.micro_batch_size, auto.sequence_length) == (always.micro_batch_size, always.sequence_length)


def test_checkpointing_is_suggested_if_the_job_does_not_fit_without_it() -> None:
    message = find_memory_warning(training(activationCheckpointing="Disabled", microBatchSize=1), 64, make_budget(40))
    assert message and "it should fit with activationCheckpointing: Auto" in message


def describe_7b(**fields: Any) -> Training:
    name = "deepseek-ai/DeepSeek-R1-Distill-Qwen-7B"
    training = Training.model_validate({"model": {"pretrained": name}, "data": {"path": "/data"}} | fields).resolve(1)
    return training.model_copy(update={"model": training.model.with_stored_config(CONFIGS[name])})


def test_advice_names_qlora_first_or_the_programs_that_hold_the_gpu() -> None:
    small = MemoryBudget(host=2**35, device=12 * 10**9, device_in_use=2**28)
    for training in (describe_7b(), describe_7b(lora={})):
        assert "it should fit with QLoRA (--qlora" in (find_memory_error(training, 1, small) or "")
    assert find_memory_warning(describe_7b(lora={"quantize": True}), 1, small) is None
    busy = MemoryBudget(host=2**35, device=24 * 10**9, device_in_use=16 * 2**30)
    advice = find_memory_warning(describe_7b(lora={}), 1, busy) or ""
    assert "fit with a free GPU (other programs hold about 15 GiB" in advice and "CUDA_VISIBLE_DEVICES" in advice
