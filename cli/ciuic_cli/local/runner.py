"""The second executor of the planner's decisions. It stands in for the operator, the API server and the kubelet.

A pass observes, plans, persists and acts, as in a cluster. The pod is an agent process, and the cluster has one node
and no other to move to. Stopping and continuing are a suspension and its end, so a run whose runner was killed is
first suspended, and that costs it no restart.

The runner has its own thread, because a terminal can block its writer for any length of time.
"""

import asyncio
import hmac
import math
import queue
import secrets
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import IO

import msgspec

from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import Fact
from ciuic.ipc.processes import ProcessRole
from ciuic.protocol.records import ShellEffect
from ciuic_agent.command_state import CommandState, read_state
from ciuic_agent.guest import GuestAgent
from ciuic_agent.reaper import Reaper
from ciuic_api import names
from ciuic_api.aio.tasks import race, wait_for_event
from ciuic_api.launchers import SHELLS
from ciuic_api.reasons import Reason
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.status.problems import Problem
from ciuic_api.wire import messages
from ciuic_api.wire.agent_config import Attachment, StoreConfig
from ciuic_operator import planner
from ciuic_operator.connections.agent_server.auth import Claim, Peer, Refused
from ciuic_operator.connections.agent_server.server import AgentServer
from ciuic_operator.connections.clock import SteadyClock, system_time
from ciuic_operator.connections.errors import NotFound
from ciuic_operator.connections.tenant_limits import TenantLimits
from ciuic_operator.model.plan import CreatePod, DeletePod, Plan
from ciuic_operator.model.status import is_blocked
from ciuic_operator.model.world import Agent, LocalCommand, Node, Pod, World
from ciuic_operator.outputs.alerts.dispatcher import AlertDispatcher
from ciuic_operator.outputs.alerts.sender import AlertSender
from ciuic_operator.outputs.records.recorder import Recorder
from ciuic_operator.planner.recovery.local_restarts import has_attempt_trained
from ciuic_operator.pods import sizing
from ciuic_operator.pods.agent import Platform, build_agent_config
from ciuic_operator.watchdog.faults import find_faults
from deepseekjob.cluster.job_summary import get_command
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.machine import NODE, RunDirectory
from deepseekjob.errors import ClientError
from deepseekjob.notices import report_warning

from .release import release_run
from .run import Run

PASS_SECONDS = 1.0
FLUSH_SECONDS = 5.0
FROZEN_SECONDS = 10.0
"""A longer time between two passes means that the run or its machine was suspended."""
STORE_REASONS = (Reason.WAITING_FOR_STORE, Reason.STORE_REFUSED)
STORE_REMEDY = "Check the bucket and your AWS credentials, or add --store DIRECTORY to keep the checkpoints on a disk."
MAX_LOG_BYTES = 64 * 1024**2
"""The log is rotated at this size, and one older file is kept."""
MAX_QUEUED_LINES = 100_000
IDLE_STATES = (*TERMINAL, State.SUSPENDED)
SUSPENSION = {"spec": {"runPolicy": {"suspend": True}}}


def limit_stalls(agent: Agent, seconds: float) -> Agent:
    """Return an agent whose ranks have been inactive for at most this long."""
    ranks = tuple(
        msgspec.structs.replace(
            rank,
            stalled_seconds=min(rank.stalled_seconds, seconds),
            no_output_seconds=min(rank.no_output_seconds, seconds),
        )
        for rank in agent.report.ranks
    )
    return replace(agent, report=msgspec.structs.replace(agent.report, ranks=ranks))


class Runner:
    """Runs one job until it has finished or stopped."""

    def __init__(
        self,
        run: Run,
        senders: Sequence[AlertSender] = (),
        attachment: Attachment | None = None,
        reaper: Reaper | None = None,
    ) -> None:
        """`reaper` has been started in advance for the first agent."""
        self.job = run.job
        self.lines = queue.Queue[str](MAX_QUEUED_LINES)
        """The agent's new log lines. Those that do not fit are only in the log."""
        self.agent: GuestAgent | None = None
        self.exit_code = 1
        """The exit code of the program, if its failure has ended the job."""
        self.obstacle: Problem | None = None
        """The reason why the job cannot start. In a cluster, it would wait until a person removes it."""
        self.planning = threading.Lock()
        """Another thread holds this to keep the runner from deciding anything."""
        self.trained_attempt: int | None = None
        self.unresumed_attempt: int | None = None
        """The last attempt that has taken a step without having loaded any of the command's earlier saves."""
        program = Path(next(iter(get_command(run.body["spec"])), ""))
        is_script = program.name in SHELLS or program.suffix == ".sh"
        # Only the startup hook can read a script, and a script that sets PYTHONPATH may keep it from loading.
        self.shell_effect = ShellEffect.MAY_HIDE if is_script else ShellEffect.PASSES_ON
        self.failures = queue.SimpleQueue[tuple[World, JobStatus]]()
        """For each new failure, the world in which it was found and the status that records it."""
        self.checkpoint_use = messages.CheckpointUse()
        """The last report about a command's saves."""
        self.has_requested_save = False
        self._saves_and_waits = False
        self._interrupted_until = self._paused_at = -math.inf
        self._observed_at = time.monotonic()
        self._reaper = reaper
        self._attachment = attachment
        self._last_command_state = CommandState()
        self._command_state_lock = threading.Lock()
        self._run = run
        self._cluster_uid = run.machine.read_cluster_uid()
        self._requests: Json = {}
        self._pod: Pod | None = None
        self._store: StoreConfig | None = None
        self._token = ""
        self._secret = secrets.token_bytes()
        self._stop_requests = 0
        self._was_killed = self.job.status.attempt > 0 and self.job.status.state not in IDLE_STATES
        self._has_started_ranks = False
        self._is_disk_failing = False
        self._now = SteadyClock()
        self._woken = asyncio.Event()
        self._receivers = frozenset(sender.receiver.name for sender in senders)
        self._alerts = AlertDispatcher(senders, system_time)
        self._recorder = Recorder(_RecordFiles(run.directory), lambda uid: self._server.agents(uid), self._now)
        self._server: AgentServer = AgentServer(
            admit=self._admit,
            check=lambda peer: None,
            is_leader=lambda: True,
            on_change=lambda uid, urgent: self._woken.set(),
            on_rejection=lambda code: None,
            limits=TenantLimits(),
            on_metrics=self._recorder.add_metrics,
        )
        self._loop = asyncio.new_event_loop()

    def start(self) -> Future[None]:
        """Start the job. The result is ready when no process of the job is left."""
        # This drops an old stop request.
        requests = {"metadata": self._run.directory.read("requests").get("metadata", {})}
        if self.job.status.state is State.FAILED and not self._run.apply_requests(requests).is_restart_requested:
            requests = {"metadata": {"annotations": {names.ANNOTATION_RESTART: self._now().isoformat()}}}
        self._run.directory.write("requests", requests)
        self._run.write_status(self.job.status)
        return ThreadPoolExecutor(1).submit(self._loop.run_until_complete, self._serve())

    def stop(self, *, at_once: bool = False) -> None:
        """Save and stop, or kill the ranks at once. Signal handlers and other threads may call this."""
        self._stop_requests = max(self._stop_requests, 2 if at_once else 1)
        self._loop.call_soon_threadsafe(self._woken.set)

    def raise_obstacle(self) -> None:
        """Raise ClientError if the job could not start."""
        if self.obstacle is not None:
            remedy = STORE_REMEDY if self.obstacle.reason in STORE_REASONS else self.obstacle.remedy
            raise ClientError(f"{self.obstacle.cause} {remedy or ''}")

    # ---- What the main thread asks and tells about a command

    def read_command_state(self) -> CommandState:
        """Return the state of the latest start, also after its agent has exited."""
        with self._command_state_lock:  # Both threads call this, and the slower one must not leave an older state.
            agent = self.agent
            if agent is not None and (state := read_state(agent.scratch_dir)).attempt_dir:
                self._last_command_state = state
                return state
            return replace(self._last_command_state, pids=())

    def wait_for_start(self, timeout_seconds: float) -> None:
        """Wait until `read_command_state` describes the attempt that the agent has been told to start, if any."""
        status = self.job.status
        deadline = time.monotonic() + timeout_seconds
        while status.ranks_started and time.monotonic() < deadline:
            if self.read_command_state().attempt == status.attempt:
                return
            time.sleep(0.01)

    def note_interruption(self, seconds: float) -> None:
        """Treat the command's end as a stop, if it comes within this time."""
        self._interrupted_until = max(self._interrupted_until, time.monotonic() + seconds)

    def note_pause(self) -> None:
        """Record that a person is keeping the command from training, so that no stall has lasted until now."""
        self._paused_at = time.monotonic()

    def request_save(self, is_wanted: bool) -> None:
        """Ask the training to save and then wait, or let it go on."""
        if is_wanted != self._saves_and_waits:
            self._saves_and_waits = is_wanted
            self.has_requested_save = True
            self._loop.call_soon_threadsafe(self._woken.set)

    # ---- The passes

    async def _serve(self) -> None:
        port = await self._server.start(0, None, "127.0.0.1")
        self._platform = Platform(server_url=f"ws://127.0.0.1:{port}{messages.PATH}", cluster=self._cluster_uid)
        try:
            await race(self._reconcile(), self._recorder.run(), self._alerts.run())
        finally:
            await self._end_agent()
            if self._store is not None and self.job.status.attempt and self._stop_requests < 2:
                await asyncio.to_thread(release_run, self._store, self.job.uid)
            await self._recorder.flush(FLUSH_SECONDS)
            await self._alerts.flush(FLUSH_SECONDS)
            await self._server.stop()

    async def _reconcile(self) -> None:
        while self._stop_requests < 2:
            self._woken.clear()
            await self._watch_agent()
            with self.planning:
                world = self._record_training(self._observe())
            plan = planner.plan(world)
            if not await self._persist(plan):
                await wait_for_event(self._woken, PASS_SECONDS)
                continue
            await self._execute(world, plan)

            status = plan.status
            if self._was_killed and status.state is State.SUSPENDED:
                self._was_killed = False
                continue
            if status.state in IDLE_STATES and self.agent is None:
                return
            self._has_started_ranks |= status.state in (State.STARTING, State.RUNNING)
            if is_blocked(status) and not self._has_started_ranks and not self._stop_requests:
                self.obstacle = status.problem or Problem(reason=status.reason, cause=status.message)
                self.stop()
            await wait_for_event(self._woken, min(plan.recheck_after, PASS_SECONDS))

    def _observe(self) -> World:
        agents = self._observe_agents()
        command = None
        if self.job.spec.command:
            command = self._observe_command(agents)
        requests = self._run.directory.read("requests")
        if self._stop_requests or self._was_killed:
            requests = merge_template(requests, SUSPENSION)
        if requests != self._requests:
            self._requests = requests
            self.job = replace(self._run.apply_requests(requests), status=self.job.status)
        return World(
            now=self._now(),
            job=self.job,
            pods=(self._pod,) if self._pod else (),
            agents=agents,
            nodes={NODE: Node(name=NODE, ready=True, unreachable=False)},
            cluster=self._cluster_uid,
            receivers=self._receivers,
            owner_alive=any(self._is_owner_running(agent.report) for agent in agents.values()),
            secret=self._secret,
            path_secret=self._run.path_secret,
            is_attended=True,
            local_command=command,
        )

    def _observe_agents(self) -> dict[str, Agent]:
        now = time.monotonic()
        if now - self._observed_at > FROZEN_SECONDS:
            self.note_pause()
        self._observed_at = now
        agents = self._server.agents(self.job.uid)
        return {uid: limit_stalls(agent, time.monotonic() - self._paused_at) for uid, agent in agents.items()}

    def _observe_command(self, agents: Mapping[str, Agent]) -> LocalCommand:
        is_interrupted = time.monotonic() < self._interrupted_until
        is_running = any(agent.report.state is messages.AgentState.RUNNING for agent in agents.values())
        state = self.read_command_state()
        if is_interrupted and not state.pids and (not is_running or self.agent is None):
            self._stop_requests = max(self._stop_requests, 1)
        is_current = state.attempt == self.job.status.attempt and bool(state.attempt_dir)
        return LocalCommand(
            trained_attempt=self.trained_attempt,
            shell_effect=self.shell_effect,
            has_saved_after_resume=is_current and bool(Fact.SAVED_AFTER_RESUME.read(Path(state.attempt_dir))),
            exit_code=state.exit_code,
            is_interrupted=is_interrupted,
        )

    def _record_training(self, world: World) -> World:
        """Remember what a command has done, because the reports and the records end with their attempt."""
        command = world.local_command
        if command is None or not world.checkpoint_uses:
            return world
        attempt = self.job.status.attempt
        self.checkpoint_use = world.checkpoint_uses[0]
        if self.trained_attempt != attempt:
            self.shell_effect = self._read_shell_effect()
            if has_attempt_trained(world, command):
                self.trained_attempt = attempt
        if world.has_attempt_stepped and self._has_ignored_saves():
            self.unresumed_attempt = attempt
        command = replace(command, trained_attempt=self.trained_attempt, shell_effect=self.shell_effect)
        return replace(world, local_command=command)

    def _has_ignored_saves(self) -> bool:
        """Return whether an earlier attempt has saved unwatched files, and this one has loaded none of them."""
        state = self.read_command_state()
        if state.attempt != self.job.status.attempt or not state.attempt_dir or self.checkpoint_use.adapter:
            return False
        directory = Path(state.attempt_dir)
        has_earlier_save = Fact.FIRST_UNWATCHED_SAVE.read(directory.parent) not in ("", directory.name)
        return has_earlier_save and not Fact.LOADED_UNWATCHED_SAVE.read(directory)

    def _read_shell_effect(self) -> ShellEffect:
        """Return what the scripts do if the running training fails, or the last result if none is running."""
        attempt_dir = self.read_command_state().attempt_dir
        programs = [record.program for record in processes.read_records(Path(attempt_dir))] if attempt_dir else []
        workers = [program for program in programs if program.role is ProcessRole.WORKER]
        others = [program for program in programs if program.role is ProcessRole.PROGRAM]
        others.sort(key=lambda program: (not program.is_background, program.started_at))
        return max((program.shell_effect for program in workers or others[-1:]), default=self.shell_effect)

    def _is_owner_running(self, report: messages.Report) -> bool:
        """Return whether another local run is writing to this job's run in the store."""
        owner = report.run.owner if report.run else None
        if owner is None or owner.uid == self.job.uid:
            return False
        pods = self._run.machine.list_objects("/pods", f"{names.LABEL_JOB_UID}={owner.uid}")
        return any(pod["status"]["phase"] == "Running" for pod in pods)

    async def _persist(self, plan: Plan) -> bool:
        """Write the status, and return whether the plan may be carried out. A full disk must not end the training."""
        if plan.status == self.job.status:
            return True
        try:
            await asyncio.to_thread(self._run.write_status, plan.status)
        except OSError as error:
            if not self._is_disk_failing:
                report_warning(
                    f"{error.strerror}: {self._run.directory.path}. Until it can be written, the run cannot restart"
                )
            self._is_disk_failing = True
            return plan.status.attempt == self.job.status.attempt
        self._is_disk_failing = False
        return True

    async def _execute(self, world: World, plan: Plan) -> None:
        has_new_failure = _get_failed_attempt(plan.status) != _get_failed_attempt(world.job.status)
        if has_new_failure and world.local_command is not None:
            self.failures.put((world, plan.status))
        self.job = replace(self.job, status=plan.status)
        if plan.status.state is State.FAILED and world.job.status.state is not State.FAILED:
            code = next((fault.exit_code for fault in find_faults(world) if fault.exit_code), 1)
            self.exit_code = code if code > 0 else 128 - code
        # The progress bar needs every report.
        directives = {
            uid: msgspec.structs.replace(each, idle_limit_seconds=0, saves_and_waits=self._saves_and_waits)
            for uid, each in plan.directives.items()
        }
        self._server.publish(self.job.uid, directives)
        self._alerts.observe(self.job)
        self._recorder.observe(world, plan.status)
        for action in plan.actions:
            if isinstance(action, CreatePod):
                await self._end_agent()
                self._start_agent(action.incarnation)
            elif isinstance(action, DeletePod) and self._pod is not None and self._pod.uid == action.uid:
                self._delete_pod(self._pod, action.grace_seconds)

    # ---- The agent

    def _start_agent(self, incarnation: int) -> None:
        no_pod: Json = {"volumes": [], "volumeMounts": [], "containers": [], "initContainers": []}
        config = build_agent_config(self.job, incarnation, self._platform, no_pod, no_pod)
        config = msgspec.structs.replace(config, excluded_paths=(*config.excluded_paths, self._run.machine.root.name))
        self._store = config.store
        config = msgspec.structs.replace(self._run.add_identity(config), attachment=self._attachment)
        self._token = secrets.token_urlsafe()
        reaper = self._reaper or Reaper()
        self._reaper = None
        self.agent = GuestAgent(
            reaper, self._run.directory.path, config, self._run.environ, self._token, self._run.lock_fd
        )
        self._log_writer = threading.Thread(target=self._write_log, args=(self.agent.output,), daemon=True)
        self._log_writer.start()
        name = names.pod_name(self.job.name, 0, incarnation)
        pod = Pod(name=name, uid=name, slot=0, incarnation=incarnation, phase="Running", node=NODE)
        self._pod = replace(pod, created_at=self._now(), running_since=self._now())

    def _delete_pod(self, pod: Pod, grace_seconds: int | None) -> None:
        if grace_seconds is None:
            grace_seconds = sizing.termination_grace_seconds(self.job)
        deadline = self._now() + timedelta(seconds=grace_seconds)
        self._pod = replace(pod, deleting=True, deletion_deadline=min(deadline, pod.deletion_deadline or deadline))
        if self.agent is not None:
            self.agent.terminate()
        self._woken.set()

    async def _watch_agent(self) -> None:
        """Record the agent's exit, and kill it at the end of its grace period."""
        pod = self._pod
        if pod is None:
            return
        code = self.agent.poll() if self.agent is not None else None
        is_overdue = pod.deletion_deadline is not None and self._now() >= pod.deletion_deadline
        if code is not None or is_overdue:
            await self._end_agent()
            phase = "Succeeded" if code == 0 else "Failed"
            self._pod = replace(pod, phase=phase, exit_code=code, running_since=None)
        if pod.deleting and self.agent is None:
            self._server.forget_pod(self.job.uid, pod.uid)
            self._pod = None

    async def _end_agent(self) -> None:
        if self.agent is not None:
            await asyncio.to_thread(self.agent.close)
            await asyncio.to_thread(self._log_writer.join, FLUSH_SECONDS)
            self.agent = None

    async def _admit(self, claim: Claim) -> Peer:
        pod = self._pod
        if pod is None or not hmac.compare_digest(claim.token.encode(errors="replace"), self._token.encode()):
            raise Refused(401, "bad-token", "the token is invalid", claim.remote)
        job = {"namespace": self.job.namespace, "job": self.job.name, "job_uid": self.job.uid}
        return Peer(pod_uid=pod.uid, pod_name=pod.name, slot=0, incarnation=pod.incarnation, **job)

    def _write_log(self, output: IO[bytes]) -> None:
        """Add the time to each line, as the kubelet does, until the agent has exited."""
        for line in output:
            with suppress(OSError), self._run.directory.log.open("ab") as log:
                log.write(f"{datetime.now(UTC).isoformat()} ".encode() + line.removesuffix(b"\n") + b"\n")
                if log.tell() > MAX_LOG_BYTES:
                    self._run.directory.log.replace(self._run.directory.rotated_log)
            with suppress(queue.Full):
                self.lines.put_nowait(line.decode(errors="replace").removesuffix("\n"))
        self._loop.call_soon_threadsafe(self._woken.set)


def _get_failed_attempt(status: JobStatus) -> int | None:
    return status.last_failure.attempt if status.last_failure else None


class _RecordFiles:
    def __init__(self, run: RunDirectory) -> None:
        self._run = run

    async def get_record(self, namespace: str, name: str) -> Json:
        if record := await asyncio.to_thread(self._run.read, name):
            return record
        raise NotFound(name)

    async def apply_record(self, body: Json) -> None:
        with suppress(OSError):  # The next status reports this.
            await asyncio.to_thread(self._run.write, body["metadata"]["name"], body)
