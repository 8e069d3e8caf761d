"""The commands, environment variables and files with which ranks are started."""

import json
import logging
import os
import random
import shutil
import socket
import uuid
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import psutil

from ciuic.ipc import fault_injection, flight_recorder, fork_points, launchers, messages, progress, rank_env
from ciuic.ipc.atomic_files import link_atomically
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, BYTECODE_DIR, SITE_DIR, RankVariables, write_instruction
from ciuic.ipc.launchers import Topology
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.accelerators import Vendor, parse_vendor
from ciuic.protocol.variables import DIRECTORY_ENV
from ciuic.system import cgroup_memory
from ciuic.system.cgroup_cpu import count_usable_cpus
from ciuic_agent.host import MACHINE, get_host
from ciuic_agent.interpreter import activate_packages, build_python_path
from ciuic_agent.ranks import shell
from ciuic_agent.ranks.caches import CacheVolume
from ciuic_api.launchers import expand_command
from ciuic_api.names import SPARE
from ciuic_api.training.snapshot_layout import MIN_BUFFERS, SnapshotSpace, choose_snapshot_layout
from ciuic_api.wire.agent_config import CACHE_ENV, DISK_PATH, REDACT_ENV_PREFIX, STORE_KEYS_ENV, AgentConfig
from ciuic_api.wire.agent_config import ENV as CONFIG_ENV
from ciuic_api.wire.lineage import Attempt, derive_run_id
from ciuic_api.wire.messages import Directive
from ciuic_api.wire.preflight import Variable
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.snapshots.disk import measure_disk_room
from ciuic_store.snapshots.memory_tier import BYPASSED, REPLICAS, MemoryTierFull, delete_tiers

logger = logging.getLogger(__name__)

RENDEZVOUS_PORTS = range(20000, 30000)
"""Rendezvous ports are chosen below the NodePort range (from 30000) and Linux's ephemeral range (from 32768)."""
WARM_UP_ATTEMPT = 0
"""Real attempts are numbered from 1."""
MAX_PORT_TRIES = 100
HASH_SEED_ENV = "PYTHONHASHSEED"
LISTEN_BACKLOG = 65535
"""The listen backlog for ranks that connect before rank 0 is ready. The kernel may lower it."""


@dataclass(frozen=True)
class RankSpec:
    number: int
    command: tuple[str, ...]
    environ: Mapping[str, str]
    progress_file: Path


def get_pod_address(environ: Mapping[str, str]) -> str:
    return environ.get("CIUIC_POD_IP") or "127.0.0.1"


def _select_own_variables(environ: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environ.items() if name.startswith("CIUIC_")}


def _find_link(directive: Directive) -> Attempt:
    """Return the entry of the directive's own attempt in its lineage."""
    for link in directive.lineage:
        if link.attempt == directive.attempt:
            return link
    return Attempt(attempt=directive.attempt)


def find_interface_name(address: str) -> str | None:
    """Return the network interface that has an IP address."""
    interfaces: Mapping[str, list[Any]] = psutil.net_if_addrs()
    for name, entries in interfaces.items():
        if any(entry.address == address for entry in entries):
            return name
    return None


class TrainerTier(BufferTier):
    """A tier of the built-in trainer, as the agent uses it for downloads and replicas.

    The trainer chooses the layout, but a download can come first. So the agent allocates only the buffers that it
    writes, and uses the disk if the trainer has chosen it or will have to.
    """

    def __init__(self, directory: Path, rank: int, launcher: "Launcher") -> None:
        super().__init__(directory, rank, launcher.world_size, MIN_BUFFERS)
        self._launcher = launcher

    def prepare(self, payload_bytes: int, ranks: int) -> int:
        if disk_dir := self._launcher.find_snapshot_disk(payload_bytes):
            self.move_to_disk(disk_dir)
        self._directory.mkdir(parents=True, exist_ok=True)
        for path in self._paths[:MIN_BUFFERS]:
            path.touch(0o600)
        return MIN_BUFFERS


class Launcher:
    """Prepares the directories, environment and rendezvous socket for this pod's ranks."""

    def __init__(self, config: AgentConfig, environ: Mapping[str, str], memory_dir: Path, scratch_dir: Path) -> None:
        self._config = config
        self._host = get_host(config)
        self.command = config.command
        """The user's command, which may start workers of its own. It is empty for the built-in trainer."""
        self._environ = environ
        self.memory_dir = memory_dir
        """The directory of the memory tier, which holds the in-memory checkpoints."""
        self.disk_dir = Path(environ.get("CIUIC_DISK_PATH") or memory_dir.with_name(Path(DISK_PATH).name))
        self.scratch_dir = scratch_dir
        self.packages_dir = self._host.prepare_packages(scratch_dir)
        self.caches = CacheVolume(config, environ)
        self.socket_path = scratch_dir / messages.SOCKET_NAME
        self.log_dir = scratch_dir / "logs"
        self.trackers = [kind for kind in (config.training or {}).get("trackers", []) if kind != "JsonStdout"]
        """The trackers that write files to `log_dir`."""
        self.has_resume_args = False
        """Whether a save was restored to which `checkpoint.resumeArgs` apply."""
        self.checkpoint_environ: dict[str, str] = {}
        """The variables that name the checkpoint directory and the checkpoint restored in it."""
        self.preflight_variables: tuple[Variable, ...] = ()
        """The variables that the preflight checks have chosen. The last one of each name applies."""
        self._listener: socket.socket | None = None
        self._nodes_file = memory_dir / "nodes"
        self.nodes = config.nodes
        """The number of pods for which the snapshots in this pod are written. It changes only in an elastic job."""
        if self._nodes_file.is_symlink():
            self.nodes = int(self._nodes_file.readlink().name)
        scratch_dir.mkdir(parents=True, exist_ok=True)
        self._snapshot_disk_dir: Path | None = None
        self._snapshot_limit_bytes = config.disk_limit_bytes
        if config.training is not None:
            self._open_snapshot_disk()

    def _open_snapshot_disk(self) -> None:
        """Choose the disk for snapshots that do not fit in memory, and delete what can no longer be restored from
        it."""
        config = self._config
        if self.disk_dir.is_dir():
            self._snapshot_disk_dir = self.disk_dir / "snapshots"
        if config.has_cache_disk and self._environ.get(CACHE_ENV):
            try:
                self._snapshot_disk_dir = self.caches.claim_snapshot_directory()
                self._snapshot_limit_bytes = 0
            except OSError as error:
                logger.warning("snapshots cannot use spec.cache: %s", error)
        for path in self.memory_dir.rglob("buffer-*"):
            if not path.exists():  # Another pod has deleted the link's target while this container was down.
                path.unlink()
        if not any(self.memory_dir.rglob("buffer-*")):  # A reboot empties only the memory volume.
            self.free_snapshot_disk()

    def free_snapshot_disk(self) -> None:
        """Delete the snapshots on disk. This blocks."""
        shutil.rmtree(self.disk_dir / "snapshots", ignore_errors=True)
        self.caches.delete_own_snapshots()

    @property
    def address(self) -> str:
        """The IP address at which other pods reach this pod."""
        return get_pod_address(self._environ)

    @property
    def world_size(self) -> int:
        return self.nodes * self._config.ranks_per_node

    def resize(self, nodes: int) -> None:
        """Adopt a new job size, and drop the snapshots and replicas, which only fit the old one.

        No rank may be running. This only renames them, since freeing a large tier takes seconds. Call
        `free_dropped_tiers` afterward.
        """
        for directory in (*self.memory_dir.glob("rank-*"), *self.memory_dir.glob(REPLICAS)):
            with suppress(FileNotFoundError):
                directory.rename(self.memory_dir / f"dropped-{uuid.uuid4().hex}")
        # The size must survive a container restart, as the snapshots do.
        # The volume may be full, and the target of a short symbolic link needs no page.
        link_atomically(self._nodes_file, str(nodes))
        self.nodes = nodes

    def free_dropped_tiers(self) -> None:
        """Free the memory of the tiers that a resize has dropped, also before a container restart. This blocks."""
        for directory in self.memory_dir.glob("dropped-*"):
            with suppress(OSError):
                delete_tiers(directory)

    @property
    def _uses_startup_hook(self) -> bool:
        return self._config.startup_hook and bool(self.command)

    def get_tiers(self, slot: int) -> dict[int, BufferTier]:
        """Return the memory tier of each rank in the slot, keyed by global rank."""
        return {number: self._open_tier(self.memory_dir, number) for number in self._list_ranks(slot)}

    def delete_other_tiers(self, slot: int) -> None:
        """Free the memory tiers of all ranks that are not in this slot. A spare keeps none."""
        retained = {f"rank-{number:05d}" for number in self._list_ranks(slot)}
        for directory in self.memory_dir.glob("rank-*"):
            if directory.name not in retained:
                delete_tiers(directory)

    def get_replica_tiers(self, slot: int) -> dict[int, BufferTier]:
        """Return the memory tiers for replicas of another slot.

        Each has buffers for a complete and an incoming replica.
        """
        return {number: self._open_tier(self.memory_dir / REPLICAS, number) for number in self._list_ranks(slot)}

    def _open_tier(self, parent: Path, rank: int) -> BufferTier:
        return TrainerTier(parent / f"rank-{rank:05d}", rank, self)

    def find_snapshot_disk(self, shard_bytes: int) -> Path | None:
        """Return the directory on disk if the trainer's snapshots are there, or if shards of this size cannot be in
        memory.

        Raises MemoryTierFull if they fit nowhere.
        """
        config = self._config
        if any(self.memory_dir.glob(f"rank-*/{BYPASSED}")):
            raise MemoryTierFull("the pod has no room for snapshots")
        if any(path.is_symlink() for path in self.memory_dir.glob("rank-*/buffer-0")):
            return self._snapshot_disk_dir
        disk_bytes = measure_disk_room(
            self._snapshot_disk_dir, self._snapshot_limit_bytes, margin_fraction=self._host.disk_margin_fraction
        )
        layout = choose_snapshot_layout(
            shard_bytes * config.ranks_per_node,
            cgroup_memory.measure_capacity_bytes(config.memory_limit_bytes),
            SnapshotSpace(
                has_peer=config.memory_peers > 0,
                volume_bytes=config.memory_tier_bytes or None,
                disk_bytes=disk_bytes,
            ),
        )
        if not layout.buffers:
            raise MemoryTierFull("the pod has no room for snapshots")
        if not layout.is_on_disk:
            return None
        return self._snapshot_disk_dir

    def _list_ranks(self, slot: int) -> range:
        first = slot * self._config.ranks_per_node
        return range(first, first + self._config.ranks_per_node)

    def open_rendezvous(self) -> str:
        """Choose a free rendezvous port and return `host:port`. It is used if this pod is slot 0.

        For the built-in trainer the socket stays open, because PyTorch waits up to a second before retrying a refused
        connection. A custom script binds the port itself. Raises OSError if no free port is found.
        """
        self.close_listener()
        listener = self.listen_on_free_port()
        port = listener.getsockname()[1]
        if self._config.training is not None:
            self._listener = listener
        else:
            listener.close()
        return f"{self.address}:{port}"

    def listen_on_free_port(self) -> socket.socket:
        """Return a socket that listens on a random rendezvous port. Raises OSError if no free port is found."""
        family = socket.AF_INET6 if ":" in self.address else socket.AF_INET
        for port in random.sample(RENDEZVOUS_PORTS, MAX_PORT_TRIES):
            listener = socket.socket(family)
            try:
                listener.bind((self._host.listen_address, port))
                listener.listen(LISTEN_BACKLOG)
            except OSError:
                listener.close()
                continue
            return listener
        raise OSError(
            "no free rendezvous port:"
            f" tried {MAX_PORT_TRIES} ports between {RENDEZVOUS_PORTS[0]} and {RENDEZVOUS_PORTS[-1]}"
        )

    def get_listener_fd(self, rendezvous: str) -> int | None:
        """Return the rendezvous socket's descriptor, or None if it is closed or, after an agent restart, on another
        port."""
        if self._listener is None or not rendezvous.endswith(f":{self._listener.getsockname()[1]}"):
            return None
        return self._listener.fileno()

    def close_listener(self) -> None:
        """Close the agent's copy of the rendezvous socket. Rank 0 keeps any copy that it has inherited."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None

    def prepare_warm_up(self, directive: Directive) -> list[RankSpec]:
        """Return the ranks with which a custom command runs before its attempt.

        They have placeholders for what is unknown.
        """
        slot = self.nodes - 1 if directive.slot == SPARE else directive.slot
        placeholder = Directive(
            attempt=WARM_UP_ATTEMPT, run=False, slot=slot, per_node=directive.per_node, rendezvous=f"{self.address}:1"
        )
        directory = self.get_attempt_dir(WARM_UP_ATTEMPT)
        if directory.is_symlink():
            directory.unlink()
        shutil.rmtree(directory, ignore_errors=True)
        variables = {launchers.WARM_UP_ENV: "1", HASH_SEED_ENV: self.choose_hash_seed(directive)}
        if self._config.checkpoint_directory is not None:
            variables[DIRECTORY_ENV] = self._config.checkpoint_directory
        return self.prepare_ranks(placeholder, variables)

    def prepare_ranks(self, directive: Directive, variables: Mapping[str, str] | None = None) -> list[RankSpec]:
        """Write the files that the ranks read, and return the command and environment of each local rank.

        This runs before every start, warm or cold. `variables` are added to the environment of all ranks.
        """
        directory = self.get_attempt_dir(directive.attempt)
        directory.mkdir(parents=True, exist_ok=True)
        shared = self._build_attempt_environ(directive, variables or {})
        specs = self._create_ranks(directive, shared, self._list_ranks(directive.slot))
        self.publish_ranks(directive.attempt, specs)
        return specs

    def resize_ranks(self, directive: Directive, specs: Sequence[RankSpec], count: int) -> list[RankSpec]:
        """Return `count` ranks for the running command of a single pod, and create or remove their files."""
        for spec in specs[count:]:
            spec.progress_file.unlink(missing_ok=True)
        return [*specs[:count], *self._create_ranks(directive, dict(specs[0].environ), range(len(specs), count))]

    def _create_ranks(self, directive: Directive, shared: dict[str, str], numbers: range) -> list[RankSpec]:
        directory = self.get_attempt_dir(directive.attempt)
        specs = []
        for rank in self._describe_ranks(directive, numbers):
            progress.create(rank.progress_file)
            if self._config.training is not None:
                progress.ProgressWriter(rank.progress_file, directive.attempt)  # A hang during imports is then a stall.
            environ = shared | rank.to_environ()
            environ[flight_recorder.ENV] = str(self.get_collectives_file(directive.attempt, rank.rank))
            if self._config.chaos:
                environ[fault_injection.ENV] = str(fault_injection.get_pid_file(directory, rank.rank))
            specs.append(RankSpec(rank.rank, self._build_command(environ), environ, rank.progress_file))
        return specs

    def publish_ranks(self, attempt: int, specs: Sequence[RankSpec]) -> None:
        """Write the ranks' variables for the startup hook and for interactive shells."""
        directory = self.get_attempt_dir(attempt)
        if self._uses_startup_hook:
            write_instruction(directory, RankVariables(tuple(_select_own_variables(spec.environ) for spec in specs)))
        shell.record_environs(directory, self._environ, {spec.number: spec.environ for spec in specs})

    def choose_hash_seed(self, directive: Directive) -> str:
        """Return the user's PYTHONHASHSEED, or else that of the run, so that a set has the same order after a restart.

        Until an attempt starts, it is expected to continue the run of the one before it.
        """
        run_ids = [link.run_id for link in directive.lineage if link.attempt <= directive.attempt]
        run_id = (run_ids and run_ids[-1]) or derive_run_id(self._config.job_uid)
        return self._environ.get(HASH_SEED_ENV, str(zlib.crc32(run_id.encode())))

    def _build_attempt_environ(self, directive: Directive, variables: Mapping[str, str]) -> dict[str, str]:
        """Return the environment that all ranks of an attempt share."""
        config = self._config
        directory = self.get_attempt_dir(directive.attempt)
        environ = self.build_environ() | self.checkpoint_environ | dict(variables)
        environ.setdefault(rank_env.RUN_ID, _find_link(directive).run_id or derive_run_id(config.job_uid))
        if config.training is not None and config.store is not None and STORE_KEYS_ENV in self._environ:
            # The trainer reads the mounted Secret, which follows a rotation.
            environ[STORE_KEYS_ENV] = self._environ[STORE_KEYS_ENV]
        if config.ranks_per_node > 1 and not directive.per_node:
            environ.setdefault("OMP_NUM_THREADS", "1")  # The agent takes the place of torchrun, which sets this.
        if self._uses_startup_hook:
            environ[ATTEMPT_DIR] = str(directory)
            environ.setdefault(HASH_SEED_ENV, self.choose_hash_seed(directive))
            environ[rank_env.DISABLED_ADAPTERS] = " ".join(config.disabled_adapters)
        if self.command:
            address, _, port = directive.rendezvous.rpartition(":")
            topology = Topology(config.nodes, config.ranks_per_node, directive.slot, address, int(port))
            environ = build_accelerator_variables(parse_vendor(config.accelerator)) | environ
            environ = prepare_launcher_variables(topology, self.address, directory) | environ
        return environ

    def _describe_ranks(self, directive: Directive, numbers: range) -> list[RankEnv]:
        """Return the settings of each local rank, and write the configuration of the built-in trainer."""
        config = self._config
        directory = self.get_attempt_dir(directive.attempt)
        address, _, port = directive.rendezvous.rpartition(":")
        training_file = store = None
        if config.training is not None:
            training_file = directory / "training.json"
            training_file.write_text(json.dumps(config.training))
            if config.store is not None:
                store = msgspec.json.encode(config.store).decode()
        return [
            RankEnv(
                rank=number,
                world_size=self.world_size,
                elastic_world_sizes=self._get_elastic_world_sizes(),
                local_rank=number - directive.slot * config.ranks_per_node,
                local_world_size=config.ranks_per_node,
                node_rank=directive.slot,
                master_addr=address,
                master_port=int(port),
                attempt=directive.attempt,
                progress_file=directory / f"progress-{number:05d}",
                messages_socket=self.socket_path,
                memory_tier_dir=self.memory_dir / f"rank-{number:05d}",
                memory_tier_bytes=config.memory_tier_bytes,
                memory_peers=config.memory_peers,
                memory_limit_bytes=config.memory_limit_bytes,
                disk_limit_bytes=self._snapshot_limit_bytes,
                snapshot_disk_dir=self._snapshot_disk_dir,
                disk_margin_fraction=self._host.disk_margin_fraction,
                training_file=training_file,
                restore=directive.restore.checkpoint if directive.restore else None,
                skips=_find_link(directive).skipped_samples,
                rolls_back=directive.rolls_back,
                has_lacked_memory=directive.has_lacked_memory,
                checkpoint_every_steps=config.checkpoint_every_steps,
                memory_every_steps=config.memory_every_steps,
                accelerator=config.accelerator,
                compatibility_key=config.compatibility_key,
                job=f"{config.namespace}/{config.job}",
                job_uid=config.job_uid,
                grace_seconds=config.grace_seconds,
                dataset_dir=self._host.choose_dataset_dir(self.scratch_dir, self.disk_dir),
                store=store,
                kept_checkpoints=directive.keep.last,
                is_local=self._host is MACHINE,
                cache_bytes=config.cache_bytes,
                log_dir=self.log_dir / f"attempt-{directive.attempt}",
            )
            for number in numbers
        ]

    def _get_elastic_world_sizes(self) -> tuple[int, int] | None:
        config = self._config
        if not config.min_nodes:
            return None
        return config.min_nodes * config.ranks_per_node, config.nodes * config.ranks_per_node

    def build_node_spec(self, first: RankSpec) -> RankSpec:
        """Derive the command that runs once per pod from the pod's first rank.

        As in a PyTorchJob, its RANK is the node rank and its WORLD_SIZE is the number of nodes.
        """
        environ = {name: value for name, value in first.environ.items() if name not in RANK_VARIABLES}
        environ.setdefault("FORCE_TORCHRUN", "1")  # LLaMA-Factory otherwise trains alone in a pod with one device.
        environ |= {"RANK": environ["NODE_RANK"], "WORLD_SIZE": str(self.nodes)}
        command = self._build_command({**first.environ, **environ})
        return RankSpec(first.number, command, environ, first.progress_file)

    def get_collectives_file(self, attempt: int, rank: int) -> Path:
        """Return the path to which a rank dumps its recent collective operations on request."""
        return self.get_attempt_dir(attempt) / f"collectives-{rank:05d}"

    def get_attempt_dir(self, attempt: int) -> Path:
        return self.scratch_dir / f"attempt-{attempt}"

    def _build_command(self, environ: Mapping[str, str]) -> tuple[str, ...]:
        if self.command:
            return (*expand_command(self.command, environ), *self.expand_resume_args(environ))
        return (self._host.find_trainer_python(self._environ), self._host.trainer_options, "-m", "ciuic_trainer")

    def expand_resume_args(self, environ: Mapping[str, str]) -> tuple[str, ...]:
        if not self.has_resume_args:
            return ()
        return expand_command(self._config.resume_args, environ)

    def describe_standby(self, variables: Mapping[str, str], directory: Path) -> tuple[list[str], dict[str, str]]:
        """Return the command and the environment of the parent of the built-in trainer's ranks."""
        environ = {**self.build_environ(), **variables, fork_points.STANDBY_ENV: str(directory)}
        training = self._config.training or {}
        modules = []
        if training.get("precision") == "fp8":
            modules.append("torchao.float8")
        if training.get("lora") is not None:
            modules += ["peft", "torchao.utils"]  # peft imports torchao when it adds the first adapter.
        return [*self._build_command(environ), *modules], environ

    def list_variables(self) -> tuple[Variable, ...]:
        """Return the tuning variables of the ranks with their reasons. A value in the container's environment wins."""
        threads = max(1, count_usable_cpus() // self._config.ranks_per_node)
        sizing = {
            "OMP_NUM_THREADS": (str(threads), "the pod's CPUs divided by its ranks"),
            "DS_ACCELERATOR": (parse_vendor(self._config.accelerator).device, "follows spec.accelerator"),
        }
        defaults = {
            **self._host.choose_variables(self._config, sizing),
            "PYTHONUNBUFFERED": ("1", "log lines appear immediately"),
            "PYTHONFAULTHANDLER": ("1", "a native crash prints its Python frames"),
            "PYTORCH_NVML_BASED_CUDA_CHECK": ("1", "keeps torch.cuda.is_available() from initializing CUDA"),
        }
        if (interface := find_interface_name(self.address)) is not None:
            defaults["GLOO_SOCKET_IFNAME"] = (interface, "has the pod's IP; the host name may resolve to loopback")
        # Some WSL2 and vGPU drivers lack the calls for this, and a flush in a single rank delays no other.
        has_several_ranks = self._config.nodes * self._config.ranks_per_node > 1
        if not self.command and has_several_ranks and "PYTORCH_ALLOC_CONF" not in self._environ:
            reason = "avoids a cache flush in every step when GPU memory is nearly full"
            defaults["PYTORCH_CUDA_ALLOC_CONF"] = ("expandable_segments:True", reason)
        defaults |= self._choose_recorder_variable()
        defaults |= {variable.name: (variable.value, variable.reason) for variable in self.preflight_variables}
        variables = []
        for name, (value, reason) in defaults.items():
            is_overridden = name in self._environ
            if is_overridden:
                value = self._environ[name]
                reason = "set by the pod or the image"
            variables.append(Variable(name=name, value=value, reason=reason, overridden=is_overridden))
        return tuple(variables)

    def _choose_recorder_variable(self) -> dict[str, tuple[str, str]]:
        """Turn the flight recorder on, which PyTorch 2.5 to 2.7 and 2.10 leave off by default.

        PyTorch before 2.8 reads only the older name. Later versions prefer the newer one, and warn of the older one.
        """
        older, newer = "TORCH_NCCL_TRACE_BUFFER_SIZE", "TORCH_FR_BUFFER_SIZE"
        setting = (self._environ.get(newer, "2000"), "the flight recorder shows in which collective ranks hang")
        if parse_vendor(self._config.accelerator).device != "cpu" or older in self._environ:
            return {older: setting}
        return {newer: setting} if self.command else {}  # Gloo had no recorder before 2.8.

    def filter_environ(self) -> dict[str, str]:
        """Return the container's environment without the variables that only the agent may see."""
        return {
            name: value
            for name, value in self._environ.items()
            if name not in (CONFIG_ENV, STORE_KEYS_ENV, *self._config.hidden_variables)
            and not name.startswith(REDACT_ENV_PREFIX)
        }

    def build_environ(self) -> dict[str, str]:
        """Return the environment shared by all ranks: the container's, without agent-only variables and with defaults
        added."""
        base = activate_packages(self._config, self.filter_environ())
        if self.command:  # The built-in trainer imports all of our packages from its own image.
            base["PYTHONPATH"] = build_python_path(base, self.packages_dir)
        base |= {variable.name: variable.value for variable in self.list_variables()}
        if self._uses_startup_hook:
            base["PYTHONPATH"] = os.pathsep.join((str(SITE_DIR), base["PYTHONPATH"]))
            base[BYTECODE_DIR] = str(self.scratch_dir / "bytecode")
        return base


class AttachedLauncher(Launcher):
    """Starts a local command as its user has typed it. It gains only the hook, its variables and a hash seed."""

    def build_node_spec(self, first: RankSpec) -> RankSpec:
        given = self.filter_environ()
        ours = _select_own_variables(super().build_node_spec(first).environ)
        environ = given | ours | {launchers.ATTACHED: "1"}
        if HASH_SEED_ENV in first.environ:
            environ[HASH_SEED_ENV] = first.environ[HASH_SEED_ENV]
        del environ["CIUIC_SCRATCH_PATH"]  # It marks the processes that end with the agent.
        environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(SITE_DIR), given.get("PYTHONPATH"))))
        return RankSpec(first.number, (*self.command, *self.expand_resume_args(environ)), environ, first.progress_file)

    def list_variables(self) -> tuple[Variable, ...]:
        return ()


# --- The variables that launchers read ---

RANK_VARIABLES = frozenset(
    {
        "LOCAL_RANK",
        "GROUP_RANK",
        "ROLE_RANK",
        "ROLE_WORLD_SIZE",
        "ROLE_NAME",
        *(f"TORCHELASTIC_{name}" for name in ("RUN_ID", "RESTART_COUNT", "MAX_RESTARTS", "USE_AGENT_STORE")),
        rank_env.PROGRESS_FILE,
        rank_env.RANK_ENV,
        flight_recorder.ENV,
        fault_injection.ENV,
    }
)
"""A command that runs once per pod does not get these variables, or a front end would act as a worker itself."""


def build_accelerator_variables(vendor: Vendor) -> dict[str, str]:
    """Return the variables with which the arguments of a command can follow spec.accelerator."""
    is_cpu = vendor.device == "cpu"
    variables = {
        "CIUIC_BACKEND": vendor.backend,
        "CIUIC_USE_CPU": str(is_cpu).lower(),
        "CIUIC_USE_ACCELERATOR": str(not is_cpu).lower(),
    }
    if is_cpu:  # Older versions of Accelerate would choose the device cpu:0, which torch.load rejects.
        variables["ACCELERATE_TORCH_DEVICE"] = "cpu"
    return variables


def prepare_launcher_variables(topology: Topology, pod_address: str, attempt_dir: Path) -> dict[str, str]:
    """Write DeepSpeed's hostfile and return the variables that describe the job to a launcher."""
    # Without SSH, DeepSpeed only counts the hosts and never resolves their names.
    hosts = ["localhost"]
    if topology.nodes > 1:
        hosts = [f"node-{slot}" for slot in range(topology.nodes)]
    hostfile = launchers.get_hostfile(attempt_dir)
    hostfile.write_text("".join(f"{host} slots={topology.ranks_per_node}\n" for host in hosts))
    standard = {
        "NNODES": str(topology.nodes),
        "NPROC_PER_NODE": str(topology.ranks_per_node),
        "NODE_RANK": str(topology.node_rank),
        "MASTER_ADDR": topology.master_addr,
        "MASTER_PORT": str(topology.master_port),
    }
    return {
        **standard,
        **{f"PET_{name}": value for name, value in standard.items()},
        "PET_LOCAL_ADDR": pod_address,  # The default is the host name, which other pods cannot resolve.
        "CIUIC_HOSTFILE": str(hostfile),
        launchers.TOPOLOGY: json.dumps(topology),
    }
