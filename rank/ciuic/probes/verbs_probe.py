"""A script that registers memory on RDMA devices: `python verbs_probe.py BYTES DEVICE...`.

It runs in the Python of the job's image, so that it loads the same libibverbs and providers as NCCL. It prints a JSON
object. `registrations` maps each device that the library supports to an errno value, which is 0 on success, and
`has_net_plugin` says whether NCCL will find its default network plugin.
"""

from __future__ import annotations

import errno
import json
import mmap
import sys
from ctypes import CDLL, POINTER, addressof, byref, c_char, c_char_p, c_int, c_size_t, c_void_p, get_errno

ACCESS_FLAGS = 0b1
"""This allows only local writes. Some EFA adapters refuse remote access, and NCCL works on them without it."""
NET_PLUGINS = ("libnccl-net.so", "librccl-net.so")
SIGNATURES: dict[str, tuple[type, list[type]]] = {
    "ibv_get_device_list": (POINTER(c_void_p), [POINTER(c_int)]),
    "ibv_get_device_name": (c_char_p, [c_void_p]),
    "ibv_open_device": (c_void_p, [c_void_p]),
    "ibv_alloc_pd": (c_void_p, [c_void_p]),
    "ibv_reg_mr": (c_void_p, [c_void_p, c_void_p, c_size_t, c_int]),
    "ibv_dereg_mr": (c_int, [c_void_p]),
}


def probe_devices(size_bytes: int, names: list[str]) -> dict[str, int]:
    """Return the result of registering memory on each named device. Without libibverbs, the result is empty."""
    try:
        verbs = CDLL("libibverbs.so.1", use_errno=True)
    except OSError:
        return {}
    for name, signature in SIGNATURES.items():
        function = getattr(verbs, name)
        function.restype, function.argtypes = signature
    count = c_int()
    devices = verbs.ibv_get_device_list(byref(count))
    by_name = {verbs.ibv_get_device_name(device).decode(): device for device in devices[: count.value]}
    memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE)
    return {name: _register_memory(verbs, by_name[name], memory) for name in names if name in by_name}


def _register_memory(verbs: CDLL, device: int, memory: mmap.mmap) -> int:
    context = verbs.ibv_open_device(device)
    domain = context and verbs.ibv_alloc_pd(context)
    region = domain and verbs.ibv_reg_mr(domain, addressof(c_char.from_buffer(memory)), len(memory), ACCESS_FLAGS)
    if not region:
        return get_errno() or errno.EIO
    verbs.ibv_dereg_mr(region)
    return 0


def has_library(name: str) -> bool:
    """Return whether the dynamic linker finds a library. It may need others that only PyTorch loads, such as CUDA's."""
    try:
        CDLL(name)
    except OSError as error:
        return not str(error).startswith(f"{name}: cannot open shared object file")
    return True


if __name__ == "__main__":
    registrations = probe_devices(int(sys.argv[1]), sys.argv[2:])
    print(json.dumps({"registrations": registrations, "has_net_plugin": any(map(has_library, NET_PLUGINS))}))
