"""What the ranks of an attempt are started with: command, environment, files. Used by `runtime`."""

import json
import logging
import random
import socket
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from ciuic_api.accelerators import parse_vendor
from ciuic_api.wire.agent_config import ENV as CONFIG_ENV
from ciuic_api.wire.agent_config import REDACT_ENV_PREFIX, STORE_KEYS, STORE_KEYS_ENV, AgentConfig
from ciuic_api.wire.messages import Directive
from ciuic_trainer.checkpointing.memory_tier import MemoryTier
from ciuic_trainer.ipc import fault_injection, flight_recorder, progress
from ciuic_trainer.ipc.rank_env import RankEnv
from ciuic_trainer.system.cgroup_cpu import count_usable_cpus

from .fork_client import ONE_THREAD, TRAINER_MODULES, ForkServer, plan_preload
from .script_imports import Preload

log = logging.getLogger(__name__)

CREDENTIALS = frozenset({STORE_KEYS_ENV, *STORE_KEYS})
"""Of the checkpoint store. A job without one keeps its own."""
PORTS = range(20000, 30000)
"""Below what Linux gives to outgoing connections (32768) and to NodePorts (30000)."""
TRIED_PORTS = 100
MOST_RANKS = 65535
"""That may wait for the first one; the kernel has a limit of its own."""


@dataclass(frozen=True)
class RankStart:
    number: int
    command: tuple[str, ...]
    environ: Mapping[str, str]
    progress_file: Path


class Launch:
    def __init__(self, config: AgentConfig, environ: Mapping[str, str], memory: Path, scratch: Path) -> None:
        self._config = config
        self._environ = environ
        self._memory = memory
        self._scratch = scratch
        self.socket_path = scratch / "messages.sock"
        self.log_folder = scratch / "logs"
        self.evidence_folder = scratch / "evidence"
        self.log_files: list[str] = (config.training or {}).get("trackers", [])
        self._listener: socket.socket | None = None
        self._logged_preload: Preload | None = None
        scratch.mkdir(parents=True, exist_ok=True)

    @property
    def address(self) -> str:
        """At which other pods reach this one."""
        return self._environ.get("CIUIC_POD_IP") or "127.0.0.1"

    @property
    def world_size(self) -> int:
        return self._config.nodes * self._config.ranks_per_node

    def tiers(self, slot: int) -> dict[int, MemoryTier]:
        """The memory tier of each rank of the slot."""
        return {
            number: MemoryTier(self._memory / f"rank-{number:05d}", number, self.world_size)
            for number in self._numbers(slot)
        }

    def copies(self, slot: int) -> dict[int, MemoryTier]:
        """The same of another slot, of whose shards this pod keeps copies: one that is whole, and one that comes."""
        folder = self._memory / "neighbour"
        return {
            number: MemoryTier(folder / f"rank-{number:05d}", number, self.world_size, max_buffers=2)
            for number in self._numbers(slot)
        }

    def _numbers(self, slot: int) -> range:
        first = slot * self._config.ranks_per_node
        return range(first, first + self._config.ranks_per_node)

    def rendezvous(self) -> str:
        """Address of this pod and a port where ranks meet, should it be slot 0.

        For the trainer's it listens from now on: torch looks again only half a second later, or a whole one, where nobody does,
        and some rank is always there before the first. A script listens itself. Not at a port that the system may give to an
        outgoing connection before that.
        """
        self.leave_listener()
        family = socket.AF_INET6 if ":" in self.address else socket.AF_INET
        for port in random.sample(PORTS, TRIED_PORTS):
            listener = socket.socket(family)
            try:
                listener.bind(("", port))
                listener.listen(MOST_RANKS)
            except OSError:
                listener.close()
                continue
            if self._config.training is not None:
                self._listener = listener
            else:
                listener.close()
            return f"{self.address}:{port}"
        raise OSError(f"of {TRIED_PORTS} ports between {PORTS[0]} and {PORTS[-1]} none is free")

    def listener_at(self, rendezvous: str) -> int | None:
        """The descriptor of what listens there. An earlier life of this agent may have chosen another port."""
        if self._listener is None or not rendezvous.endswith(f":{self._listener.getsockname()[1]}"):
            return None
        return self._listener.fileno()

    def leave_listener(self) -> None:
        """To rank 0, or to nobody."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None

    def ranks(self, directive: Directive) -> list[RankStart]:
        """Writes the files that ranks read, and says how to start them."""
        folder = self.folder(directive.attempt)
        folder.mkdir(parents=True, exist_ok=True)
        training = None
        if self._config.training is not None:
            training = folder / "training.json"
            training.write_text(json.dumps(self._config.training))
        skips = next((link.skips for link in directive.lineage if link.attempt == directive.attempt), ())
        address, _, port = directive.rendezvous.rpartition(":")
        self.data_folder(directive.attempt).mkdir(exist_ok=True)
        base = self.environ()
        starts = []
        for local in range(self._config.ranks_per_node):
            number = directive.slot * self._config.ranks_per_node + local
            record = folder / f"progress-{number:05d}"
            progress.create(record)
            if training is not None:
                progress.ProgressWriter(record, directive.attempt)  # so that one stuck in its imports stands still
            rank = RankEnv(
                rank=number,
                world_size=self.world_size,
                local_rank=local,
                local_world_size=self._config.ranks_per_node,
                node_rank=directive.slot,
                master_addr=address,
                master_port=int(port),
                attempt=directive.attempt,
                progress_file=record,
                messages_socket=self.socket_path,
                memory_tier_dir=self._memory / f"rank-{number:05d}",
                memory_tier_bytes=self._config.memory_tier_bytes,
                training_file=training,
                restore=directive.restore.checkpoint if directive.restore else None,
                skips=skips,
                checkpoint_every_steps=self._config.checkpoint_every_steps,
                memory_every_steps=self._config.memory_every_steps,
                accelerator=self._config.accelerator,
                compatibility_key=self._config.compatibility_key,
                job=f"{self._config.namespace}/{self._config.job}",
                grace_seconds=self._config.grace_seconds,
                data_dir=self.data_folder(directive.attempt),
                log_dir=self.log_folder / f"attempt-{directive.attempt}",
            )
            environ = (
                base | rank.to_environ() | {flight_recorder.ENV: str(self.collectives_file(directive.attempt, number))}
            )
            if self._config.chaos:
                environ[fault_injection.ENV] = str(fault_injection.get_pid_file(folder, number))
            starts.append(RankStart(number, self._command(), environ, record))
        return starts

    def collectives_file(self, attempt: int, rank: int) -> Path:
        """What the rank answers into when it is asked which collectives it has called."""
        return self.folder(attempt) / f"collectives-{rank:05d}"

    def data_folder(self, attempt: int) -> Path:
        return self.folder(attempt) / "data"

    def folder(self, attempt: int) -> Path:
        return self._scratch / f"attempt-{attempt}"

    def _command(self) -> tuple[str, ...]:
        return self._config.command or (sys.executable, "-u", "-m", "ciuic_trainer.train")

    def fork_server(self) -> ForkServer | None:
        """One that has begun to import; None: ranks are started by exec."""
        if not self._config.prefork:
            return None
        if self._config.command:
            return self._start_script_fork_server()
        modules = list(TRAINER_MODULES)
        if (self._config.training or {}).get("precision") == "fp8":
            modules.append("torchao.float8")  # which the trainer's `preload` leaves out
        return ForkServer(modules, self.environ() | ONE_THREAD, time.monotonic())

    def _start_script_fork_server(self) -> ForkServer | None:
        environ = self.environ()
        preload = plan_preload(self._config.command, environ)
        if preload.names:
            log.info("preloading only %s: %s", ", ".join(preload.names), preload.stop_reason)
            return ForkServer(preload.names, environ, time.monotonic())
        if preload != self._logged_preload:
            log.info("ranks are started by exec because nothing can be preloaded: %s", preload.stop_reason)
            self._logged_preload = preload
        return None

    def _own_interface(self) -> str | None:
        """Which has the pod's address. Gloo would take what the host's name stands for, and in the network of a node that is often
        the node itself, 127.0.1.1."""
        interfaces: Mapping[str, list[Any]] = psutil.net_if_addrs()
        return next(
            (name for name, found in interfaces.items() if self.address in [one.address for one in found]), None
        )

    def environ(self) -> dict[str, str]:
        """The container's environment without what is the agent's own; what the user has set there wins."""
        base = {
            name: value
            for name, value in self._environ.items()
            if name != CONFIG_ENV
            and not name.startswith(REDACT_ENV_PREFIX)
            and not (self._config.store is not None and name in CREDENTIALS)
        }
        vendor = parse_vendor(self._config.accelerator)
        if self._config.interface is not None:
            for name, prefix in vendor.interface_env:
                base.setdefault(name, f"{prefix}{self._config.interface}")
        elif (own := self._own_interface()) is not None:
            base.setdefault("GLOO_SOCKET_IFNAME", own)
        base.setdefault("OMP_NUM_THREADS", str(max(1, count_usable_cpus() // self._config.ranks_per_node)))
        base.setdefault("DS_ACCELERATOR", vendor.device)
        base.setdefault("PYTHONUNBUFFERED", "1")
        base.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # asking whether there is a GPU opens no context on it
        if not self._config.command and "PYTORCH_ALLOC_CONF" not in base:
            # Else the allocator empties its cache in every step where memory is nearly full, and all ranks wait.
            base.setdefault("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
        return base
