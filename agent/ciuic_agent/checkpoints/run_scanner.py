"""Scans of the run in the store, by which slot 0 checks the store, claims ownership and lists the restorable
checkpoints."""

import logging
import threading
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.fingerprint import describe_differences
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Directive, Owner, RunState, StoreState
from ciuic_store.backends.base import (
    CONNECT_SECONDS,
    ObjectNotFoundError,
    StoreError,
    StoreRejectedError,
    StoreUnreachableError,
)
from ciuic_store.manifest import DamagedCheckpointError, merge_attempts, sort_for_restore
from ciuic_store.redaction import redact
from ciuic_store.repository import CheckpointRepository

logger = logging.getLogger(__name__)

MAX_VALID_MANIFESTS = 16
"""A scan reports at most this many valid checkpoints, starting with those on the current lineage."""
MAX_CHECKED_MANIFESTS = 32
"""A scan reads at most this many checkpoint manifests."""
MAX_REPORTED_ATTEMPTS = 32
MAX_REPORTED_ERRORS = 8
MAX_ERROR_CHARACTERS = 200
RESPONSE_TIMEOUT_SECONDS = CONNECT_SECONDS
"""The store is reported as unreachable if it does not answer the first request of a scan within this time."""


class RunNotOwnedError(Exception):
    """Another job or a later attempt owns the run in the store, so this attempt must not commit checkpoints."""


@dataclass(frozen=True)
class _ManifestCheck:
    """The result of validating a checkpoint manifest: its compatibility key, or an error message."""

    compatibility_key: str = ""
    error: str = ""
    is_automatic: bool = False


@dataclass(frozen=True)
class _PendingScan:
    """A scan that has not yet received any response from the store."""

    attempt: int
    commits: int
    since: float

    def is_unanswered(self, last: RunState | None) -> bool:
        """Return whether the response is overdue, and the `last` result does not belong to this attempt either."""
        has_result = last is not None and last.scanned_attempt == self.attempt
        return not has_result and time.monotonic() - self.since >= RESPONSE_TIMEOUT_SECONDS


class RunScanner:
    """Tracks the owner and the checkpoints of the run in the store.

    Scans and claims block, so run them in a worker thread.
    """

    def __init__(
        self, config: AgentConfig, boot_id: str, store: CheckpointRepository | None, store_error: str = ""
    ) -> None:
        """Create the scanner.

        If the store's client could not be created, `store` is None and `store_error` explains why.
        """
        self._config = config
        self._boot_id = boot_id
        self._store = store
        self._has_create_if_absent: bool | None = None
        """This is None until the store has been probed."""
        self._claimed_attempt = 0
        self._checked: dict[CheckpointId, _ManifestCheck] = {}
        self._checked_attempt = -1
        self._owner_uid: str | None = None
        self._run_start = 0
        """The first attempt of that owner's run, which is recorded before its claim."""
        self._claim_lock = threading.Lock()
        self._store_error = store_error
        self.directive: Directive | None = None
        """The latest directive for the current attempt. It is set on the event loop."""
        self._run_state: RunState | None = None
        self._commits_at_scan = self._commits = 0
        """The number of checkpoint commits at the start of the last scan and now. If they differ, the scan is stale."""
        self._pending_scan: _PendingScan | None = None
        self.has_started_ranks = False
        """Whether the operator has accepted this pod's settings for the run. It is set on the event loop."""
        self._has_recorded_fingerprint = not config.fingerprint

    @property
    def run_state(self) -> RunState | None:
        """The result of the latest store scan, with `scanned_attempt` set to 0 if a later commit has made it stale.

        An unresponsive store is reported while the scan is still running, so that the attempt can resume from memory.
        """
        result = self._run_state
        commits = self._commits_at_scan
        pending = self._pending_scan
        if pending is not None and pending.is_unanswered(result):
            message = f"no response for {RESPONSE_TIMEOUT_SECONDS} s"
            result = RunState(store=StoreState.UNREACHABLE, message=message, scanned_attempt=pending.attempt)
            commits = pending.commits
        if result is None or commits == self._commits:
            return result
        return msgspec.structs.replace(result, scanned_attempt=0)

    def invalidate(self) -> None:
        """Mark the last store scan as stale.

        Call this after committing a checkpoint and before reporting the commit.
        """
        self._commits += 1

    def claim(self) -> bool:
        """Record this attempt as the run's owner. Returns False until the operator requests the claim.

        Raises RunNotOwnedError if another job or a later attempt owns the run.
        """
        directive = self.directive
        store = self._store
        if directive is None or store is None or not directive.claim:
            return False
        with self._claim_lock:
            if directive.run_start and not self._claimed_attempt:
                # This precedes the claim, or the next job could take the earlier run for this job's unfinished one.
                store.archive.put_run_start(directive.run_start)
            if self._claimed_attempt < directive.attempt:
                other = store.claims.claim(self._build_owner(directive.attempt), directive.take_over)
                if other is not None:
                    raise RunNotOwnedError(f"the run belongs to {self._describe_owner(other)}")
                self._claimed_attempt = directive.attempt
            # Every commit claims first, so no checkpoint is newer than the fingerprint.
            if self.must_record_fingerprint:
                store.files.put_fingerprint(self._config.fingerprint)
                self._has_recorded_fingerprint = True
            return True

    def _describe_owner(self, owner: Owner) -> str:
        name = "a later attempt of this job" if owner.uid == self._config.job_uid else f"job {owner.uid}"
        return f"{name} ({owner.namespace}/{owner.name}, attempt {owner.attempt})"

    @property
    def must_record_fingerprint(self) -> bool:
        return self.has_started_ranks and not self._has_recorded_fingerprint

    def record_fingerprint(self) -> None:
        """Try to store this job's settings as the run's fingerprint.

        Scans and uploads report any error of the store.
        """
        with suppress(StoreError, RunNotOwnedError):
            self.claim()

    def owns(self, attempt: int) -> bool:
        """Return whether this attempt still owns the run. A successor claims the run before listing checkpoints."""
        if self._store is None:
            return False
        return self._store.claims.read_owner(self._config.job_uid) == self._build_owner(attempt)

    def _build_owner(self, attempt: int) -> Owner:
        config = self._config
        return Owner(
            uid=config.job_uid, cluster=config.cluster, namespace=config.namespace, name=config.job, attempt=attempt
        )

    def scan(self, attempt: int) -> None:
        """Scan the run in the store and update `run_state`.

        The run is claimed first, so that the reported owner is current.
        """
        commits = self._commits
        self._pending_scan = _PendingScan(attempt, commits, since=time.monotonic())
        try:
            result = self._read_run_state(attempt)
        except StoreUnreachableError as error:
            result = RunState(store=StoreState.UNREACHABLE, message=str(error), scanned_attempt=attempt)
        except StoreError as error:
            result = RunState(store=StoreState.REFUSED, message=str(error), scanned_attempt=attempt)
        except Exception as error:
            logger.exception("scanning the checkpoint store failed with an unexpected error")
            result = RunState(store=StoreState.REFUSED, message=f"internal error: {error!r}", scanned_attempt=attempt)
        previous = self._run_state
        if previous is None or (result.store, result.message) != (previous.store, previous.message):
            if result.message:
                logger.warning("checkpoint store status is %s: %s", result.store, result.message)
            else:
                logger.info("checkpoint store status is %s", result.store)
        self._run_state = result
        self._commits_at_scan = commits
        self._pending_scan = None

    def _read_run_state(self, attempt: int) -> RunState:
        """Probe the store, claim the run, and list the checkpoints from which the operator selects.

        Raises StoreError.
        """
        store = self._store
        if store is None:
            raise StoreRejectedError(self._store_error)
        store.access.ping()  # This distinguishes an unresponsive store from a slow listing.
        self._pending_scan = None
        if self._has_create_if_absent is None:
            # A unique name keeps a delayed request of an earlier probe from changing the result.
            self._has_create_if_absent = store.access.probe(f"{self._boot_id}-{uuid.uuid4().hex[:6]}")
        try:
            self.claim()
        except RunNotOwnedError as error:
            logger.warning("%s", error)
        owner = store.claims.read_owner(self._config.job_uid)
        owner_uid = owner.uid if owner is not None else ""
        if owner_uid != self._owner_uid:
            self._owner_uid, self._run_start = owner_uid, store.archive.read_run_start()
        run_start = self._run_start
        if self.directive is not None:
            run_start = max(run_start, self.directive.run_start)
        attempts = [link for link in store.attempts.list_attempts() if link.attempt >= run_start]
        valid, errors, compatibility_key = self._check_manifests(store, attempts, attempt, run_start)
        return RunState(
            store=StoreState.OK,
            has_create_if_absent=self._has_create_if_absent,
            owner=owner,
            run_start=run_start,
            has_completed=attempt == 0 and store.archive.has_completed(owner_uid),
            attempts=tuple(attempts[-MAX_REPORTED_ATTEMPTS:]),
            manifests=tuple(valid),
            automatic_manifests=tuple(checkpoint for checkpoint in valid if self._checked[checkpoint].is_automatic),
            refused=tuple(_truncate_errors(errors)),
            compatibility_key=compatibility_key,
            changed_settings=self._compare_settings(store, is_from_script=bool(valid) and not compatibility_key),
            scanned_attempt=attempt,
            claimed_attempt=self._claimed_attempt,
            highest_attempt=store.catalog.highest_attempt() if attempt == 0 else 0,
        )

    def _compare_settings(self, store: CheckpointRepository, *, is_from_script: bool) -> tuple[str, ...]:
        if not self._config.fingerprint:
            return ()
        if is_from_script:
            return ("command was replaced with training",)
        stored = store.files.read_fingerprint()
        return describe_differences(stored, self._config.fingerprint, self._config.former_fingerprint)

    def _check_manifests(
        self, store: CheckpointRepository, recorded: Sequence[Attempt], attempt: int, run_start: int
    ) -> tuple[list[CheckpointId], list[str], str]:
        """Return the valid checkpoints in restore order, the errors of invalid ones, and the first compatibility
        key."""
        if self._checked_attempt != attempt:  # the failure of the previous attempt may also have destroyed checkpoints
            self._checked = {}
            self._checked_attempt = attempt
        attempts = recorded
        tip = None
        if (directive := self.directive) is not None:
            attempts = merge_attempts(recorded, directive.lineage)
            tip = directive.parent
        if tip is None:
            tip = max((link.attempt for link in attempts), default=0)
        checkpoints = {checkpoint for checkpoint in store.catalog.list_checkpoints() if checkpoint.attempt >= run_start}
        self._checked = {checkpoint: self._checked[checkpoint] for checkpoint in self._checked.keys() & checkpoints}
        valid: list[CheckpointId] = []
        errors: list[str] = []
        compatibility_key = ""
        for checkpoint in sort_for_restore(checkpoints, tip, attempts)[:MAX_CHECKED_MANIFESTS]:
            if len(valid) >= MAX_VALID_MANIFESTS:
                break
            result = self._check_manifest(store, checkpoint)
            if result is None:
                continue
            if result.error:
                errors.append(f"{checkpoint}: {result.error}")
            else:
                valid.append(checkpoint)
                compatibility_key = compatibility_key or result.compatibility_key
        return valid, errors, compatibility_key

    def _check_manifest(self, store: CheckpointRepository, checkpoint: CheckpointId) -> _ManifestCheck | None:
        """Check that a checkpoint is complete and fits this job's size.

        Returns None if it was deleted after the listing.
        """
        cached = self._checked.get(checkpoint)
        if cached is not None and not cached.error:
            return cached
        try:
            manifest = store.catalog.get_manifest(checkpoint)
            store.reader.check_present(manifest)
            result = _ManifestCheck(
                compatibility_key=manifest.compatibility_key,
                error=manifest.find_size_obstacle(self._config.nodes * self._config.ranks_per_node),
                is_automatic=manifest.is_automatic,
            )
        except ObjectNotFoundError:
            return None
        except DamagedCheckpointError as error:
            result = _ManifestCheck(error=str(error))
        self._checked[checkpoint] = result
        return result


def _truncate_errors(messages: list[str]) -> list[str]:
    """Redact error messages and limit their number and length, so that they fit into a report."""
    reported = [redact(message)[:MAX_ERROR_CHARACTERS] for message in messages[:MAX_REPORTED_ERRORS]]
    if len(messages) > MAX_REPORTED_ERRORS:
        reported.append(f"and {len(messages) - MAX_REPORTED_ERRORS} more")
    return reported
