"""Makes one checkpoint of the files in all pods.

It runs in slot 0, and calls the other pods over the agents' connections. Each `poll` sends the current `Orders` and
gets each pod's `View` back. When `completion.py` finds a complete save:

1. Each pod lists its files again and *offers* them. The save must still be complete with these fresh views.
2. The files of a shared volume are divided, and each pod *holds* its part.
3. The orders *conclude* the proposal. Only then does a pod count the part as a checkpoint, and let the script save
   again.

A proposal that fails is simply made again. Orders are level-triggered, so a lost call changes nothing.
"""

import logging
import math
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import islice
from typing import Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import TrainingStage
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.saves.disk import list_members
from ciuic_agent.saves.patterns import list_numbers
from ciuic_agent.saves.watch import completion
from ciuic_agent.saves.watch.completion import CompleteSave, Offer, Settings, View
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_store.backends.transfers import MAX_THREADS
from ciuic_store.parts import CheckpointPart, FileEntry, FileVersion, SaveKind

logger = logging.getLogger(__name__)

SILENCE_SECONDS = 30.0
"""After this time without an answer, a pod no longer waits for the others."""
MIRROR_SECONDS = 5.0
MIRROR_PAUSE_FACTOR = 10
"""Undeclared changes make a checkpoint at most this often, and after this multiple of the time that the last one
took."""
MAX_ORIGINALS = 512

Result = TypeVar("Result")


class Orders(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    root: str = ""
    """The directory of a pod whose own processes have named none."""
    probes: tuple[str, ...] = ()
    volumes: tuple[int | None, ...] = ()
    concluded: str = ""
    """The token of the last proposal that was taken or dismissed."""
    dropped: str = ""
    """The token of the last proposal that has failed."""
    upload: CheckpointId | None = None
    """All pods upload the same checkpoint, or slow ones would never complete any."""
    stored: CheckpointId | None = None
    """The newest checkpoint that no pod has yet to upload."""
    deleted: dict[str, CheckpointId] = {}
    """The saves that the script has deleted in slot 0, and that a stored checkpoint has replaced."""
    originals: dict[str, FileVersion] = {}
    """Some of `View.originals`. The others follow in later orders."""
    delayed: tuple[str, ...] = ()
    """The declared saves that any pod is still writing."""
    written: tuple[str, ...] = ()
    unfinished: tuple[str, ...] = ()
    """These two combine the views of all pods, once the ranks have ended."""
    lacks_pod: bool = False
    """Whether a pod has left after its success. No checkpoint can be taken without it."""
    is_final: bool = False
    is_agreed: bool = False
    """Whether the final orders rest on the views of all pods."""


class Proposal(msgspec.Struct, frozen=True, kw_only=True):
    token: str
    save: CompleteSave
    checkpoint: CheckpointId
    volumes: tuple[int | None, ...]
    stages: tuple[TrainingStage, ...]
    """The stages for a pod that has none of its own."""
    is_of_stage: bool
    excess_steps: int


class Assignment(msgspec.Struct, frozen=True):
    token: str
    files: dict[str, tuple[int, FileEntry]] | None
    """The files of a shared volume with the slot that stores each, or None if the pod stores what it has offered."""
    open_elsewhere: frozenset[str] = frozenset()
    """The files that another pod on the volume is writing, such as its database. This pod must not wait for them."""


class WatcherEndpoint(Protocol):
    """A pod's watcher, or a connection to it. A method returns None if the pod does not answer."""

    def look(self, orders: Orders) -> View | None: ...

    def offer(self, proposal: Proposal) -> Offer | None: ...

    def hold(self, assignment: Assignment) -> bool | None: ...


class Coordinator:
    """The decisions of one attempt."""

    def __init__(
        self,
        config: AgentConfig,
        attempt: int,
        pods: Sequence[WatcherEndpoint],
        restored: CheckpointPart | None,
        is_step_taken: Callable[[int], bool] = lambda step: False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Begin to coordinate the saves of one attempt.

        A save gets the next number if `is_step_taken`, so that its ID differs from that of an automatic save.
        """
        self._config = config
        self._attempt = attempt
        self._pods = pods
        self._threads = ThreadPoolExecutor(MAX_THREADS, "pods")
        """Starting new threads would cost more than the calls of a round."""
        self._is_step_taken = is_step_taken
        self._clock = clock
        self.orders = Orders()
        self._views = [View()] * len(pods)
        """The last answer of each pod."""
        self._silent_since = math.inf
        self._newest = restored.checkpoint if restored else None
        self._sees_saves = restored is not None and restored.kind > SaveKind.MIRRORED
        self._has_declared = restored is not None and restored.kind is SaveKind.DECLARED
        self._reported_step = -1
        if restored is not None and restored.kind is SaveKind.FRAMEWORK and restored.stages:
            self._reported_step = restored.saved_step or -1
        self._mirror_at = -math.inf
        self._has_mirrored_end = False
        """Whether a checkpoint has followed the end of all ranks. A change that it has left out must not cause more."""
        self.failures = 0
        """The number of complete saves in a row that could not be taken."""

    def poll(self) -> bool:
        """Do one round, and return whether all pods that are still needed have answered."""
        before = self.orders
        # This pod answers at once, so the call to the next one needs no thread.
        answers = [self._pods[0].look(before), *self._call_all(lambda slot: self._pods[slot].look(before), first=1)]
        self._views = views = [answer or last for answer, last in zip(answers, self._views, strict=True)]
        if silent := [view for view, answer in zip(views, answers, strict=True) if answer is None]:
            return self._continue_without(silent)
        self._silent_since = math.inf
        self._direct(views)
        is_current = all(view.concluded == before.concluded for view in views)
        has_probed = not self.orders.root or (self.orders.probes == before.probes and None not in self.orders.volumes)
        if is_current and has_probed and completion.have_heard_of_delays(views):
            save = self._find_save(views)
            if save is not None:
                proposal = self._propose(save, views)
                if self._take(proposal):
                    self.orders = replace(self.orders, concluded=proposal.token)
                    self.failures = 0
                else:
                    self.orders = replace(self.orders, dropped=proposal.token)
                    self.failures += 1
            if all(view.ending for view in views) and (save is None or self.failures > 1):
                self._order_final_updates()
        if self.orders != before:
            self._ask(lambda slot: self._pods[slot].look(self.orders))
        return True

    def _continue_without(self, silent: Sequence[View]) -> bool:
        """Return whether the attempt continues without the pods with these views, and end it after the last rank."""
        if any(view.ending is not Ending.SUCCEEDED for view in silent):
            return False
        self._silent_since = min(self._silent_since, self._clock())
        if self._clock() - self._silent_since > SILENCE_SECONDS:
            self.orders = replace(self.orders, lacks_pod=True)
            if all(view.ending for view in self._views):
                self._order_final_updates()
                self.give_up()
        return all(view.ending in (None, Ending.SUCCEEDED) for view in self._views)

    def _order_final_updates(self) -> None:
        written = tuple({path for view in self._views for path in view.written})
        unfinished = tuple(sorted(completion.list_unfinished(self._views)))
        self.orders = replace(self.orders, written=written, unfinished=unfinished, is_final=True, is_agreed=True)

    def give_up(self) -> None:
        """Tell the pods that still answer that no checkpoint follows, because another one is gone."""
        self.orders = replace(self.orders, is_final=True)
        self._ask(lambda slot: self._pods[slot].look(self.orders))

    def close(self) -> None:
        """End the threads after the last round."""
        self._threads.shutdown(wait=False)

    def _call_all(self, call: Callable[[int], Result | None], first: int = 0) -> list[Result | None]:
        slots = range(first, len(self._pods))
        if len(slots) <= 1:
            return list(map(call, slots))
        others = [self._threads.submit(call, slot) for slot in slots[1:]]
        try:
            return [call(first), *(future.result() for future in others)]
        finally:
            wait(others)  # After an error, the next round must not overtake these calls.

    def _ask(self, call: Callable[[int], Result | None]) -> list[Result] | None:
        results = [answer for answer in self._call_all(call) if answer is not None]
        return results if len(results) == len(self._pods) else None

    def _direct(self, views: Sequence[View]) -> None:
        """Update the orders that do not depend on a new save."""
        upload = self.orders.upload
        stored = self.orders.stored
        pending = {checkpoint for view in views for checkpoint in view.pending}
        is_current = all(view.concluded == self.orders.concluded for view in views)
        if is_current and upload not in pending:
            stored = upload if pending else self._newest
            upload = max(pending, default=upload)
        deleted = {}
        if stored is not None:
            deleted = {name: checkpoint for name, checkpoint in views[0].deleted.items() if checkpoint < stored}
        self.orders = replace(
            self.orders,
            root=next((view.root for view in sorted(views, key=lambda view: not view.stages) if view.root), ""),
            probes=tuple(view.probe for view in views) if all(view.root for view in views) else (),
            volumes=tuple(view.volume for view in views),
            upload=upload,
            stored=stored,
            deleted=deleted,
            originals=dict(islice((item for view in views for item in view.originals.items()), MAX_ORIGINALS)),
            delayed=tuple(sorted(completion.list_delayed(views))),
            lacks_pod=False,
        )

    def _find_save(self, views: Sequence[View]) -> CompleteSave | None:
        config = self._config
        is_due = self._clock() >= self._mirror_at or any(view.ending for view in views)
        may_mirror = is_due and not self._sees_saves and not self._has_mirrored_end
        declares_saves = self._has_declared or bool(config.checkpoint_pattern)
        settings = Settings(declares_saves, bool(config.completion_marker), may_mirror)
        save = completion.find_complete_save(views, settings)
        if save is None:
            return None
        if save.kind is SaveKind.FRAMEWORK and save.step is not None and save.step <= self._reported_step:
            return replace(save, kind=None, reason="it repeats an earlier stage")
        literals = list_numbers(filter(None, (config.checkpoint_pattern, config.completion_marker)))
        named = [number for number in list_numbers([save.name]) if number not in literals]
        if save.step is None and len(named) == 1:
            return replace(save, step=named[0])
        return save

    def _take(self, proposal: Proposal) -> bool:
        """Make a checkpoint of a save, or dismiss it. Returns False if a pod has not answered or a file has changed."""
        started_at = self._clock()
        save = proposal.save
        offers = self._ask(lambda slot: self._pods[slot].offer(proposal))
        if offers is None or not _is_same(save, self._find_save([offer.view for offer in offers])):
            return False
        if save.kind is None or not any(offer.has_save for offer in offers):
            reason = "it has written no file" if save.kind is not None else save.reason
            logger.info("the save %s is no checkpoint, because %s", save.name or "of the script", reason)
            return True

        volumes = {list_members(proposal.volumes, slot) for slot in range(len(offers))}
        assignments: dict[int, Assignment] = {}
        for members in volumes:
            files = completion.divide_files({slot: offers[slot] for slot in members}) if len(members) > 1 else None
            unfinished = frozenset(name for slot in members for name in offers[slot].unfinished)
            for slot in members:
                assignments[slot] = Assignment(proposal.token, files, unfinished - offers[slot].unfinished)
        results = self._ask(lambda slot: self._pods[slot].hold(assignments[slot]))
        if results is None or not all(results):
            logger.info("checkpoint %s is not taken yet, because its files have changed meanwhile", proposal.checkpoint)
            return False

        self._newest = proposal.checkpoint
        self._has_declared |= save.kind is SaveKind.DECLARED
        self._sees_saves |= save.kind > SaveKind.MIRRORED
        self._has_mirrored_end = all(offer.view.ending for offer in offers)
        if save.kind is SaveKind.FRAMEWORK and save.step is not None:
            self._reported_step = save.step
        self._mirror_at = self._clock() + max(MIRROR_SECONDS, MIRROR_PAUSE_FACTOR * (self._clock() - started_at))
        if not any(offer.view.pending for offer in offers):
            self.orders = replace(self.orders, upload=proposal.checkpoint)
        return True

    def _propose(self, save: CompleteSave, views: Sequence[View]) -> Proposal:
        # The ID must increase with each checkpoint. Without steps, it counts the saves.
        step = max(self._newest.step + 1 if self._newest else 0, 1 if save.step is None else save.step)
        excess_steps = 0
        if save.step is not None and save.kind is not SaveKind.FRAMEWORK:
            excess_steps = step - save.step + max(view.repeated_steps for view in views)
        leader = next((view for view in views if view.stages), views[0])
        return Proposal(
            token=uuid.uuid4().hex[:16],
            save=save,
            checkpoint=CheckpointId(step + self._is_step_taken(step), self._attempt),
            volumes=self.orders.volumes,
            stages=leader.stages,
            is_of_stage=leader.is_stage_running or save.kind is SaveKind.FRAMEWORK,
            excess_steps=excess_steps,
        )


def _is_same(save: CompleteSave, fresh: CompleteSave | None) -> bool:
    if fresh is None or (save.kind, save.paths, save.is_confirmed) != (fresh.kind, fresh.paths, fresh.is_confirmed):
        return False
    return save.step == fresh.step or not save.is_confirmed
