"""Scans of the run in S3, by which slot 0 checks the store, claims ownership and lists the restorable checkpoints."""

import logging
import threading
import time
import uuid
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec

from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import Attempt, CheckpointId
from ciuic_api.wire.messages import Directive, Owner, RunState, StoreState
from ciuic_trainer.checkpointing.manifest import DamagedCheckpointError, merge_attempts, sort_for_restore
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.storage.s3 import (
    CONNECT_SECONDS,
    ObjectNotFoundError,
    StoreError,
    StoreRejectedError,
    StoreUnreachableError,
)
from ciuic_trainer.system.redaction import redact

logger = logging.getLogger(__name__)

MAX_VALID_MANIFESTS = 16
"""A scan reports at most this many valid checkpoints, starting with those on the current lineage."""
CHECKED_AT_MOST = 32
"""A scan reads at most this many checkpoint manifests."""
ATTEMPTS_TOLD = 32
REFUSED_TOLD, REFUSED_CHARACTERS = 8, 200
ANSWER_SECONDS = CONNECT_SECONDS
"""The store is reported as unreachable if it does not answer the first request of a scan within this time."""


class NotOurs(Exception):
    """Another job or a later attempt owns the run in S3, so this attempt must not commit checkpoints."""


@dataclass(frozen=True)
class _Checked:
    """The result of validating a checkpoint manifest: its compatibility key, or an error message."""

    contract: str = ""
    refused: str = ""


@dataclass(frozen=True)
class _Unanswered:
    """A scan that has not yet received any response from S3."""

    attempt: int
    commits: int
    since: float


class RunWatch:
    """Tracks the owner and the checkpoints of the run in S3. Scans and claims block, so run them in a worker thread."""

    def __init__(self, config: AgentConfig, boot: str, store: CheckpointRepository | None, problem: str = "") -> None:
        """Create the scanner. If the S3 client could not be created, `store` is None and `store_error` explains why."""
        self._config = config
        self._boot = boot
        self._store = store
        self._probed = False
        self._claimed = 0
        self._checked: dict[CheckpointId, _Checked] = {}
        self._checked_for = -1
        self._claiming = threading.Lock()
        self._problem = problem
        self.directive: Directive | None = None
        """The latest directive for the current attempt. It is set on the event loop."""
        self._seen: RunState | None = None
        self._seen_commits = self._commits = 0
        """The number of checkpoint commits at the start of the last scan and now. If they differ, the scan is stale."""
        self._unanswered: _Unanswered | None = None

    @property
    def seen(self) -> RunState | None:
        """The result of the latest S3 scan, with `scanned_attempt` set to 0 if a later commit has made it stale.

        An unresponsive store is reported while the scan is still running, so that the attempt can resume from memory.
        """
        seen, commits, asked = self._seen, self._seen_commits, self._unanswered
        looked_for = seen.scanned_attempt if seen is not None else None
        if asked is not None and asked.attempt != looked_for and time.monotonic() - asked.since >= ANSWER_SECONDS:
            message = f"no response for {ANSWER_SECONDS} s"
            seen = RunState(store=StoreState.UNREACHABLE, message=message, scanned_attempt=asked.attempt)
            commits = asked.commits
        if seen is None or commits == self._commits:
            return seen
        return msgspec.structs.replace(seen, scanned_attempt=0)

    def outdate(self) -> None:
        """Mark the last S3 scan as stale. Call this after committing a checkpoint and before reporting the commit."""
        self._commits += 1

    def claim(self) -> bool:
        """Record this attempt as the run's owner in OWNER.json. Returns False until the operator requests the claim.

        Raises RunNotOwnedError if another job or a later attempt owns the run.
        """
        directive, store = self.directive, self._store
        if directive is None or store is None or not directive.claim:
            return False
        with self._claiming:
            if self._claimed >= directive.attempt:
                return True
            other = store.claim(self._owner(directive.attempt), directive.take_over)
            if other is not None:
                whose = "a later attempt of this job" if other.uid == self._config.job_uid else f"job {other.uid}"
                raise NotOurs(f"the run belongs to {whose} ({other.namespace}/{other.name}, attempt {other.attempt})")
            self._claimed = directive.attempt
            return True

    def owns(self, attempt: int) -> bool:
        """Return whether OWNER.json still names this attempt. A successor claims the run before listing checkpoints."""
        return self._store is not None and self._store.read_owner()[0] == self._owner(attempt)

    def _owner(self, attempt: int) -> Owner:
        config = self._config
        return Owner(
            uid=config.job_uid, cluster=config.cluster, namespace=config.namespace, name=config.job, attempt=attempt
        )

    def look(self, attempt: int) -> None:
        """Scan the run in S3 and update `run_state`. The run is claimed first, so that the reported owner is current."""
        commits = self._commits
        self._unanswered = _Unanswered(attempt, commits, since=time.monotonic())
        try:
            seen = self._look(attempt)
        except StoreUnreachableError as error:
            seen = RunState(store=StoreState.UNREACHABLE, message=str(error), scanned_attempt=attempt)
        except StoreError as error:
            seen = RunState(store=StoreState.REFUSED, message=str(error), scanned_attempt=attempt)
        except Exception as error:
            logger.exception("scanning the checkpoint store failed with an unexpected error")
            seen = RunState(store=StoreState.REFUSED, message=f"internal error: {error!r}", scanned_attempt=attempt)
        if self._seen is None or (seen.store, seen.message) != (self._seen.store, self._seen.message):
            if seen.message:
                logger.warning("checkpoint store status is %s: %s", seen.store, seen.message)
            else:
                logger.info("checkpoint store status is %s", seen.store)
        self._seen, self._seen_commits = seen, commits
        self._unanswered = None

    def _look(self, attempt: int) -> RunState:
        store = self._store
        if store is None:
            raise StoreRejectedError(self._problem)
        store.read_owner()  # a cheap request, which distinguishes an unresponsive store from a slow listing
        self._unanswered = None
        if not self._probed:
            # A unique name keeps an earlier probe whose response was lost from looking like a conflicting write.
            store.probe(f"{self._boot}-{uuid.uuid4().hex[:6]}")
            self._probed = True
        try:
            self.claim()
        except NotOurs as error:
            logger.warning("%s", error)
        owner, _ = store.read_owner()
        attempts = store.list_attempts()
        sound, refused, contract = self._manifests(store, attempts, attempt)
        return RunState(
            store=StoreState.OK,
            owner=owner,
            attempts=tuple(attempts[-ATTEMPTS_TOLD:]),
            manifests=tuple(sound),
            refused=tuple(_bounded(refused)),
            compatibility_key=contract,
            scanned_attempt=attempt,
            claimed_attempt=self._claimed,
            highest_attempt=store.highest_attempt() if attempt == 0 else 0,
        )

    def _manifests(
        self, store: CheckpointRepository, recorded: Sequence[Attempt], attempt: int
    ) -> tuple[list[CheckpointId], list[str], str]:
        """Return the valid checkpoints in restore order, the errors of invalid ones, and the first compatibility key."""
        if self._checked_for != attempt:  # the failure of the previous attempt may also have destroyed checkpoints
            self._checked, self._checked_for = {}, attempt
        directive = self.directive
        attempts = merge_attempts(recorded, directive.lineage if directive is not None else ())
        tip = directive.parent if directive is not None and directive.parent is not None else _highest(attempts)
        found = store.list_checkpoints()
        self._checked = {checkpoint: seen for checkpoint, seen in self._checked.items() if checkpoint in set(found)}
        sound: list[CheckpointId] = []
        refused: list[str] = []
        contract = ""
        for checkpoint in sort_for_restore(found, tip, attempts)[:CHECKED_AT_MOST]:
            if len(sound) >= MAX_VALID_MANIFESTS:
                break
            seen = self._check(store, checkpoint)
            if seen is None:
                continue
            if seen.refused:
                refused.append(f"{checkpoint}: {seen.refused}")
            else:
                sound.append(checkpoint)
                contract = contract or seen.contract
        return sound, refused, contract

    def _check(self, store: CheckpointRepository, checkpoint: CheckpointId) -> _Checked | None:
        """Check a checkpoint's manifest and that its shards exist. Returns None if it was deleted after the listing."""
        known = self._checked.get(checkpoint)
        if known is not None and not known.refused:
            return known
        try:
            manifest = store.get_manifest(checkpoint)
            store.check_present(manifest)
            seen = _Checked(contract=manifest.compatibility_key)
        except ObjectNotFoundError:
            return None
        except DamagedCheckpointError as error:
            seen = _Checked(refused=str(error))
        self._checked[checkpoint] = seen
        return seen


def _highest(attempts: Iterable[Attempt]) -> int:
    return max((link.attempt for link in attempts), default=0)


def _bounded(sentences: list[str]) -> list[str]:
    """Redact error messages and limit their number and length, so that they fit into a report."""
    told = [redact(sentence)[:REFUSED_CHARACTERS] for sentence in sentences[:REFUSED_TOLD]]
    more = len(sentences) - len(told)
    return [*told, f"and {more} more"] if more else told
