"""Restores a checkpoint in all pods together. The pods meet over their connections, and never wait for a file.

1. All pods are ready to serve their parts.
2. Each reads the indexes, opens the directories, and tells the others how it was left.
3. Each looks for the others' probes, and all learn who shares a volume.
4. The first pod of each volume undoes saves. All pods on it then write their share of the files, and wait for each other.

If the pods cannot meet, each only adds the files that it lacks, and the script runs.
"""

import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from ciuic_agent.peers.group import PodGroup
from ciuic_agent.peers.parts import BUSY_PEER_SECONDS, Holders, PartReader
from ciuic_agent.saves import rules
from ciuic_agent.saves.confinement import PathSigner, confine_plan
from ciuic_agent.saves.disk import Disk
from ciuic_agent.saves.holdings import Holdings
from ciuic_agent.saves.plan import NO_CHECKPOINT, RestoredAutomaticSave, RestorePlan, build_plan, open_stored
from ciuic_agent.saves.restore import Outcome, Preparer, describe_leftovers
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId, is_on_lineage
from ciuic_api.wire.messages import Directive
from ciuic_store.locations import Fetcher, Location
from ciuic_store.repository import CheckpointRepository
from ciuic_store.volume_watch import watch_volume

MEETING_SECONDS = 30.0
"""All pods get the order to start at once, so only a network that blocks them makes this expire."""
RESTORE_SECONDS = 6 * 3600.0

Value = TypeVar("Value")


class Preparation:
    """The restore of one attempt in one pod. After an error, `run` continues where it has stopped."""

    def __init__(
        self,
        config: AgentConfig,
        directive: Directive,
        disk: Disk,
        holdings: Holdings,
        group: PodGroup,
        repository: CheckpointRepository | None,
        is_needed: Callable[[], bool],
    ) -> None:
        self._config, self.directive, self._disk, self._holdings = config, directive, disk, holdings
        self._group, self._repository, self._is_needed = group, repository, is_needed
        self.plan: RestorePlan | None = None
        self.preparer = Preparer(disk, holdings, directive.attempt, None)
        self.outcome: Outcome | None = None
        self.deferred: list[str] = []
        """The files that are fetched once the ranks train, or wait for them."""
        self.marks: tuple[str, ...] = ()
        self._fetchers: dict[CheckpointId, tuple[Fetcher, PartReader]] = {}
        group.begin_attempt(directive.attempt, directive.slot)
        disk.forget_probes()
        for root in disk.journal.roots:
            shutil.rmtree(disk.get_own_dir(root) / "fetched", ignore_errors=True)
        holdings.discard(lambda checkpoint: not is_on_lineage(checkpoint, directive.attempt, directive.lineage))

    def meet(self) -> bool:
        """Wait until all pods serve their parts, and return whether they do."""
        return self._gather("ready", True, timeout_seconds=MEETING_SECONDS) is not None

    def run(
        self,
        checkpoint: CheckpointId | None,
        automatic: RestoredAutomaticSave | None = None,
        *,
        may_defer: bool = False,
    ) -> None:
        """Prepare the directories. With `automatic`, the script loads that save, and `checkpoint` is only its base."""
        has_met = self.meet()
        if checkpoint is None:
            self._run(None, automatic, may_defer=False)
            return
        fetcher, reader = self._open(checkpoint, has_met=has_met)
        with closing(reader):
            self._run(fetcher, automatic, may_defer=may_defer)

    def _run(self, fetcher: Fetcher | None, automatic: RestoredAutomaticSave | None, *, may_defer: bool) -> None:
        disk, slot = self._disk, self.directive.slot
        keeps_files = automatic is not None and automatic.keeps_directories
        plan = self._open_directories(fetcher)
        own = describe_leftovers(disk, self.directive, plan.checkpoint if plan else None)
        if self._config.nodes > 1:
            own = replace(own, probe=disk.create_probe())
        pods = self._gather("leftovers", own) or [own]
        probes = tuple(pod.probe for pod in pods)
        volumes = self._gather("volumes", disk.find_volume(probes) if disk.root and len(pods) > 1 else slot)
        members = rules.list_members(volumes, slot) if volumes else (slot,)
        neighbors = [pods[member] for member in members] if volumes else [own]

        if len(members) > 1 and plan is not None:
            plan = self.confine(build_plan(self._config, plan.fetcher, plan.parts, slot, members=members))
        elif len(members) == 1 and not own.has_survived and not keeps_files:
            plan = self._add_update(plan)
        is_unloaded = automatic is not None and len(automatic.plan.stages) == 1 and not self._config.resume_args
        if plan is not None and is_unloaded:
            plan = plan.skip_foreign_state()
        self.plan, self.preparer = plan, Preparer(disk, self._holdings, self.directive.attempt, plan)
        self.marks = tuple(
            dict.fromkeys(mark for item in (*pods, *(plan.parts.values() if plan else ())) for mark in item.marks)
        )

        if keeps_files or not disk.root or slot != members[0]:
            self.outcome = Outcome()
        elif not volumes or rules.UNKNOWN_VOLUME in volumes:
            self.outcome = self.preparer.list_missing()
        elif self.outcome is None:
            self.outcome = self.preparer.undo(neighbors, has_other_disks=len(members) < self._config.nodes)
        self.outcome = (self._gather("undone", self.outcome, members) or [self.outcome])[0]
        self.deferred = []
        if plan is not None:
            self._write_share(plan, self.outcome, members, may_defer=may_defer and is_unloaded and len(members) == 1)
        self._gather("written", True, members)
        if not keeps_files:
            self.preparer.finish(neighbors)
        disk.journal.marks = self.marks

    def _gather(
        self, name: str, value: Value, slots: Sequence[int] = (), timeout_seconds: float = RESTORE_SECONDS
    ) -> list[Value] | None:
        with watch_volume(None):
            return self._group.gather(name, value, slots or range(self._config.nodes), self._is_needed, timeout_seconds)

    def _open(self, checkpoint: CheckpointId, *, has_met: bool) -> tuple[Fetcher, PartReader]:
        """Each part is read from its own pod if that has it, and otherwise from the store."""
        if checkpoint not in self._fetchers:
            holders: Holders = {**(self._group.listeners if has_met else {}), self.directive.slot: self._holdings}
            reader = PartReader(
                checkpoint, holders, self.directive.token, self._is_needed, retry_seconds=BUSY_PEER_SECONDS
            )
            fetcher = Fetcher(reader.locate, *open_stored(self._repository, checkpoint, self._is_needed))
            self._fetchers[checkpoint] = fetcher, reader
        return self._fetchers[checkpoint]

    def confine(self, plan: RestorePlan, *, is_automatic: bool = False) -> RestorePlan:
        """Check a plan against the directories of this job. See `confine_plan`."""
        known = [*self._disk.journal.roots, *map(os.path.realpath, filter(None, [self._config.checkpoint_directory]))]
        return confine_plan(plan, PathSigner(self.directive.path_key), known, is_automatic=is_automatic)

    def _open_directories(self, fetcher: Fetcher | None) -> RestorePlan | None:
        disk = self._disk
        if self._config.checkpoint_directory:
            disk.open(self._config.checkpoint_directory)
            Path(disk.root).mkdir(parents=True, exist_ok=True)  # The script may have deleted it.
        if fetcher is None:
            return None
        plan = self.confine(
            build_plan(self._config, fetcher, dict(enumerate(fetcher.read_parts())), self.directive.slot)
        )
        self._watch(plan)
        is_stored = any(entry.extents for entry in plan.part.files.values())
        if self._repository is not None and is_stored and not disk.journal.attempt and not self._holdings.parts:
            writer = self._repository.find_writer(plan.part.checkpoint)
            # An earlier job of this run may have used the volume.
            if writer != self._config.job_uid and not disk.is_empty(disk.home):
                disk.load_journal(writer)
        return plan

    def _watch(self, plan: RestorePlan) -> None:
        stage_directories = plan.list_stage_directories()
        for directory in (*stage_directories, *plan.list_other_roots(), plan.root):
            self._disk.open(directory, is_stage=directory in stage_directories)
        self._disk.add_written([*plan.saves, *plan.files])

    def _add_update(self, plan: RestorePlan | None) -> RestorePlan | None:
        """Give a new disk the logs and results that the slot's previous pod has stored since the checkpoint."""
        directive = self.directive
        if self._repository is None or not self._disk.root or directive.attempt <= max(1, directive.run_start):
            return plan
        update = self._repository.open_update(directive.slot, directive.run_start, self._is_needed)
        if update is None or not self._continues(update, plan):
            return plan
        fetcher = plan.fetcher if plan else Fetcher()
        fetcher.replace_part(directive.slot, update)
        parts = {**(plan.parts if plan else {}), directive.slot: update.part}
        plan = self.confine(build_plan(self._config, fetcher, parts, directive.slot))
        self._watch(plan)
        return plan

    def _continues(self, update: Location, plan: RestorePlan | None) -> bool:
        part, config = update.part, self._config
        has_same_size = (part.nodes, part.world_size) == (config.nodes, config.nodes * config.ranks_per_node)
        return has_same_size and part.token == (plan.part.token if plan else NO_CHECKPOINT)

    def _write_share(self, plan: RestorePlan, outcome: Outcome, members: tuple[int, ...], *, may_defer: bool) -> None:
        """Write the outdated files of this pod's own part, and a share of those whose pod is on another volume."""
        slot, share = self.directive.slot, []
        for path in map(self._disk.expand, outcome.outdated):
            writer = plan.files[path].slot
            if slot != (writer if writer in members else members[writer % len(members)]):
                continue
            if may_defer and plan.is_deferrable(path) and not os.path.lexists(path):
                Path(path).parent.mkdir(parents=True, exist_ok=True)
                self.deferred.append(path)
            else:
                share.append(path)
        self.preparer.write(share)

        # With its part, this pod needs no store for the next restart.
        part = plan.parts.get(slot)
        is_as_saved = part is not None and (part.root, part.slots, part.nodes) == (
            plan.root,
            members,
            self._config.nodes,
        )
        if part is not None and is_as_saved and plan.checkpoint not in (None, *self._holdings.parts):
            self._holdings.add(part, is_stored=True)
