"""Patches that run in a rank's process before training, to fake hardware or print internal state."""

import importlib
from pathlib import Path
from typing import Any


def with_fp16(*patches: Any) -> None:
    """Report fp16 support on any CPU, which then emulates it, and apply further patches."""
    import torch

    operators: Any = torch.ops.mkldnn
    operators._is_mkldnn_fp16_supported = lambda: True
    for patch in patches:
        patch()


def with_fp8(*patches: Any) -> None:
    """Report FP8 support on a CPU, remove the minimum layer size and apply further patches."""
    device: Any = importlib.import_module("ciuic_trainer.engine.device")
    device.Device.has_fp8 = property(lambda _: True)
    layers: Any = importlib.import_module("ciuic_trainer.model.precision")
    layers.SMALL_INPUT = layers.SMALL_OUTPUT = 0
    for patch in patches:
        patch()


def with_logits_limit(logits: int, *patches: Any) -> None:
    """Compute the loss in chunks of this many logits, and apply further patches."""
    estimate: Any = importlib.import_module("ciuic_api.training.memory_estimate")
    estimate.MAX_LOGITS_PER_CHUNK = logits
    for patch in patches:
        patch()


def with_varlen_attention(*patches: Any, ignore_boundaries: bool = False) -> None:
    """Emulate the GPU's variable-length attention kernel with one call per document, and apply further patches."""
    import torch

    def varlen_attn(
        query: Any, key: Any, value: Any, boundaries: Any, *_: Any, enable_gqa: bool, **options: Any
    ) -> Any:
        assert boundaries.dtype == torch.int32 and query.shape[2] == value.shape[2]
        left, right = options["window_size"]
        lengths = [len(query)] if ignore_boundaries else boundaries.diff().tolist()
        outputs = []
        for inputs in zip(
            *(tensor.transpose(0, 1).split(lengths, dim=1) for tensor in (query, key, value)), strict=True
        ):
            length = inputs[0].shape[1]
            mask = torch.ones(length, length, dtype=torch.bool).tril(right).triu(-left if left >= 0 else -length)
            outputs.append(
                torch.nn.functional.scaled_dot_product_attention(
                    inputs[0],
                    inputs[1],
                    inputs[2],
                    attn_mask=mask,
                    scale=options["scale"],
                    enable_gqa=enable_gqa,
                )
            )
        return torch.cat(outputs, dim=1).transpose(0, 1)

    kernels: Any = importlib.import_module("torch.nn.attention.varlen")
    kernels.varlen_attn = varlen_attn
    device: Any = importlib.import_module("ciuic_trainer.engine.device")
    device.Device.has_varlen_attention = property(lambda _: True)
    for patch in patches:
        patch()


def after_build(inspect_engine: Any) -> None:
    """Call `inspect_engine(engine)` as soon as the engine is built."""
    trainer: Any = importlib.import_module("ciuic_trainer.trainer")
    build = trainer.build_engine

    def build_engine(*arguments: Any) -> Any:
        engine = build(*arguments)
        inspect_engine(engine)
        return engine

    trainer.build_engine = build_engine


def print_state_bytes() -> None:
    """Print a STATE BYTES line with the size of all tensors that persist between steps."""

    def inspect_engine(engine: Any) -> None:
        optimizer = engine.wrapped.optimizer
        flats = optimizer.fp32_partitioned_groups_flat
        moments = [optimizer.optimizer.state[flat][moment] for flat in flats for moment in ("exp_avg", "exp_avg_sq")]
        buckets = [bucket.buffer for bucket in optimizer.ipg_buckets.values() if bucket.buffer is not None]
        weights = [parameter.ds_tensor for parameter in engine.module.parameters()]
        persistent = [*flats, *moments, *buckets, *weights, optimizer.grad_partitions_flat_buffer]
        gathered_bytes = sum(weight.ds_numel * weight.element_size() for weight in optimizer.persistent_parameters)
        print("\nSTATE BYTES", sum(tensor.nbytes for tensor in persistent) + gathered_bytes, flush=True)

    after_build(inspect_engine)


def print_experts_held() -> None:
    """Print an EXPERTS line with the number of experts per layer that this rank gathers."""

    def inspect_engine(engine: Any) -> None:
        shapes = [list(parameter.ds_shape) for name, parameter in engine.module.named_parameters() if "gate_up" in name]
        print("\nEXPERTS", *{experts for experts, *_ in shapes}, flush=True)

    after_build(inspect_engine)


def compare_with_pretrained(directory: Path) -> None:
    """Print SAME if the initial weights equal those that transformers loads from the directory, otherwise OTHER."""

    def inspect_engine(engine: Any) -> None:
        import torch
        from transformers import AutoModelForCausalLM

        expected = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32).state_dict()
        mismatched = []
        for name, parameter in engine.module.named_parameters():
            with engine.gathered(parameter):
                if not torch.equal(parameter.data, expected[name]):
                    mismatched.append(name)
        mismatched += [
            name
            for name, buffer in engine.module.named_buffers()
            if name in expected and not torch.equal(buffer, expected[name])
        ]
        print("\nOTHER" if mismatched else "\nSAME", *mismatched, flush=True)

    after_build(inspect_engine)


def print_bytes_read() -> None:
    """Print a READ line with the number of bytes of pretrained weights that this rank read."""
    files: Any = importlib.import_module("ciuic_trainer.model.weight_files")
    sizes: list[int] = []

    def counted(read: Any) -> Any:
        def counting(self: Any, pieces: Any) -> Any:
            for data in read(self, pieces):
                sizes.append(len(data))
                yield data

        return counting

    for kind in (files.LocalWeightFiles, files.RemoteWeightFiles):
        kind.read = counted(kind.read)
    after_build(lambda _engine: print("\nREAD", sum(sizes), flush=True))
