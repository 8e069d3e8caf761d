"""Observes the drivers and actors of the job's Ray cluster, whether the agent or the command has started it.

Lifecycle
---------
1. Starting a node creates the directory of `ipc.ray_cluster`, which tells the agent that this pod is part of a cluster.
   It also sets a variable that all processes of the node inherit.
2. Such a process registers when it connects to Ray, or else when it joins a process group or takes a step.
3. Its steps go to a progress file of its own. An actor's steps are only counted, and its saves are only files, because
   it is one of several roles. A driver speaks for the job, and so does an actor that calls `run_in_all_pods`.

A rank that uses Ray for itself, for example to load data, remains a rank, and its cluster is not the job's.
"""

from __future__ import annotations

import atexit
import importlib
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from ciuic import progress
from ciuic.ipc import flight_recorder, processes, ray_cluster
from ciuic.ipc import progress as progress_files
from ciuic.ipc.attempt_directory import SITE_DIR, Fact, get_attempt_dir
from ciuic.ipc.processes import Evidence
from ciuic.ipc.rank_env import PROGRESS_FILE
from ciuic.ipc.ray_cluster import JOB_SUPERVISOR, MAX_NAME_CHARACTERS, RayProcess, RayRole
from ciuic.system import procfs, ptrace

from . import exits, launcher_support, registration
from .activity import ActivitySampler
from .checkpoints import checkpoints
from .patching import after_import, before_call, get_argument

DRIVER_MODE = 0
WORKER_MODE = 1
"""These are the values of Ray's SCRIPT_MODE and WORKER_MODE."""
IDLE_TITLE = "ray::IDLE"
RELAY_TIMEOUT_SECONDS = 300.0
"""The first call starts a process in every pod, and each call may wait for that pod's agent."""


def is_member() -> bool:
    return ray_cluster.MEMBER_ENV in os.environ


def is_below_node() -> bool:
    return os.environ.get(ray_cluster.MEMBER_ENV) == ray_cluster.NODE


def install() -> None:
    after_import("ray._private.services", lambda module: before_call(module, "start_raylet", _register_node))
    after_import("ray._private.worker", _attach_worker)
    after_import(
        "ray._private.runtime_env.context",
        lambda module: before_call(module.RuntimeEnvContext, "exec_worker", _keep_hook),
    )
    after_import("ray.dashboard.modules.job.sdk", _attach_job_client)


def _is_ray_program() -> bool:
    """Return whether this process is Ray's command line tool or one of its daemons."""
    program = Path(getattr(sys.modules.get("__main__"), "__file__", None) or "")
    return program.name == "ray" or Path(sys.modules["ray"].__path__[0]).resolve() in program.resolve().parents


def _register_node(*_args: Any, **kwargs: Any) -> None:
    if "LOCAL_RANK" in os.environ:
        return
    launcher_support.remove_node_position()
    # `ray.init` alone starts a cluster in one pod, and so does a head that is not in the first pod.
    is_joinable = _is_ray_program() and bool(kwargs.get("is_head_node")) == (os.environ.get("NODE_RANK", "0") == "0")
    if is_member() or is_joinable or os.environ.get("NNODES") == "1":
        ray_cluster.get_directory(get_attempt_dir()).mkdir(exist_ok=True)
        os.environ[ray_cluster.MEMBER_ENV] = ray_cluster.NODE


def _keep_hook(context: Any, *_args: Any, **_kwargs: Any) -> None:
    """Keep the hook in a worker whose runtime environment replaces PYTHONPATH."""
    path = context.env_vars.get("PYTHONPATH")
    if path is not None and str(SITE_DIR) not in path.split(os.pathsep):
        context.env_vars["PYTHONPATH"] = os.pathsep.join((str(SITE_DIR), path))


def _attach_job_client(module: Any) -> None:
    def mark_detached(*_args: Any, **_kwargs: Any) -> None:
        if "--no-wait" in sys.argv and ray_cluster.get_directory(get_attempt_dir()).exists():
            Fact.DETACHED_DRIVER.record(get_attempt_dir())

    before_call(module.JobSubmissionClient, "submit_job", mark_detached)


def _attach_worker(module: Any) -> None:
    before_call(module, "connect", _register_connection)
    before_call(module, "_changeproctitle", _register_actor)


def _register_connection(*args: Any, **kwargs: Any) -> None:
    mode = get_argument(args, kwargs, 2, "mode", WORKER_MODE)
    directory = get_attempt_dir()
    if mode == WORKER_MODE and is_member():
        _get_member().update(role=RayRole.WORKER)
    if mode != DRIVER_MODE or _is_ray_program() or not ray_cluster.get_directory(directory).exists():
        return
    if "LOCAL_RANK" in os.environ and not is_member():
        return
    ancestors = (processes.read_record(directory, pid).ray for pid in procfs.list_ancestors(os.getpid()))
    # An actor's child may connect too.
    if all(ancestor.role is RayRole.NONE or ancestor.name == JOB_SUPERVISOR for ancestor in ancestors):
        checkpoints.stages.lead()
        _get_member().become_driver()


def _register_actor(_title: str, next_title: str) -> None:
    """Take an actor's class from the process title that Ray sets between its calls."""
    if is_member() and next_title != IDLE_TITLE:
        member = _get_member()
        if member.record.role is not RayRole.ACTOR:
            member.update(role=RayRole.ACTOR, name=next_title.removeprefix("ray::")[:MAX_NAME_CHARACTERS])
            if member.record.name == JOB_SUPERVISOR:
                os.environ[ray_cluster.MEMBER_ENV] = ray_cluster.COMMAND


def _get_member() -> Member:
    current = registration.get()
    if isinstance(current, Member):
        return current
    registration.initialize(get_attempt_dir(), Member)
    return _get_member()


class Member(registration.Registration):
    """The registration of a process in the Ray cluster. It holds no rank."""

    def __init__(self, directory: Path, position: registration.Position | None) -> None:
        super().__init__(directory, position)
        self._topology = None  # Ray's process groups may have any size.
        self.record = RayProcess(RayRole.CHILD)

    def has_training_ancestor(self) -> bool:
        return False

    def register_program(self, is_tool: bool) -> None:
        if not is_tool and exits.find_recorded_ancestor(self._directory) is None:
            self._exit_recorder.assume_role(processes.ProcessRole.PROGRAM, 0)

    def become_driver(self) -> None:
        """Make the job depend on how this process ends."""
        self._exit_recorder.assume_role(processes.ProcessRole.WORKER, 0)
        self.update(role=RayRole.DRIVER)

    def register_launcher(self, name: str) -> None:
        """Do nothing, because the workers of a launcher are members like any other."""

    def join(self, rank: int, world_size: int) -> None:
        group = f"{os.environ.get('MASTER_ADDR')}:{os.environ.get('MASTER_PORT')}/{world_size}"
        self.update(group=group, rank=rank)
        flight_recorder.start_dump_server(os.environ, take_over=True)

    def advance(self, evidence: Evidence) -> bool:
        if evidence is Evidence.TRAINING and self._monitor is None:
            self.update()
        return self._monitor is not None

    def update(self, **changes: Any) -> None:
        """Change the record, and register the process if this is the first change."""
        with self._lock:
            if self._monitor is None:
                self._open_files()
            self.record = replace(self.record, **changes)
            processes.publish(self._directory, ray=self.record)

    def _open_files(self) -> None:
        progress_file = ray_cluster.get_progress_file(self._directory, self._pid)
        progress_files.create(progress_file)
        os.environ[PROGRESS_FILE] = str(progress_file)
        os.environ[flight_recorder.ENV] = str(ray_cluster.get_collectives_file(self._directory, self._pid))
        progress.set_writer(None)
        ptrace.allow_tracing()
        atexit.register(self._record_end)
        sampler = ActivitySampler(progress_file)
        self._monitor = threading.Thread(target=_sample_forever, args=(sampler,), name="ciuic-monitor", daemon=True)
        self._monitor.start()


def _sample_forever(sampler: ActivitySampler) -> None:
    while True:
        time.sleep(registration.SAMPLE_SECONDS)
        sampler.sample()


# --- Events that concern all pods ---


class Relay:
    """An actor that reports the trainer's events in another pod."""

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        checkpoints.stages.lead()
        return function(*args)


_relays: list[Any] | None = None


def run_in_all_pods(function: Callable[..., Any], *args: Any) -> list[Any]:
    """Call a module-level function in this process and in one process of every other pod, on behalf of the whole job.

    Returns the results, with the local one first. A pod that fails or does not answer in time is left out with a
    warning.
    """
    checkpoints.stages.lead()
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized() or not isinstance(registration.get(), Member):
        return [function(*args)]
    relays = _start_relays(ray)
    calls = [(relay, relay.call.remote(function, *args)) for relay in relays]
    results = [function(*args)]
    deadline = time.monotonic() + RELAY_TIMEOUT_SECONDS
    for relay, call in calls:
        try:
            results.append(ray.get(call, timeout=max(1.0, deadline - time.monotonic())))
        except ray.exceptions.RayError as error:  # noqa: PERF203 - each pod fails separately
            relays.remove(relay)
            checkpoints.warn(
                "One pod no longer learns of the trainer's saves, because its relay actor failed"
                f" ({type(error).__name__}).",
                "Restart the job if no new checkpoints appear.",
            )
    return results


def _start_relays(ray: Any) -> list[Any]:
    global _relays
    if _relays is None:
        strategies = importlib.import_module("ray.util.scheduling_strategies")
        own_node = ray.get_runtime_context().get_node_id()
        actor = ray.remote(num_cpus=0)(Relay)
        _relays = [
            actor.options(scheduling_strategy=strategies.NodeAffinitySchedulingStrategy(node["NodeID"], False)).remote()
            for node in ray.nodes()
            if node["Alive"] and node["NodeID"] != own_node
        ]
    return _relays
