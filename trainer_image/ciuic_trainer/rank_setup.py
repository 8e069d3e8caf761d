"""Sets up a rank's accelerator, process group, random seeds and thread count.

A vendor's PyTorch plugin is imported only when the job uses that vendor.
"""

import importlib
import os
import random
import re
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
import psutil
import torch
import torch.distributed
import torch.utils.deterministic

from ciuic.ipc import processes
from ciuic.ipc.rank_env import RankEnv
from ciuic.system import cgroup_memory
from ciuic.system.cgroup_cpu import count_usable_cpus
from ciuic_api.installation import INSTALL_FOR_CUDA_12, INSTALL_FOR_DRIVER
from ciuic_api.training.memory_estimate import MemoryBudget, estimate_file_bytes, uses_resident_engine
from ciuic_api.training.snapshot_layout import SnapshotSpace
from ciuic_api.training.spec import Training
from ciuic_store.snapshots.disk import measure_disk_room
from ciuic_trainer.engine.device import Device, find_vendor
from ciuic_trainer.errors import ConfigurationError, ResourceError
from ciuic_trainer.kernels.varlen_attention import has_kernel
from ciuic_trainer.model.precision import choose_precision

COLLECTIVE_TIMEOUT = timedelta(hours=3)
"""The collective timeout is a last resort for unmonitored ranks. The watchdog detects hangs earlier, within 90
minutes."""
NODE_MEMORY_FRACTION = 0.9
"""Snapshots fill the node's memory only up to this share, so that the kubelet does not evict a pod that has no
limit."""
_ARCHITECTURE = re.compile(r"(sm|compute)_(\d+)(\d)")


def is_resident(device: Device, env: RankEnv, training: Training) -> bool:
    """Return whether a job uses the resident engine on this device, whose precision may fall back to fp16."""
    is_fp16 = choose_precision(training, device).dtype == torch.float16
    return uses_resident_engine(training, env.full_world_size, is_fp16=is_fp16)


def measure_available_memory(device: Device, env: RankEnv, training: Training) -> MemoryBudget:
    """Return the host, device and disk bytes available per rank, as the minimum over all ranks.

    All ranks must call this.
    """
    capacity = cgroup_memory.measure_capacity_bytes(env.memory_limit_bytes)
    node = psutil.virtual_memory()
    host = capacity // env.local_world_size
    safe = min(host, int(NODE_MEMORY_FRACTION * node.total) // env.local_world_size)
    host_free = max(0, min(node.available, capacity - cgroup_memory.read_memory_stats().used_bytes))
    host_free //= env.local_world_size
    file_bytes = estimate_file_bytes(training, env.world_size) * env.local_world_size
    room_bytes = measure_disk_room(
        env.snapshot_disk_dir, env.disk_limit_bytes, file_bytes, margin_fraction=env.disk_margin_fraction
    )
    disk = room_bytes // env.local_world_size
    free, total = (0, 0) if device.is_cpu else device.module.mem_get_info()
    minimum_bytes = torch.tensor([host, safe, host_free, free, total, disk], device=device.torch)
    torch.distributed.all_reduce(minimum_bytes, op=torch.distributed.ReduceOp.MIN)
    on_host, safe, host_free, free, total, on_disk = minimum_bytes.tolist()
    snapshots = None
    if env.saves_state:
        volume_bytes = env.memory_tier_bytes // env.local_world_size if env.memory_tier_bytes else None
        snapshots = SnapshotSpace(
            has_peer=env.memory_peers > 0, volume_bytes=volume_bytes, disk_bytes=on_disk, margin_bytes=on_host - safe
        )
    return MemoryBudget(
        host=on_host,
        host_in_use=on_host - host_free,
        device=None if device.is_cpu else total,
        device_in_use=total - free,
        dense_mask=not (device.has_varlen_attention and has_kernel()),
        is_resident=is_resident(device, env, training),
        snapshots=snapshots,
    )


DETERMINISTIC_ENV = {"CUBLAS_WORKSPACE_CONFIG": ":4096:8", "NCCL_ALGO": "Ring", "HCCL_DETERMINISTIC": "true"}
"""These variables make vendor libraries deterministic. They are read on first use and never override the user's
values."""


def open_device(env: RankEnv, *, deterministic: bool) -> Device:
    """Select and configure this rank's device, or raise ConfigurationError.

    CPUs always use deterministic algorithms.
    """
    vendor = find_vendor(env)
    os.environ["DS_ACCELERATOR"] = vendor.device  # Otherwise DeepSpeed guesses and logs a warning.
    if vendor.plugin is not None:
        importlib.import_module(vendor.plugin)
    if deterministic or vendor.device == "cpu":
        make_deterministic()
    module = torch.get_device_module(vendor.device)
    if not module.is_available():
        if env.is_local:
            raise ConfigurationError(
                f"PyTorch {torch.__version__} cannot use the {vendor.device} device; install the build for your driver"
                f" with `{INSTALL_FOR_DRIVER}`, or train on the CPU with --gpus 0"
            )
        raise ResourceError(f"accelerator {env.accelerator!r}: this pod has no {vendor.device} device")
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS") or max(1, count_usable_cpus() // env.local_world_size)))
    if vendor.device == "cpu":
        os.environ.setdefault("LOCAL_SIZE", str(env.local_world_size))  # DeepSpeed would start numactl every step
        return Device(torch.device("cpu"), module, vendor.backend)
    module.set_device(env.local_rank)
    device = Device(torch.device(vendor.device, env.local_rank), module, vendor.backend)
    require_kernels(device, is_local=env.is_local)
    return device


def report_gpu(env: RankEnv, device: Device) -> None:
    """Tell the agent of a local run which NVIDIA GPU to watch. CUDA puts the fastest GPU first, and NVML does not."""
    if not env.is_local or device.torch.type != "cuda" or torch.version.cuda is None:
        return
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    entry = visible.split(",")[env.local_rank].strip() if visible else ""
    gpu = entry if entry.startswith("MIG-") else device.get_nvml_uuid()
    with suppress(OSError):  # Training does not depend on it.
        processes.publish(env.attempt_dir, worker=processes.Worker(local_rank=env.local_rank), gpus=(gpu,))


def require_kernels(device: Device, *, is_local: bool) -> None:
    """Raise ConfigurationError if this build of PyTorch has no code for an NVIDIA GPU."""
    if device.torch.type != "cuda" or torch.version.cuda is None:
        return
    major, minor = device.module.get_device_capability(device.torch)
    matches = filter(None, map(_ARCHITECTURE.match, device.module.get_arch_list()))
    built = [(match[1], (int(match[2]), int(match[3]))) for match in matches]
    # A binary runs on later GPUs of its generation, and PTX on all later ones.
    if not built or any(first <= (major, minor) and (kind == "compute" or first[0] == major) for kind, first in built):
        return
    if (major, minor) < min(first for _, first in built):
        remedy = f"install an older one with `{INSTALL_FOR_CUDA_12}`" if is_local else "use an image built for CUDA 12"
    else:
        remedy = f"install a newer one with `{INSTALL_FOR_DRIVER}`" if is_local else "use an image with a newer one"
    raise ConfigurationError(
        f"PyTorch {torch.__version__} has no code for the {device.name} (compute capability {major}.{minor}); {remedy}"
    )


def make_deterministic() -> None:
    """Enable bitwise reproducibility. An operation without a deterministic implementation then raises an error."""
    for name, value in DETERMINISTIC_ENV.items():
        os.environ.setdefault(name, value)
    torch.use_deterministic_algorithms(True)
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
    torch.backends.cudnn.benchmark = False


def join_process_group(env: RankEnv, device: Device) -> None:
    """Join the default process group, and set the default timeout for the groups that DeepSpeed creates later."""
    groups: Any = torch.distributed.distributed_c10d
    groups.default_pg_timeout = groups.default_pg_nccl_timeout = COLLECTIVE_TIMEOUT
    torchrun_hosts_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    store = torch.distributed.TCPStore(  # type: ignore[attr-defined]
        env.master_addr,
        env.master_port,
        env.world_size,
        is_master=env.rank == 0 and not torchrun_hosts_store,
        timeout=COLLECTIVE_TIMEOUT,
        master_listen_fd=env.rendezvous_fd,
    )
    torch.distributed.init_process_group(
        device.backend, store=store, rank=env.rank, world_size=env.world_size, timeout=COLLECTIVE_TIMEOUT
    )


def seed_everything(device: Device, seed: int, epoch: int, rank: int) -> None:
    """Seed all random number generators for an epoch. Data order and weight initialization do not use them."""
    mixed = int(np.random.SeedSequence((seed, epoch, rank)).generate_state(1)[0])
    random.seed(mixed)
    np.random.seed(mixed)
    torch.manual_seed(mixed)
    if not device.is_cpu:
        device.module.manual_seed(mixed)
