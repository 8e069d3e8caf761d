"""A job whose script is played by a test, with real files, the agents' real code, a real store and a simulated clock.

Nothing runs by itself: `wait` lets each agent poll and upload. What the hook and the kernel would report comes from
`Script`.
"""

import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import msgspec

from ciuic.ipc.attempt_directory import Fact
from ciuic.ipc.checkpoint_directory import Save, Scope
from ciuic.ipc.save_requests import Orders
from ciuic.protocol.records import CheckpointId
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from ciuic_agent.checkpoints.source import Ending, SourceDamagedError
from ciuic_agent.peers.group import PodGroup
from ciuic_agent.saves.periods import PeriodLog
from ciuic_agent.saves.processes import Access, Activity, ProcessObserver
from ciuic_agent.saves.requested.requests import SaveRequester
from ciuic_agent.saves.source import ScriptSource
from ciuic_agent.saves.watch.coordinator import Coordinator
from ciuic_agent.saves.watch.watcher import Watcher
from ciuic_api.wire.agent_config import AgentConfig, StoreConfig
from ciuic_api.wire.lineage import Attempt, filter_by_lineage
from ciuic_api.wire.messages import Directive, Restore, RetentionPolicy, Tier
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.backends.transfers import run_concurrently
from ciuic_store.repository import CheckpointRepository
from tests.support.builders import agent_config
from tests.support.checkpoint_files import read_tree
from tests.support.stored_files import read_stored_files

POLLS_PER_WAIT = 3


def create_source(
    config: AgentConfig,
    run: CheckpointRepository | None,
    storage: AutomaticSaveStorage | Path,
    slot: int = 0,
    group: PodGroup | None = None,
    inputs: Mapping[str, str] = {},
    working_directory: Path = Path(os.devnull),
) -> ScriptSource:
    """`storage` keeps the automatic saves, or is a directory for them."""
    if isinstance(storage, Path):
        storage = AutomaticSaveStorage(config, storage / "memory", storage / "disk")
    requester = SaveRequester(Orders())
    group = group or PodGroup()
    return ScriptSource(
        config,
        run,
        storage,
        requester,
        group,
        inputs=inputs,
        get_slot=lambda: slot,
        get_replica_tiers=dict,
        expects_peers=lambda: False,
        on_saved=lambda: None,
        on_work=lambda: None,
        periods=PeriodLog(Path(os.devnull, "periods.json")),
        working_directory=config.working_directory or str(working_directory),
        own_directories=[working_directory.with_name("scratch")],
    )


class Script(ProcessObserver):
    """The processes of one pod."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, 1)
        self.root = root
        self.activity = Activity()
        self.open_files: dict[str, Access] = {}
        self.after_listing: Callable[[], object] = lambda: None

    def read_activity(self, *, has_exited: bool) -> Activity:
        return self.activity

    def list_open_files(self, is_watched: Callable[[str], object]) -> dict[str, Access]:
        self.after_listing()
        return dict(self.open_files)

    def announce_states(self, directory: Path) -> None:
        self.state_directory = directory

    def report(self, **changes: Any) -> None:
        self.activity = replace(self.activity, **changes)

    def write(self, name: str, text: str = "data", mode: str = "w", *, keep_open: Access | None = None) -> None:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open(mode) as file:
            file.write(text)
        os.utime(path, ns=(time.time_ns(),) * 2)  # The kernel's own times are too coarse for a simulated clock.
        self.open_files.pop(str(path), None)
        if keep_open is not None:
            self.open_files[str(path)] = keep_open

    def begin_save(self, name: str) -> None:
        path = str(self.root / name)
        self.report(open_saves=(path,), is_saving=True, is_saving_state=True, written=(*self.activity.written, path))

    def finish_save(self, scope: Scope = Scope.FILES, *, is_declared: bool = False) -> None:
        (path,) = self.activity.open_saves
        (step,) = self.activity.steps
        earlier = [other for save in self.activity.saves if save.observed_step == step for other in save.paths]
        save = Save(path, scope, None if scope is Scope.FILES else step, (), step, is_declared, (*earlier, path))
        self.report(open_saves=(), is_saving=False, is_saving_state=False, saves=(save,))

    @contextmanager
    def saving(self, name: str, scope: Scope = Scope.FILES) -> Iterator[None]:
        self.begin_save(name)
        yield
        self.finish_save(scope, is_declared=scope is not Scope.FILES)


class _Group(PodGroup):
    """Calls the other pods without a network."""

    def __init__(self, pods: list["Pod"]) -> None:
        super().__init__()
        self._pods = pods

    def call(self, slot: int, attempt: int, name: str, argument: object, kind: Any, timeout_seconds: float = 0) -> Any:
        answer = self._pods[slot].group.answer(f"{attempt}/{name}", msgspec.json.encode(argument))
        return msgspec.json.decode(answer, type=kind | None)


class Pod:
    def __init__(self, job: "SavingJob", slot: int, root: Path) -> None:
        self.root = root
        self.script = Script(root)
        self.group = _Group(job.pods)
        self.workspace = job.base / f"workspace-{slot}/workspace"
        settings: dict[str, Any] = {"store": job.store, "checkpoint_directory": str(root)}
        if job.is_discovered:
            settings |= {"checkpoint_directory": "", "command": ("train", "--output", str(root))}
        self.attempt_dir = job.base / f"attempt-{slot}"
        if job.is_lasting:
            settings["persistent_paths"] = (str(root.parent),)
        inputs = {}
        if job.upload_files is not None:
            self.workspace.mkdir(parents=True, exist_ok=True)
            settings["working_directory"] = str(self.workspace)
            for name, text in job.upload_files.items():
                (self.workspace / name).write_text(text)
                os.utime(self.workspace / name, (1, 1))  # Each pod gets an upload with the same times.
                inputs[str(self.workspace / name)] = text
        self.config = agent_config(**settings | job.settings)
        run = job.run if self.config.store else None
        self.saves = create_source(self.config, run, job.base / "agent", 0, self.group, inputs, working_directory=root)

    @property
    def watcher(self) -> Watcher:
        assert self.saves.attempt is not None
        return self.saves.attempt.watcher

    def read_files(self) -> dict[str, str]:
        return {name: data.decode() for name, data in read_tree(self.root).items()}


class SavingJob:
    def __init__(
        self,
        base: Path,
        *,
        nodes: int = 1,
        is_shared: bool = False,
        is_lasting: bool = False,
        is_discovered: bool = False,
        upload_files: dict[str, str] | None = None,
        keep: RetentionPolicy | None = None,
        **settings: Any,
    ) -> None:
        """`settings` are fields of the agent's configuration. The first attempt starts at once.

        With `upload_files`, each pod has a workspace with these files. A shared or lasting disk outlives its pods.
        With `is_discovered`, the job has no `checkpoint.directory`, and learns the directory from `report_directory`.
        A pod's `root` is then its working directory.
        """
        self.is_discovered = is_discovered
        self.is_lasting = is_lasting or is_shared
        self.upload_files = upload_files
        self.keep = keep or RetentionPolicy()
        self.base = base
        self.settings = {"nodes": nodes, **settings}
        self.now = 0.0
        (base / "store").mkdir(parents=True)
        self.store = StoreConfig(bucket="store", prefix="run", directory=str(base / "store"), concurrency=1)
        self.run = CheckpointRepository(
            DirectoryStore(self.store), "run", compatibility_key="", job_uid=agent_config().job_uid
        )
        self.is_store_up = True
        self.lineage: tuple[Attempt, ...] = ()
        self.pods: list[Pod] = []
        self.pods += [Pod(self, slot, base / f"disk-{0 if is_shared else slot}/out") for slot in range(nodes)]
        self.start()

    @property
    def script(self) -> Script:
        return self.pods[0].script

    def start(self, at_most_step: float = float("inf")) -> CheckpointId | None:
        """Begin an attempt from the checkpoint that the operator would select, and return that."""
        parent = len(self.lineage) or None
        attempt = len(self.lineage) + 1
        directives = [
            Directive(attempt=attempt, run=True, slot=slot, parent=parent, keep=self.keep)
            for slot in range(len(self.pods))
        ]
        local = set.intersection(
            *(set(pod.saves.verify(item)) for pod, item in zip(self.pods, directives, strict=True))
        )
        candidates = filter_by_lineage(local.union(self.run.catalog.list_checkpoints()), attempt - 1, self.lineage)
        checkpoint = next((item for item in candidates if item.step <= at_most_step), None)
        self.lineage += (Attempt(attempt=attempt, parent=parent, restored=checkpoint),)

        def prepare(directive: Directive) -> None:
            pod = self.pods[directive.slot]
            pod.group.listeners = cast(Any, {slot: other.saves.staging for slot, other in enumerate(self.pods)})
            restore = Restore(checkpoint=checkpoint, tier=Tier.STORE) if checkpoint else None
            pod.saves.prepare(msgspec.structs.replace(directive, lineage=self.lineage, restore=restore), lambda: True)
            pod.saves.last_started = pod.saves.attempt
            pod.script = Script(pod.root)
            pod.watcher.processes = pod.script
            pod.watcher._clock = lambda: self.now

        run_concurrently(prepare, directives)
        for pod, directive in zip(self.pods, directives, strict=True) if self.is_discovered else ():
            self._wait_for_file_clock()
            shutil.rmtree(pod.attempt_dir, ignore_errors=True)
            pod.attempt_dir.mkdir()
            pod.saves._periods.begin(directive, pod.attempt_dir)
        watchers = [pod.watcher for pod in self.pods]
        self.coordinator = Coordinator(
            self.pods[0].config, attempt, watchers, watchers[0].newest, clock=lambda: self.now
        )
        assert self.pods[0].saves.attempt is not None
        self.pods[0].saves.attempt._coordinator = self.coordinator
        self.wait()
        return checkpoint

    def step(self, step: int, seconds: float = 3.0) -> None:
        for pod in self.pods:
            if self.is_discovered and not pod.script.activity.steps:
                Fact.FIRST_STEP.record(pod.attempt_dir)
                pod.saves._periods.read()
                self._wait_for_file_clock()
            pod.script.report(steps=(step,))
        self.wait(seconds)

    def _wait_for_file_clock(self) -> None:
        """Wait until new files get a later time than all that exist."""
        clock = self.base / "clock"
        clock.touch()
        before_ns = clock.stat().st_ctime_ns
        while clock.stat().st_ctime_ns == before_ns:
            clock.touch()

    def report_directory(self, name: str = "") -> None:
        """Tell each agent the directory of the saves, as the hook does when the first one begins."""
        for pod in self.pods:
            pod.script.report(directories=(str(pod.root / name),))

    def wait(self, seconds: float = 3.0, polls: int = POLLS_PER_WAIT) -> None:
        for _ in range(polls):
            self.now += seconds / polls
            for pod in self.pods:
                pod.watcher.poll()
            self.coordinator.poll()
        if self.is_store_up:
            self.upload()

    def upload(self) -> None:
        for pod in self.pods:
            for upload in pod.saves.list_pending()[:1]:
                try:
                    pod.saves.upload(
                        upload, lambda shard: self.run.writer.put_shard(*shard) if shard else None, lambda: True
                    )
                except SourceDamagedError:
                    pod.saves.abandon(upload.checkpoint)
                self.run.writer.commit(upload.checkpoint, self.lineage, len(self.pods))

    def update_mirror(self) -> None:
        for pod in self.pods:
            assert pod.saves.attempt is not None
            pod.saves.attempt.update = pod.watcher.describe_update()
            pod.saves.upload_update(lambda: True)

    def end(self, ending: Ending = Ending.KILLED) -> None:
        for pod in self.pods:
            pod.watcher.ending = ending
        self.wait(0.1, polls=5)
        assert self.coordinator.orders.is_final
        for pod in self.pods:
            pod.watcher.poll()

    def stop(self, ending: Ending = Ending.STOPPED) -> None:
        """End the ranks, and store the final update of each pod."""
        self.end(ending)
        for pod in self.pods:
            assert pod.saves.attempt is not None
            pod.saves.attempt.describe_final_update()
            while pod.saves.has_final_update():
                assert pod.saves.upload_update(lambda: True)

    def replace_pod(self, slot: int = 0, *, keeps_disk: bool = False) -> None:
        """Lose a pod without any notice. The ranks of the other pods are killed."""
        root = self.pods[slot].root
        for pod in self.pods[:slot] + self.pods[slot + 1 :]:
            if pod.saves.attempt is not None:
                pod.watcher.ending = Ending.KILLED
                pod.watcher.poll()
        shutil.rmtree(self.pods[slot].workspace.parent, ignore_errors=True)
        if not keeps_disk:
            shutil.rmtree(root.parent, ignore_errors=True)
        self.pods[slot] = Pod(self, slot, root)

    def list_steps(self) -> list[int]:
        return sorted(checkpoint.step for checkpoint in self.run.catalog.list_checkpoints())

    def read_stored(self, checkpoint: CheckpointId | None = None) -> dict[str, str]:
        files = read_stored_files(self.base / "store/run", str(checkpoint or max(self.run.catalog.list_checkpoints())))
        return {name: data.decode() for name, data in files.items()}

    def count_stored_bytes(self) -> int:
        return sum(self.run.chunks.list_chunks().values())


def save_state(job: SavingJob, step: int, name: str = "last.pt", size_bytes: int = 2) -> None:
    """Save as `torch.save` does in rank 0, and go on training."""
    job.step(step)
    with job.script.saving(name):
        job.script.write(name, str(step).ljust(size_bytes))
    job.step(step + 1)


def list_findings(job: SavingJob) -> list[str]:
    saves = job.pods[0].saves
    assert saves.attempt is not None
    saves.attempt.watcher.heard_at = float("inf")
    saves.attempt.use = saves.attempt._describe_use(job.script)
    return [finding.cause for finding in saves.describe_use().findings]
