"""A simulated job whose pods have the same paths on separate disks, as real pods do, and a store of a limited speed.

It works like `SavingJob`, but without `checkpoint.directory`. Only one pod acts at a time, and its disk is renamed to
`job.disk` meanwhile. The test must replace `time.monotonic` with `job.now`.
"""

import math
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, cast

import msgspec

from ciuic.ipc.attempt_directory import Fact
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.source import Ending, SourceDamagedError, Upload
from ciuic_agent.peers.group import PodGroup
from ciuic_agent.saves.staging import FINAL_UPDATE, StagingArea
from ciuic_agent.saves.watch.coordinator import Coordinator
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import Attempt, filter_by_lineage, is_on_lineage
from ciuic_api.wire.messages import Directive, Restore, Tier
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.backends.transfers import run_concurrently
from ciuic_store.parts import LocalPart
from ciuic_store.repository import CheckpointRepository
from tests.support.builders import agent_config
from tests.support.checkpoint_files import write_file
from tests.support.saving_job import Script, create_source

POLLS_PER_WAIT = 3
MAX_FINAL_WAITS = 1000


class _Link(DirectoryStore):
    """A pod's connection to the store. If a chunk may wait, it fails until the time for its bytes has passed."""

    def __init__(self, config: StoreConfig) -> None:
        super().__init__(config)
        self.allowed_bytes = 0.0
        self.may_wait = True

    def upload(self, key: str, body: Any, series: str = "") -> None:
        if "/chunks/" in key:
            if self.may_wait and body.size_bytes > self.allowed_bytes:
                raise StoreUnreachableError("the chunk is still on its way")
            self.allowed_bytes -= body.size_bytes
        super().upload(key, body, series)


class _Group(PodGroup):
    """Lets the other pods act while this one waits for them."""

    def __init__(self, pod: "Pod") -> None:
        super().__init__()
        self._pod = pod

    def call(self, slot: int, attempt: int, name: str, argument: object, kind: Any, timeout_seconds: float = 0) -> Any:
        answer = self._pod.job.pods[slot].group.answer(f"{attempt}/{name}", msgspec.json.encode(argument))
        return msgspec.json.decode(answer, type=kind | None)

    def gather(self, *arguments: Any) -> Any:
        self._pod.offer_parts()
        self._pod.job.turn.release()
        try:
            return super().gather(*arguments)
        finally:
            self._pod.job.turn.acquire()
            self._pod.mount()


class Pod:
    """It also is the coordinator's endpoint."""

    def __init__(self, job: "Job", slot: int) -> None:
        self.job = job
        self.slot = slot
        self.unmounted = job.base / f"disk-{slot}"
        self.attempt_dir = job.base / f"attempt-{slot}"
        write_file(self.unmounted / "work/train.py", "image")
        self.group = _Group(self)
        self.link = _Link(job.store)
        self.run = CheckpointRepository(self.link, "run", compatibility_key="", job_uid=job.config.job_uid)
        self.script = Script(job.disk)
        self.shards: dict[CheckpointId, Any] = {}
        """The index that arrives once the time for the bytes of its save has passed."""
        with self.acting():
            storage = job.base / f"agent-{slot}"
            self.saves = create_source(job.config, self.run, storage, slot, self.group, {}, job.disk / "work")
        self.offered = StagingArea(self.saves._disk, has_store=True)

    def mount(self) -> None:
        job = self.job
        if job.mounted is not self:
            if job.mounted is not None:
                job.disk.rename(job.mounted.unmounted)
            self.unmounted.rename(job.disk)
            job.mounted = self

    @contextmanager
    def acting(self) -> Iterator[None]:
        with self.job.turn:
            self.mount()
            yield

    def offer_parts(self) -> None:
        """Let the other pods read this one's parts while its disk is not mounted."""

        def relocate(local: LocalPart) -> LocalPart:
            places = {}
            for name in local.part.files:
                path, version = local.locate(name)
                places[name] = self.unmounted / path.relative_to(self.job.disk), version
            return LocalPart(local.part, local.slot, places.__getitem__)

        staging = self.saves.staging
        self.offered.parts = {checkpoint: relocate(local) for checkpoint, local in staging.parts.items()}
        final = staging.find_part(FINAL_UPDATE)
        self.offered.final_update = final and relocate(final)

    def look(self, orders: Any) -> Any:
        return self._add_transfer(self.saves.attempt.watcher.look(orders))

    def _add_transfer(self, view: Any) -> Any:
        return msgspec.structs.replace(view, pending=(*view.pending, *self.shards))

    def offer(self, proposal: Any) -> Any:
        with self.acting():
            offer = self.saves.attempt.watcher.offer(proposal)
        return offer and msgspec.structs.replace(offer, view=self._add_transfer(offer.view))

    def hold(self, assignment: Any) -> Any:
        with self.acting():
            return self.saves.attempt.watcher.hold(assignment)

    def poll(self, *, is_last: bool = False) -> None:
        attempt = self.saves.attempt
        with self.acting():
            attempt._poll(self.script, is_last=is_last)
            attempt.use = attempt._describe_use(self.script)
            self.job.warnings.update(finding.cause for finding in self.saves.describe_use().findings)

    def upload(self, seconds: float) -> None:
        """Work in the order of the uploader. A save is sent in one piece, and cancels an update that is under way."""
        link = self.link
        pending = self.saves.list_pending()
        with self.acting():
            if pending and not self.shards:
                link.allowed_bytes = 0
                link.may_wait = False
                self._send_save(pending[0])
            link.allowed_bytes += seconds * self.job.bytes_per_second
            if link.allowed_bytes < 0:
                return
            while self.shards:
                self._commit(*self.shards.popitem())
            link.may_wait = True
            with suppress(StoreUnreachableError):
                self.saves.upload_update(lambda: True)
                link.allowed_bytes = 0

    def _send_save(self, upload: Upload) -> None:
        try:
            self.saves.upload(upload, lambda shard: self.shards.update({upload.checkpoint: shard}), lambda: True)
        except SourceDamagedError:
            self.saves.abandon(upload.checkpoint)

    def _commit(self, checkpoint: CheckpointId, shard: Any) -> None:
        lineage = self.job.lineage
        self.run.writer.put_shard(*shard)
        if is_on_lineage(checkpoint, len(lineage), lineage):
            self.run.writer.commit(checkpoint, lineage, len(self.job.pods))


class Job:
    def __init__(self, base: Path, arguments: Sequence[str], nodes: int, bytes_per_second: float = math.inf) -> None:
        """The command runs in `work` on each disk. Call `start` next."""
        self.base = base
        self.disk = base / "disk"
        self.bytes_per_second = bytes_per_second
        self.now = 0.0
        self.turn = threading.Lock()
        self.mounted: Pod | None = None
        self.warnings: set[str] = set()
        """The causes that the status has had so far."""
        (base / "store").mkdir(parents=True)
        self.store = StoreConfig(bucket="store", prefix="run", directory=str(base / "store"), concurrency=1)
        command = ("python", "train.py", *arguments)
        self.config = agent_config(store=self.store, nodes=nodes, checkpoint_directory="", command=command)
        self.run = CheckpointRepository(DirectoryStore(self.store), "run", compatibility_key="")
        self.lineage: tuple[Attempt, ...] = ()
        self.pods = [Pod(self, slot) for slot in range(nodes)]
        self.coordinator: Coordinator | None = None

    def start(self) -> CheckpointId | None:
        """Begin an attempt from the checkpoint that the operator would select, and return that."""
        parent = len(self.lineage) or None
        attempt = len(self.lineage) + 1
        directive = Directive(attempt=attempt, run=True, slot=0, parent=parent, path_key="key")
        local = []
        for pod in self.pods:
            with pod.acting():
                local.append(set(pod.saves.verify(msgspec.structs.replace(directive, slot=pod.slot))))
        known = set.intersection(*local).union(self.run.catalog.list_checkpoints())
        checkpoint = next(iter(filter_by_lineage(known, attempt - 1, self.lineage)), None)
        self.lineage += (Attempt(attempt=attempt, parent=parent, restored=checkpoint),)
        restore = Restore(checkpoint=checkpoint, tier=Tier.STORE) if checkpoint else None
        directive = msgspec.structs.replace(directive, lineage=self.lineage, restore=restore)
        failed = threading.Event()

        def prepare(pod: Pod) -> None:
            pod.group.listeners = cast(Any, {other.slot: other.offered for other in self.pods})
            with pod.acting():
                try:
                    pod.saves.prepare(msgspec.structs.replace(directive, slot=pod.slot), lambda: not failed.is_set())
                except BaseException:
                    failed.set()
                    raise

        run_concurrently(prepare, self.pods)
        self._wait_for_file_clock()
        for pod in self.pods:
            pod.saves.last_started = pod.saves.attempt
            pod.script = pod.saves.attempt.watcher.processes = Script(self.disk)
            pod.saves.attempt.watcher._clock = lambda: self.now
            shutil.rmtree(pod.attempt_dir, ignore_errors=True)
            pod.attempt_dir.mkdir()
            pod.saves._periods.begin(directive, pod.attempt_dir)
        self.close()
        first = self.pods[0].saves.attempt
        self.coordinator = Coordinator(self.config, attempt, self.pods, first.watcher.newest, clock=lambda: self.now)
        first._coordinator = self.coordinator
        self.wait(0.1, polls=1)
        return checkpoint

    def close(self) -> None:
        if self.coordinator is not None:
            self.coordinator.close()

    def _wait_for_file_clock(self) -> None:
        """Wait until new files get a later time than all that exist."""
        clock = self.base / "clock"
        clock.touch()
        before_ns = clock.stat().st_ctime_ns
        while clock.stat().st_ctime_ns == before_ns:
            clock.touch()

    def step(self, step: int) -> None:
        if not self.pods[0].script.activity.steps:
            self._wait_for_file_clock()
            for pod in self.pods:
                Fact.FIRST_STEP.record(pod.attempt_dir)
            self._wait_for_file_clock()
        for pod in self.pods:
            pod.script.report(steps=(step,))

    def wait(self, seconds: float, polls: int = POLLS_PER_WAIT) -> None:
        for _ in range(polls):
            self.now += seconds / polls
            for pod in self.pods:
                pod.poll()
            self.coordinator.poll()
        self._upload(seconds)

    def _upload(self, seconds: float) -> None:
        for pod in self.pods:
            pod.upload(seconds)

    def end(self, ending: Ending) -> None:
        """End all ranks. The pods do not wait for their uploads."""
        for pod in self.pods:
            pod.saves.handle_ranks_exited(ending)
        self._repeat_until(lambda: self.coordinator.orders.is_final, lambda: self.wait(0.1, polls=1))
        for pod in self.pods:
            pod.poll()
            pod.poll(is_last=True)

    def stop(self, ending: Ending) -> None:
        """End all ranks, and wait for the uploads."""
        self.end(ending)

        def is_done() -> bool:
            return not any(pod.shards or pod.saves.list_pending() or pod.saves.has_final_update() for pod in self.pods)

        self._repeat_until(is_done, lambda: self._upload(60))

    def _repeat_until(self, is_done: Callable[[], bool], action: Callable[[], None]) -> None:
        for _ in range(MAX_FINAL_WAITS):
            if is_done():
                return
            action()
        raise AssertionError("the job does not end")

    def replace_pods(self, *slots: int) -> None:
        """Lose some pods without any notice. The ranks of the others are killed."""
        for pod in self.pods:
            if pod.slot not in slots:
                pod.saves.handle_ranks_exited(Ending.KILLED)
                pod.poll()
        for slot in slots:
            self.pods[slot].mount()
            self.mounted = None
            shutil.rmtree(self.disk)
            self.pods[slot] = Pod(self, slot)
