"""What tests put into a rank to see inside of it. Called in the rank's process, before it begins."""

import importlib
from pathlib import Path
from typing import Any


def with_fp16(*then: Any) -> None:
    """A CPU is taken for one that has it: slower ones compute it all the same."""
    import torch

    operators: Any = torch.ops.mkldnn
    operators._is_mkldnn_fp16_supported = lambda: True
    for patch in then:
        patch()


def with_fp8(*then: Any) -> None:
    """A CPU is taken for a device that has it, and no layer for too small."""
    device: Any = importlib.import_module("ciuic_trainer.train.base.device")
    device.Device.has_fp8 = property(lambda _: True)
    layers: Any = importlib.import_module("ciuic_trainer.train.model.linear_precision")
    layers.SMALL_INPUT = layers.SMALL_OUTPUT = 0
    for patch in then:
        patch()


def after_build(look: Any) -> None:
    """`look(engine)`, as soon as there is one."""
    loop: Any = importlib.import_module("ciuic_trainer.train.trainer")
    build = loop.build_engine

    def build_engine(*arguments: Any) -> Any:
        engine = build(*arguments)
        look(engine)
        return engine

    loop.build_engine = build_engine


def print_state_bytes() -> None:
    """STATE BYTES: of everything that stays from step to step."""

    def look(engine: Any) -> None:
        optimizer = engine.wrapped.optimizer
        flats = optimizer.fp32_partitioned_groups_flat
        moments = [optimizer.optimizer.state[flat][moment] for flat in flats for moment in ("exp_avg", "exp_avg_sq")]
        buckets = [bucket.buffer for bucket in optimizer.ipg_buckets.values() if bucket.buffer is not None]
        weights = [parameter.ds_tensor for parameter in engine.module.parameters()]
        kept = [*flats, *moments, *buckets, *weights, optimizer.grad_partitions_flat_buffer]
        whole = sum(weight.ds_numel * weight.element_size() for weight in optimizer.persistent_parameters)
        print("\nSTATE BYTES", sum(tensor.nbytes for tensor in kept) + whole, flush=True)

    after_build(look)


def print_experts_held() -> None:
    """EXPERTS: how many of a layer this rank gathers."""

    def look(engine: Any) -> None:
        shapes = [list(parameter.ds_shape) for name, parameter in engine.module.named_parameters() if "gate_up" in name]
        print("\nEXPERTS", *{experts for experts, *_ in shapes}, flush=True)

    after_build(look)


def compare_with_pretrained(folder: Path) -> None:
    """SAME or OTHER: the weights before the first step, and those that transformers loads from the folder."""

    def look(engine: Any) -> None:
        import deepspeed
        import torch
        from transformers import AutoModelForCausalLM

        theirs = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).state_dict()
        other = []
        for name, parameter in engine.module.named_parameters():
            with deepspeed.zero.GatheredParameters([parameter]):
                if not torch.equal(parameter.data, theirs[name]):
                    other.append(name)
        other += [
            name
            for name, buffer in engine.module.named_buffers()
            if name in theirs and not torch.equal(buffer, theirs[name])
        ]
        print("\nOTHER" if other else "\nSAME", *other, flush=True)

    after_build(look)


def print_bytes_read() -> None:
    """READ: of files with weights to begin with, by this rank."""
    files: Any = importlib.import_module("ciuic_trainer.train.model.weight_files")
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
