"""The agent's loop: look up the facts, step the supervisor, carry out what it asks. Built and started by `serving`."""

import asyncio
import functools
import logging
import os
import signal
import socket
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ciuic_api.agent_config import CACHE_ENV
from ciuic_api.lineage import CheckpointId
from ciuic_api.names import SPARE
from ciuic_api.protocol import (
    AGENT_RESTARTED,
    DELETION_CONFIRMATION_SECONDS,
    RANKS_REMAIN,
    AgentFailure,
    AgentState,
    Directive,
    Report,
    UploadState,
)
from ciuic_trainer.shared import messages

from . import memory, neighbours_identity, shared_memory, supervisor
from .beginning import Beginning
from .gpu_watch import GpuWatch
from .local_ranks import LocalRanks
from .log_upload import LogUpload
from .marker import Marker
from .neighbours import Neighbours
from .neighbours_copies import Copies
from .neighbours_reading import read_shard
from .off_loop import in_thread
from .orders import Orders
from .preload import Preload
from .readiness import Readiness
from .reporting import Start
from .restoring import Restoring
from .run_store import RunStore
from .run_watch import RunWatch
from .shard_cache import ShardCache
from .shortages import ShortageWatch
from .store import Refused, Store
from .supervisor import Effect, Facts, Local
from .uploads import Uploads
from .witness import Witness

logger = logging.getLogger(__name__)

TICK_SECONDS = 0.5
SHORT_TICK_SECONDS = 0.05
"""While the last lines of a rank that ended are read, and until the first step after a start, which is told at once."""
LOOK_AGAIN_SECONDS = 2.0
"""How often slot 0 looks at the run while an attempt waits for what it sees."""


class Runtime:
    def __init__(self, beginning: Beginning) -> None:
        self._config = config = beginning.config
        self._launch = beginning.launch
        self._marker = Marker(beginning.memory / "started")
        self._boot = uuid.uuid4().hex[:12]
        self._directive: Directive | None = None
        self._local: Local = supervisor.boot(self._marker.read(), time.monotonic())
        self._rebooted = self._local.started
        """Attempt whose ranks died with an earlier life of this agent; 0: none."""
        self._released = 0
        """Attempt whose lineage the memory tier and the uploads follow."""
        self._not_started: AgentFailure | None = None
        """Why the ranks of the attempt could not be started."""
        self._rendezvous: str | None = None
        self._sequence = 0
        self._told: tuple[object, ...] = ()
        self._threads = ThreadPoolExecutor(max_workers=4, thread_name_prefix="agent")
        self._woken = asyncio.Event()
        self._looking = asyncio.Event()
        self._wake: Callable[[], None] = lambda: None
        """Makes the loop look again, from any thread; set by `run`."""
        self._look_again: Callable[[], None] = lambda: None
        """Makes slot 0 look at the run again, likewise."""
        self.changed: Callable[[], None] = lambda: None
        """Called when a report is worth sending at once; set by `serving`."""
        self._store, problem = self._open_store()
        self._receiver: socket.socket | None = None
        """Where ranks send their messages; set by `run`."""
        self._watch = RunWatch(config, self._boot, self._store, problem)
        self._ranks = LocalRanks(self._launch, beginning.fork_server, self._woken.set, lambda: self._wake())
        self._readiness = Readiness(config.interface, self._threads, self._woken.set)
        self._restoring = Restoring(self._store, self._threads, self._woken.set)
        self._gpus = GpuWatch(lambda: self._wake())
        self._shortages = ShortageWatch(beginning.memory, lambda: self._wake())
        self._witness = Witness(
            self._store, self._launch.evidence_folder, self._threads, self._woken.set, self._gpus.evidence
        )
        self._copies = Copies(config, self._launch)
        self._neighbours = Neighbours(neighbours_identity.make(), self._launch.address, self._copies)
        self._preload: Preload | None = None
        if config.store is not None:
            folder = beginning.environ.get(CACHE_ENV)
            cache = ShardCache(Path(folder) / "ciuic-tokens", config.cache_bytes) if folder else None
            self._preload = Preload(config.store, cache)
        self._logs: LogUpload | None = None
        if self._store is not None and config.store is not None and self._launch.log_files:
            self._logs = LogUpload(Store(config.store), config.store.prefix, self._launch.log_folder)
            self._logs.start()
        self._uploads: Uploads | None = None
        if self._store is not None:
            self._uploads = Uploads(
                run=self._store,
                world_size=self._launch.world_size,
                claim=self._watch.claim,
                owns=self._watch.owns,
                committing=self._committing,
                deletion_seconds=DELETION_CONFIRMATION_SECONDS,
            )
            self._uploads.start()

    def _open_store(self) -> tuple[RunStore | None, str]:
        config = self._config.store
        if config is None:
            return None, ""
        try:
            store = Store(config)
        except Refused as error:
            return None, str(error)
        world_size, contract = self._launch.world_size, self._config.contract
        return RunStore(store, config.prefix, world_size=world_size, contract=contract), ""

    # --- the loop -------------------------------------------------------------------------------------------------

    async def run(self, asked_to_end: Sequence[int] = ()) -> int:
        """Until the supervisor says exit; returns the exit code. `asked_to_end`: signals that came before there was a loop."""
        loop = asyncio.get_running_loop()
        self._wake = lambda: _call_soon(loop, self._woken.set)
        self._look_again = lambda: _call_soon(loop, self._looking.set)
        loop.add_signal_handler(signal.SIGCHLD, self._woken.set)
        loop.add_signal_handler(signal.SIGTERM, self._terminate)
        if asked_to_end:
            self._terminate()
        self._receiver = receiver = messages.bind(self._launch.socket_path)
        loop.add_reader(receiver, self._hear_ranks)
        self._ranks.prefork()
        self._shortages.start()
        await self._neighbours.start()
        if self._config.accelerator == "nvidia":
            self._gpus.start()
        looking = asyncio.create_task(self._look_forever())
        try:
            while True:
                code = self._pass()
                if code is not None:
                    return code
                with suppress(TimeoutError):
                    async with asyncio.timeout(SHORT_TICK_SECONDS if self._is_brief() else TICK_SECONDS):
                        await self._woken.wait()
                self._woken.clear()
        finally:
            looking.cancel()
            loop.remove_reader(receiver)
            await self._neighbours.stop()

    def _is_brief(self) -> bool:
        """What goes on now is over soon, and waited for."""
        processes = self._ranks.processes
        return processes.ending() or (processes.alive() > 0 and self._ranks.start_so_far() is not Start.TRAINS)

    def hear(self, directive: Directive) -> None:
        """From the operator: kept if it is not older than what is known."""
        known = self._directive
        if known is not None and directive.attempt < known.attempt:
            return
        if known is not None and known.slot != SPARE == directive.slot:
            return  # from before this pod got its slot
        if known is None or known.slot != directive.slot:
            slot = f"slot {directive.slot} of {self._config.nodes}"
            logger.info("a spare: waits for a slot" if directive.slot == SPARE else slot)
        if directive != known:
            self._looking.set()
        self._directive = directive
        self._ranks.log.look_for(directive.log_patterns)
        self._copies.hear(directive)
        self._neighbours.know(directive.neighbours)
        if directive.attempt == self._local.attempt:
            self._watch.directive = directive
            if self._uploads is not None:
                self._uploads.confirm(directive.attempt, directive.keep, time.monotonic())
        self._resume_uploads(directive)
        if directive.save is not None and self._uploads is not None:
            self._uploads.save(directive.save)
        self._woken.set()

    def _terminate(self) -> None:
        logger.info("told to end: ranks write a last checkpoint")
        self._local = supervisor.terminate(self._local, time.monotonic())
        self._woken.set()

    def _hear_ranks(self) -> None:
        """All that they have sent by now."""
        assert self._receiver is not None
        while True:
            try:
                message = messages.decode(self._receiver.recv(messages.MAX_DATAGRAM_BYTES))
            except BlockingIOError:
                return
            if isinstance(message, messages.CheckpointWritten):
                self._neighbours.ask_soon()
                if self._uploads is not None:
                    self._uploads.wake()
            elif isinstance(message, messages.Profiled):
                self._witness.upload_profile(self._launch.folder(self._local.attempt) / Path(message.name).name)
            elif isinstance(message, messages.RestoreFailed):
                self._restoring.fail(message.failure)
                self._woken.set()
            elif message is not None:
                self._ranks.hear(message)
                self._woken.set()

    def _pass(self) -> int | None:
        now = time.monotonic()
        for rank in self._ranks.processes.reap(now):
            logger.log(
                logging.INFO if rank.exit_code == 0 else logging.WARNING,
                "rank %s ended with exit code %s",
                rank.rank,
                rank.exit_code,
            )
        self._hear_ranks()  # what a rank sent before it ended is told together with its end
        while True:
            before = self._local
            self._local, effects = supervisor.step(before, self._directive, self._facts(), now)
            if self._local.state is not before.state or self._local.attempt != before.attempt:
                logger.info("attempt %s: %s", self._local.attempt, self._local.state)
            for effect in effects:
                if isinstance(effect, supervisor.Exit):
                    return effect.code
                self._carry_out(effect)
            if self._local == before:
                break
        self._bear_witness()
        told = self._worth_telling()
        if told != self._told:
            self._told = told
            self.changed()
        return None

    def _worth_telling(self) -> tuple[object, ...]:
        """What is reported at once when it changes; everything else waits for the next second."""
        return (
            self._local,
            self._ranks.exit_codes(),
            self._ranks.start_so_far(),
            self._restoring.failed,
            self._restoring.broken,
            self._not_started,
            self._readiness.checked,
            self._watch.seen,
            self._uploads_done(),
            self._witness.newest,
            self._ranks.log.matched(),
            self._shortages.told,
            self._gpus.told,
            self._ranks.rollback,
            tuple(self._ranks.remarks.values()),
        )

    def _bear_witness(self) -> None:
        """Of a standstill when the operator asks; of a rank that ended badly at once, before its peers are killed."""
        directive, attempt = self._directive, self._local.attempt
        if directive is None or directive.attempt != attempt or not self._ranks.processes.members:
            return
        if directive.evidence:
            self._witness.ask(attempt, directive.evidence, directive.slot, self._ranks.subjects)
        ends = directive.finish or directive.stop  # ranks are killed for it, and what they did before is what counts
        if not ends and self._failure(time.monotonic()) is not None:
            self._witness.keep(attempt, directive.slot, self._ranks.subjects)

    def _facts(self) -> Facts:
        processes, restoring = self._ranks.processes, self._restoring
        return Facts(
            ranks_alive=processes.alive(),
            leftovers=len(processes.left_over()) if self._leftovers_matter() else 0,
            restored=restoring.restored,
            restore_failed=restoring.failed is not None or self._broken() is not None,
            uploads_done=self._told_all() and (self._uploads is None or self._uploads.done()),
            unsaved=self._local.terminated is not None and self._uploads is not None and self._uploads.unsaved(),
            importing=self._ranks.is_importing(time.monotonic()),
        )

    def _broken(self) -> AgentFailure | None:
        """Why this pod can not run the attempt."""
        return self._restoring.broken or self._not_started

    def _leftovers_matter(self) -> bool:
        """Looking for them reads all of /proc: only when ranks are to be ended."""
        directive = self._directive
        ending = directive is not None and (
            directive.attempt > self._local.attempt or directive.finish or directive.stop
        )
        return ending or self._local.terminated is not None

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case supervisor.Kill():
                self._ranks.processes.kill()
            case supervisor.Terminate():
                self._ranks.processes.terminate()
            case supervisor.Adopt():
                self._adopt()
            case supervisor.Restore(directive):
                self._release(directive)
                self._restore(directive)
            case supervisor.Start(directive):
                self._release(directive)
                self._start(directive)

    # --- a new attempt --------------------------------------------------------------------------------------------

    def _adopt(self) -> None:
        attempt = self._local.attempt
        self._ranks.begin()
        shared_memory.clear()
        self._gpus.begin()
        self._restoring.forget()
        self._copies.end()
        self._not_started, self._rebooted = None, 0
        self._rendezvous = self._launch.rendezvous()
        self._watch.directive = self._directive
        self._looking.set()
        self._readiness.begin(
            self._tiers(), lambda: self._local.attempt == attempt and self._local.state is AgentState.QUIESCED
        )

    def _tiers(self) -> memory.Tiers:
        without = self._config.training is None and self._config.store is None
        if self._directive is None or self._directive.slot == SPARE or without:
            return {}
        return self._launch.tiers(self._directive.slot)

    def _release(self, directive: Directive) -> None:
        """Once per attempt: from here on its lineage is what counts. Uploads first, as they hold what is discarded."""
        if self._released == directive.attempt:
            return
        self._released = directive.attempt
        tiers = self._tiers()
        if self._uploads is not None:
            self._uploads.order(self._orders(directive, directive.attempt))
        memory.discard_dead_branches(tiers, directive)
        self._copies.begin(directive)

    def _resume_uploads(self, directive: Directive) -> None:
        """What an earlier life of this agent left to upload goes on before the next attempt does."""
        if self._uploads is None or self._uploads.attempt or not self._rebooted:
            return
        tip = directive.attempt if directive.attempt == self._local.attempt else directive.parent
        if tip is not None:
            self._uploads.order(replace(self._orders(directive, tip), confirmed_at=float("-inf")))

    def _orders(self, directive: Directive, tip: int) -> Orders:
        return Orders(
            attempt=tip,
            slot=directive.slot,
            lineage=directive.lineage,
            tiers=self._tiers(),
            keep=directive.keep,
            confirmed_at=time.monotonic(),
        )

    def _restore(self, directive: Directive) -> None:
        assert directive.restore is not None
        attempt, checkpoint = directive.attempt, directive.restore.checkpoint

        def wanted() -> bool:
            return self._local.attempt == attempt and self._local.terminated is None

        beside = None
        if directive.restore.tier == "peer" and directive.token:  # none is told where no copies are kept
            keeper = self._neighbours.listener_of(self._copies.keeper(directive))
            beside = functools.partial(read_shard, keeper, directive.token, checkpoint, wanted)
        self._restoring.start(checkpoint, self._tiers(), wanted, beside)

    def _start(self, directive: Directive) -> None:
        try:
            # Noted before the first rank lives: if the agent dies now, the attempt counts as started.
            self._marker.write(directive.attempt)
            count = self._ranks.start(directive)
            if self._preload is not None:
                self._preload.follow(self._launch.data_folder(directive.attempt))
        except (OSError, RuntimeError) as error:  # the second where no thread is to be had
            message = f"the ranks could not be started: {error}"
            logger.error(message)
            fingerprint = f"StartFailed/{getattr(error, 'errno', 'thread')}"
            self._not_started = AgentFailure(reason="StartFailed", message=message, fingerprint=fingerprint)
            return
        start = f"from {directive.restore.checkpoint}" if directive.restore else "at step 0"
        logger.info("attempt %s: %s ranks start %s", directive.attempt, count, start)

    # --- slot 0 and the run ---------------------------------------------------------------------------------------

    async def _look_forever(self) -> None:
        """Slot 0 looks at the run whenever an attempt waits for what it sees."""
        while True:
            self._looking.clear()
            if self._should_look():
                attempt = self._local.attempt
                await in_thread(self._threads, lambda: self._watch.look(attempt))  # noqa: B023 - awaited at once
                self._woken.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_AGAIN_SECONDS):
                    await self._looking.wait()

    def _committing(self) -> None:
        """An attempt that is to start must be able to start from what was committed, however late."""
        self._watch.outdate()
        self._look_again()

    def _should_look(self) -> bool:
        directive = self._directive
        if directive is None or directive.slot != 0 or self._config.store is None:
            return False
        return self._local.state in (AgentState.QUIESCED, AgentState.RESTORING)

    # --- the report -----------------------------------------------------------------------------------------------

    def report(self) -> Report:
        self._sequence += 1
        now = time.monotonic()
        # Before the state of the uploads: "done" beside an older manifest than the last would hide the last one.
        uploads_done = self._uploads_done()
        # Before what is seen of the run, which must not lack what was committed.
        upload = self._uploads.state() if self._uploads is not None else UploadState()
        return Report(
            boot=self._boot,
            sequence=self._sequence,
            incarnation=self._config.incarnation,
            attempt=self._local.attempt,
            state=self._local.state,
            ranks=self._ranks.states(now),
            failure=self._failure(now),
            held=self._held(),
            kept=self._copies.kept(),
            run=self._watch.seen,
            restore_failed=self._restoring.failed,
            restore_waits=self._restoring.waiting(now),
            preflight=self._readiness.checked,
            rendezvous=self._rendezvous,
            listener=self._neighbours.listener,
            neighbours=self._neighbours.seen(),
            phase_times=self._ranks.phase_times(),
            evidence=self._witness.newest,
            log=self._ranks.log.seen(),
            shortages=self._shortages.told,
            gpu_faults=self._gpus.told,
            load=round(os.getloadavg()[0] / (os.cpu_count() or 1), 1),
            metrics=self._ranks.metrics(now),
            rollback=self._ranks.rollback,
            remarks=tuple(self._ranks.remarks.values()),
            upload=upload,
            ending=self._local.terminated is not None,
            uploads_done=uploads_done,
        )

    def _held(self) -> tuple[CheckpointId, ...]:
        """While ranks run, and until the pod is checked, what the headers say: nothing is to look lost. Before an attempt is
        released, what `memory.verified` found."""
        is_checked = self._local.state is AgentState.QUIESCED and self._readiness.checked is not None
        return self._readiness.verified if is_checked else memory.held(self._tiers())

    def _uploads_done(self) -> bool:
        alive = self._ranks.processes.alive()
        if alive or self._uploads is None:
            return not alive
        unknown = bool(self._rebooted) and not self._uploads.attempt  # whose slot this is has not been heard yet
        told_all = (
            self._told_all()
        )  # asked first: that is how logs learn that ranks have ended, while checkpoints go on
        return told_all and not unknown and self._uploads.done()

    def _told_all(self) -> bool:
        """What is not a checkpoint is in S3 too, or can not be brought there: log files, traces, what was seen of a failure."""
        logs_done = self._logs is None or self._logs.done(writing=self._ranks.processes.alive() > 0)
        return logs_done and self._witness.done()

    def _failure(self, now: float) -> AgentFailure | None:
        if self._rebooted and self._rebooted == self._local.attempt:
            return AgentFailure(reason=AGENT_RESTARTED, message="the agent was started anew (was it out of memory?)")
        if self._local.ranks_remain:
            living = self._ranks.processes.living()
            return AgentFailure(reason=RANKS_REMAIN, message=f"processes {living[:20]} do not end")
        return self._broken() or self._ranks.failure(now)


def _call_soon(loop: asyncio.AbstractEventLoop, what: Callable[[], None]) -> None:
    with suppress(RuntimeError):  # the loop has ended
        loop.call_soon_threadsafe(what)
