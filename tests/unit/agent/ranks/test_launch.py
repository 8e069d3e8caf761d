"""Tests of the environment and rendezvous socket with which ranks are started."""

import os
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciuic.ipc.progress import ProgressReader
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId, Skip
from ciuic.system.cgroup_cpu import count_usable_cpus
from ciuic_agent.ranks.launch import AttachedLauncher, Launcher
from ciuic_api.wire.agent_config import STORE_KEYS, STORE_KEYS_ENV, StoreConfig
from ciuic_api.wire.lineage import Attempt, derive_run_id
from ciuic_api.wire.messages import Directive
from ciuic_store.snapshots.memory_tier import MemoryTier, MemoryTierFull
from tests.support.builders import agent_config
from tests.support.processes.ranks import single_rank_env
from tests.support.shards import open_verified

SHARD = b"shard" * 2**16
CONTAINER_ENV = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_REGION": "eu-1", "MINE": "1"}


def build_environ(directory: Path, hidden: tuple[str, ...]) -> dict[str, str]:
    config = agent_config(store=StoreConfig(bucket="b", prefix="p"), hidden_variables=hidden)
    return Launcher(
        config, CONTAINER_ENV | {"CIUIC_AGENT_CONFIG": "x"}, directory, directory / "scratch"
    ).build_environ()


@pytest.mark.parametrize("hidden", [(), ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")])
def test_only_store_credentials_are_hidden_from_ranks(tmp_path: Path, hidden: tuple[str, ...]) -> None:
    environ = build_environ(tmp_path, hidden)
    inherited = {name: value for name, value in environ.items() if name in CONTAINER_ENV}
    assert inherited == {name: value for name, value in CONTAINER_ENV.items() if name not in hidden}
    assert "CIUIC_AGENT_CONFIG" not in environ


@pytest.mark.parametrize("is_built_in", [True, False])
def test_only_the_trainer_learns_where_the_store_and_its_keys_are(tmp_path: Path, is_built_in: bool) -> None:
    store = StoreConfig(bucket="b", prefix="p")
    kind: dict[str, Any] = {"training": {}, "command": ()} if is_built_in else {"training": None, "command": ("train",)}
    config = agent_config(store=store, hidden_variables=STORE_KEYS, **kind)
    launcher = Launcher(config, CONTAINER_ENV | {STORE_KEYS_ENV: "/keys"}, tmp_path, tmp_path / "scratch")
    environ = launcher.prepare_ranks(Directive(attempt=1, run=True, slot=0, rendezvous="host:1"))[0].environ
    assert (STORE_KEYS_ENV in environ) == (RankEnv.from_environ(environ).store is not None) == is_built_in
    assert not environ.keys() & set(STORE_KEYS)


def test_rank_reads_back_its_environment(tmp_path: Path) -> None:
    env = single_rank_env(tmp_path)
    changes: dict[str, Any] = {"restore": CheckpointId(5, 1), "skips": (Skip(1, 2),), "elastic_world_sizes": (1, 2)}
    for expected in (env, replace(env, training_file=tmp_path, **changes)):
        assert RankEnv.from_environ(expected.to_environ()) == expected


@pytest.mark.parametrize(("restored", "expected"), [("", ()), ("/output/a b", ("--resume", "/output/a b"))])
def test_resume_args_are_passed_only_with_a_checkpoint(
    tmp_path: Path, restored: str, expected: tuple[str, ...]
) -> None:
    config = agent_config(training=None, command=("train",), resume_args=("--resume", "$(CIUIC_RESUME_FROM)"))
    launcher = Launcher(config, {}, tmp_path, tmp_path / "scratch")
    launcher.checkpoint_environ = {"CIUIC_RESUME_FROM": restored}
    launcher.has_resume_args = bool(restored)
    start, *_ = launcher.prepare_ranks(Directive(attempt=1, run=True, slot=0, rendezvous="127.0.0.1:1"))
    assert start.command == ("train", *expected)


def test_ranks_receive_the_memory_tier_size(tmp_path: Path) -> None:
    config = agent_config(memory_tier_bytes=3 << 30, ranks_per_node=2)
    launcher = Launcher(config, {}, tmp_path, tmp_path / "scratch")
    starts = launcher.prepare_ranks(Directive(attempt=1, run=True, slot=0, rendezvous="127.0.0.1:1"))
    assert [RankEnv.from_environ(start.environ).memory_tier_bytes for start in starts] == [3 << 30] * 2


@pytest.mark.parametrize("has_lacked_memory", [False, True])
def test_ranks_learn_that_the_job_has_lacked_memory(tmp_path: Path, has_lacked_memory: bool) -> None:
    directive = Directive(attempt=2, run=True, slot=0, rendezvous="127.0.0.1:1", has_lacked_memory=has_lacked_memory)
    start, *_ = Launcher(agent_config(), {}, tmp_path, tmp_path / "scratch").prepare_ranks(directive)
    assert RankEnv.from_environ(start.environ).has_lacked_memory is has_lacked_memory


def test_progress_record_is_initialized_only_for_the_built_in_trainer(tmp_path: Path) -> None:
    """This exposes a hang during imports. A custom script may never report progress, which is not a stall."""
    records = []
    for name, changes in (("trainer", {"training": {}}), ("script", {"training": None, "command": ("true",)})):
        launcher = Launcher(agent_config(**changes), {}, tmp_path / name, tmp_path / f"{name}-scratch")
        (start,) = launcher.prepare_ranks(Directive(attempt=3, run=True, slot=0, rendezvous="127.0.0.1:1"))
        records.append(ProgressReader(start.progress_file).read())
    assert records[0] is not None and (records[0].phase, records[0].attempt) == (Phase.INIT, 3)
    assert records[1] is None


def test_rendezvous_port_is_left_free_for_a_custom_script(tmp_path: Path) -> None:
    launcher = Launcher(agent_config(training=None, command=("true",)), {}, tmp_path, tmp_path / "scratch")
    rendezvous = launcher.open_rendezvous()
    host, _, port = rendezvous.partition(":")
    with socket.create_server((host, int(port))):
        assert launcher.get_listener_fd(rendezvous) is None


def test_listener_is_not_used_for_another_rendezvous_port(tmp_path: Path) -> None:
    launcher = Launcher(agent_config(training={}), {}, tmp_path, tmp_path / "scratch")
    assert launcher.get_listener_fd(launcher.open_rendezvous()) is not None
    assert launcher.get_listener_fd("127.0.0.1:1") is None


@pytest.mark.parametrize("command", [("python", "train.py"), ()])
@pytest.mark.parametrize(
    ("given", "size"),
    [({}, "2000"), ({"TORCH_FR_BUFFER_SIZE": "50"}, "50"), ({"TORCH_NCCL_TRACE_BUFFER_SIZE": "0"}, "0")],
)
def test_every_pytorch_gets_the_size_of_the_flight_recorder_on_gpus(
    tmp_path: Path, command: tuple[str, ...], given: dict[str, str], size: str
) -> None:
    config = agent_config(command=command, accelerator="nvidia")
    environ = Launcher(config, CONTAINER_ENV | given, tmp_path, tmp_path).build_environ()
    assert environ["TORCH_NCCL_TRACE_BUFFER_SIZE"] == size == environ.get("TORCH_FR_BUFFER_SIZE", size)


@pytest.mark.parametrize(
    ("given", "size"),
    [({}, "2000"), ({"TORCH_FR_BUFFER_SIZE": "0"}, "0"), ({"TORCH_NCCL_TRACE_BUFFER_SIZE": "0"}, None)],
)
def test_flight_recorder_is_on_unless_the_user_has_set_it(tmp_path: Path, given: dict[str, str], size: str) -> None:
    launcher = Launcher(agent_config(command=("python", "train.py")), CONTAINER_ENV | given, tmp_path, tmp_path)
    assert launcher.build_environ().get("TORCH_FR_BUFFER_SIZE") == size


def test_gloo_uses_the_interface_with_the_pod_address(tmp_path: Path) -> None:
    """With host networking, the host name often resolves to 127.0.1.1."""
    config = agent_config()
    environ = CONTAINER_ENV | {"CIUIC_POD_IP": "127.0.0.1"}
    assert Launcher(config, environ, tmp_path, tmp_path).build_environ()["GLOO_SOCKET_IFNAME"] == "lo"
    given = environ | {"GLOO_SOCKET_IFNAME": "eth7"}
    assert Launcher(config, given, tmp_path, tmp_path).build_environ()["GLOO_SOCKET_IFNAME"] == "eth7"


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"cpu.max": "150000 100000\n"}, 2),
        ({"cpu.max": "max 100000\n"}, 64),
        ({"cpu/cpu.cfs_quota_us": "300000\n", "cpu/cpu.cfs_period_us": "100000\n"}, 3),
        ({"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 64),
        ({}, 64),
    ],
)
def test_threads_fit_the_containers_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], expected: int
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64))
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    assert count_usable_cpus(tmp_path) == expected


def test_expandable_segments_are_the_default_only_for_several_ranks_of_the_trainer(tmp_path: Path) -> None:
    name = "PYTORCH_CUDA_ALLOC_CONF"
    assert name not in Launcher(agent_config(nodes=1, ranks_per_node=1), {}, tmp_path, tmp_path).build_environ()
    trainer = Launcher(agent_config(ranks_per_node=2), {}, tmp_path, tmp_path)
    assert trainer.build_environ()[name] == "expandable_segments:True"
    assert (
        Launcher(agent_config(), {name: "backend:native"}, tmp_path, tmp_path).build_environ()[name] == "backend:native"
    )
    assert (
        name
        not in Launcher(agent_config(), {"PYTORCH_ALLOC_CONF": "backend:native"}, tmp_path, tmp_path).build_environ()
    )
    assert name not in Launcher(agent_config(command=("python", "x.py")), {}, tmp_path, tmp_path).build_environ()


def test_resize_frees_old_snapshots_and_survives_a_container_restart(tmp_path: Path) -> None:
    config = agent_config(nodes=3, min_nodes=1, ranks_per_node=2)
    launcher = Launcher(config, {}, tmp_path, tmp_path / "scratch")
    for tier in (*launcher.get_tiers(2).values(), *launcher.get_replica_tiers(1).values()):
        tier.prepare(8, 2)
    launcher.resize(2)
    assert not any(
        tier.list_buffer_files() for tier in (*launcher.get_tiers(2).values(), *launcher.get_replica_tiers(1).values())
    )
    assert list(tmp_path.rglob("buffer-*")), "freeing them would block the event loop"
    launcher.free_dropped_tiers()
    assert not list(tmp_path.rglob("buffer-*"))
    restarted = Launcher(config, {}, tmp_path, tmp_path / "scratch")
    starts = restarted.prepare_ranks(Directive(attempt=3, run=True, slot=1, nodes=2, rendezvous="127.0.0.1:1"))
    env = RankEnv.from_environ(starts[0].environ)
    assert (env.rank, env.world_size, env.min_world_size, env.full_world_size) == (2, 4, 2, 6)


@pytest.fixture(autouse=True)
def disk_usage(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    usage = SimpleNamespace(total=100 * 2**30, free=100 * 2**30)
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage)
    return usage


def create_trainer_launcher(directory: Path, **fields: Any) -> Launcher:
    for name in ("memory", "disk"):
        (directory / name).mkdir(exist_ok=True)
    config = agent_config(nodes=2, min_nodes=1, training={}, **fields)
    return Launcher(config, {"CIUIC_CACHE_DIR": str(directory / "cache")}, directory / "memory", directory / "scratch")


def download(tier: MemoryTier) -> None:
    tier.prepare(len(SHARD), 1)
    assert tier.write(CheckpointId(1, 1), persist=False, chunks=[memoryview(SHARD)], size_bytes=len(SHARD))


@pytest.mark.parametrize(("shards", "is_on_disk"), [(2, False), (1, True)])
def test_download_takes_one_buffer_wherever_two_fit(tmp_path: Path, shards: int, is_on_disk: bool) -> None:
    tier = create_trainer_launcher(tmp_path, memory_tier_bytes=shards * len(SHARD)).get_tiers(0)[0]
    download(tier)
    assert tier.is_on_disk() is is_on_disk
    assert sum(path.stat().st_size for path in tier.list_buffer_files()) < 2 * len(SHARD)


def test_replicas_follow_the_snapshots_to_the_disk_and_a_resize_frees_it(tmp_path: Path) -> None:
    launcher = create_trainer_launcher(tmp_path)
    disk = tmp_path / "disk/snapshots"
    own = launcher.get_tiers(0)[0]
    replica = launcher.get_replica_tiers(1)[1]
    download(own)
    download(replica)
    own.move_to_disk(disk)
    replica.prepare(len(SHARD), 1)
    restarted = create_trainer_launcher(tmp_path)
    for tier in (own, replica):
        pinned, payload = open_verified(tier, CheckpointId(1, 1))
        with pinned:
            assert tier.is_on_disk() and payload == SHARD
    restarted.resize(1)
    restarted.free_dropped_tiers()
    assert not list(disk.iterdir())


def test_interrupted_move_keeps_the_snapshot_and_leaves_no_extra_file(tmp_path: Path) -> None:
    def interrupt() -> None:
        raise InterruptedError

    tier = create_trainer_launcher(tmp_path).get_tiers(0)[0]
    disk = tmp_path / "disk/snapshots"
    download(tier)
    with pytest.raises(InterruptedError):
        tier.move_to_disk(disk, interrupt)
    open_verified(tier, CheckpointId(1, 1))[0].close()
    tier.move_to_disk(disk)
    open_verified(tier, CheckpointId(1, 1))[0].close()
    assert len(list(disk.iterdir())) == 2


def test_snapshots_use_the_cache_disk_and_only_those_of_dead_pods_are_deleted(tmp_path: Path) -> None:
    fields = {"memory_tier_bytes": 1, "disk_limit_bytes": 1, "has_cache_disk": True}
    launcher = create_trainer_launcher(tmp_path, **fields)
    tier = launcher.get_tiers(0)[0]
    download(tier)
    file = tier.list_buffer_files()[0].resolve()
    assert file.is_relative_to(tmp_path / "cache")
    own = file.parents[1]
    (dead := own.with_name(f"dead-{own.name}")).mkdir()
    (restarting := own.with_name(f"restarting-{own.name}") / "snapshots").mkdir(parents=True)
    for path in file.parents[2].rglob("*"):
        os.utime(path, (0, 0))
    (restarting / "buffer").touch()
    create_trainer_launcher(tmp_path, incarnation=99, **fields)
    assert file.exists() and restarting.exists() and not dead.exists()
    launcher.free_snapshot_disk()
    assert not file.exists()
    download(create_trainer_launcher(tmp_path, **fields).get_tiers(0)[0])


@pytest.mark.parametrize("planted", ["root", "own directory", "other directory"])
def test_cleanup_of_the_cache_disk_follows_no_link(tmp_path: Path, planted: str) -> None:
    launcher = create_trainer_launcher(tmp_path, has_cache_disk=True)
    (own,) = tmp_path.glob("cache/*/*")
    victim = tmp_path / "data"
    for name in ("snapshots", f"dead-{own.name}"):
        (victim / name).mkdir(parents=True)
        (victim / name / "file").touch()
    paths = set(victim.rglob("*"))
    for path in (victim, *paths):
        os.utime(path, (0, 0))
    link = {"root": own.parent, "own directory": own, "other directory": own.with_name(f"dead-{own.name}")}[planted]
    if link.exists():
        link.rename(tmp_path / "moved")
    link.symlink_to(victim)
    for pod in (launcher, create_trainer_launcher(tmp_path, has_cache_disk=True)):
        pod.caches.evict()
        pod.free_snapshot_disk()
    assert set(victim.rglob("*")) == paths


@pytest.mark.parametrize(
    ("host", "free_percent", "fits"),
    [("Pod", 25, True), ("Pod", 15, False), ("Machine", 15, True), ("Machine", 5, False)],
)
def test_only_a_pod_keeps_the_margin_for_evictions(
    tmp_path: Path, disk_usage: SimpleNamespace, host: str, free_percent: int, fits: bool
) -> None:
    disk_usage.free = disk_usage.total * free_percent // 100
    launcher = create_trainer_launcher(tmp_path, memory_tier_bytes=1, host=host)
    tier = launcher.get_tiers(0)[0]
    with suppress(MemoryTierFull):
        download(tier)
    assert tier.is_on_disk() is fits
    starts = launcher.prepare_ranks(Directive(attempt=1, run=True, slot=1, nodes=2, rendezvous="127.0.0.1:1"))
    assert RankEnv.from_environ(starts[0].environ).disk_margin_fraction == {"Pod": 0.2, "Machine": 0.1}[host]


@pytest.mark.parametrize("kind", [Launcher, AttachedLauncher])
def test_run_has_one_hash_seed_unless_the_user_sets_it(tmp_path: Path, kind: type[Launcher]) -> None:
    def read(job_uid: str, attempt: int, run_id: str | None, slot: int = 0, **environ: str) -> str:
        config = agent_config(job_uid=job_uid, nodes=2, training=None, command=("train",))
        launcher = kind(config, {"CIUIC_SCRATCH_PATH": "/scratch", **environ}, tmp_path, tmp_path / "scratch")
        lineage = (Attempt(attempt=attempt, run_id=run_id),)
        directive = Directive(attempt=attempt, run=True, slot=slot, rendezvous="host:1", lineage=lineage)
        specs = launcher.build_node_spec(launcher.prepare_ranks(directive)[0]), *launcher.prepare_warm_up(directive)
        (seed,) = {spec.environ["PYTHONHASHSEED"] for spec in specs}
        return seed

    first = read("job", 1, None)
    assert first == read("job", 2, None, slot=1) == read("fork", 3, derive_run_id("job")) != read("other", 1, None)
    assert read("job", 1, None, PYTHONHASHSEED="random") == "random"
