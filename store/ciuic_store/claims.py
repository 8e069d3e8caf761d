"""Decides which job owns a run, using only PUT, GET and LIST. A claim is never overwritten:

claims/g<generation>.lock.json                 the first bidder; written only if the store has create-if-absent
claims/g<generation>.bid.<job UID>.json        the job wants to own the run
claims/g<generation>.a<attempt>.<job UID>.json the job owns the run
claims/g<generation>.a<attempt>.<job UID>.released.json   the job has stopped, and any job may bid

Each change of owner starts a new generation. A job writes its bid, lists the bids, and claims the run only if it is the
sole bidder. With read-after-write consistency, two bidders cannot both miss each other. The highest generation and
attempt wins, so a delayed write cannot restore an earlier owner. After a release, even the same job must bid again.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from ciuic_api.wire.messages import Owner
from ciuic_store.backends.base import (
    ObjectNotFoundError,
    Store,
    StoreRejectedError,
    StoreUnreachableError,
    WriteConflictError,
)

_NAME = re.compile(r"g(?P<generation>\d+)\.(?:lock|(?:bid|a(?P<attempt>\d+))\.(?P<uid>[\w-]+))(?:\.released)?\.json")


class AmbiguousOwnerError(StoreRejectedError):
    """Two jobs have written to the run as its owner. Nothing is restored or deleted until the user chooses one."""


class Claim(NamedTuple):
    generation: int
    attempt: int
    """This is 0 for a bid or a lock."""
    uid: str
    key: str


class ClaimLog:
    def __init__(self, store: Store, prefix: str) -> None:
        self._store = store
        self._prefix = f"{prefix}/claims/"
        self._owners: dict[str, Owner] = {}

    def list_claims(self) -> list[Claim]:
        """Return all claims, bids and locks, oldest first. Raises AmbiguousOwnerError."""
        claims = []
        for entry in self._store.list(self._prefix):
            match = _NAME.fullmatch(entry.key.removeprefix(self._prefix))
            if match is None:
                continue
            claims.append(Claim(int(match["generation"]), int(match["attempt"] or 0), match["uid"] or "", entry.key))
        claims.sort()
        owners: dict[int, str] = {}
        for claim in claims:
            if claim.attempt and owners.setdefault(claim.generation, claim.uid) != claim.uid:
                raise AmbiguousOwnerError(
                    f"the jobs with UIDs {owners[claim.generation]} and {claim.uid} claimed the run at the same time:"
                    f" delete one job, and the objects with its UID in {self._store.get_uri(self._prefix)}"
                )
        return claims

    def list_redundant(self, retained: int) -> list[str]:
        """Return the keys of old claims that decide nothing, because their generation has an earlier and a later
        one."""
        claims = [claim for claim in self.list_claims() if claim.attempt]
        triples = zip(claims, claims[1:-retained], claims[2:], strict=False)
        return [claim.key for before, claim, after in triples if before.generation == after.generation]

    def read_owner(self, own_uid: str) -> Owner | None:
        """Return the run's owner. If there are only bids, returns a bidder, preferably not the job `own_uid`."""
        return self._find_owner(self.list_claims(), own_uid)

    def list_owners(self) -> dict[int, Owner]:
        """Return the owner or a bidder of each generation, oldest first."""
        newest = {claim.generation: claim for claim in self.list_claims()}
        return {generation: self._read(claim.key) for generation, claim in newest.items()}

    def claim(self, claimant: Owner, take_over: str) -> Owner | None:
        """Claim the run. Returns None on success, or the other job or later attempt that prevents it.

        `take_over` is the UID of a job that may be replaced. The call can be repeated after any failure.
        """
        claims = self.list_claims()
        owner = self._find_owner(claims, claimant.uid)
        if owner is not None and not _may_follow(claims, owner, claimant, take_over):
            return owner
        generation = claims[-1].generation if claims else 0
        is_own_generation = owner is not None and owner.uid == claimant.uid and not owner.is_released
        is_owner = is_own_generation and claims[-1].attempt > 0  # Otherwise this job has only bid so far.
        if is_owner and owner is not None and owner.attempt >= claimant.attempt:
            return None if owner == claimant else owner
        if not is_owner:
            self._require_unused_attempt(claims, claimant)
            if not is_own_generation:
                generation += 1
            if rival := self._bid(generation, claimant):
                return rival
        self._write(f"g{generation}.a{claimant.attempt}.{claimant.uid}", claimant)
        owner = self._read_back(generation, claimant)
        return None if owner == claimant else owner

    def release(self, uid: str) -> None:
        """Let other jobs claim the run, if the job `uid` owns it. None of its processes may still write to the run."""
        claims = self.list_claims()
        if claims and claims[-1].uid == uid and claims[-1].attempt:
            owner = self._read(claims[-1].key)
            name = f"g{claims[-1].generation}.a{owner.attempt}.{uid}.released"
            self._write(name, msgspec.structs.replace(owner, is_released=True))

    def _bid(self, generation: int, claimant: Owner) -> Owner | None:
        """Bid for a generation, and return a rival if there is one."""
        if self._store.has_create_if_absent:
            # Only the lock holder bids, so there is a winner even if two jobs arrive together or listings lag.
            with suppress(WriteConflictError):
                self._write(f"g{generation}.lock", claimant, new=True)
            holder = self._read(f"{self._prefix}g{generation}.lock.json")
            if holder.uid != claimant.uid:
                return holder
        self._write(f"g{generation}.bid.{claimant.uid}", claimant)
        owner = self._read_back(generation, claimant)
        return None if owner.uid == claimant.uid else owner

    def _read_back(self, generation: int, claimant: Owner) -> Owner:
        """List the claims again after a write, and return the owner.

        Raises StoreUnreachableError if the listing lags.
        """
        claims = [claim for claim in self.list_claims() if claim.generation >= generation]
        owner = self._find_owner(claims, claimant.uid)
        if owner is None or (owner.uid == claimant.uid and owner.attempt < claimant.attempt):
            raise StoreUnreachableError(f"{self._store.location} does not list the new claim in {self._prefix} yet")
        return owner

    def _require_unused_attempt(self, claims: Sequence[Claim], claimant: Owner) -> None:
        """Refuse a takeover that would hide the checkpoints which another job wrote under the same attempt numbers."""
        for claim in claims:
            if claim.uid != claimant.uid and claim.attempt >= claimant.attempt:
                other = self._read(claim.key)
                raise StoreRejectedError(
                    f"job {other.namespace}/{other.name} used the run after this job was started: delete this job and"
                    " apply it again with checkpoint.run set, to resume from the newest checkpoint"
                )

    def _find_owner(self, claims: Sequence[Claim], own_uid: str) -> Owner | None:
        if not claims:
            return None
        newest = claims[-1]
        if newest.attempt:
            if newest.key not in self._owners:
                self._owners[newest.key] = self._read(newest.key)
            return self._owners[newest.key]
        bidders = [self._read(claim.key) for claim in claims if claim.generation == newest.generation]
        return max(bidders, key=lambda bidder: (bidder.uid != own_uid, bidder.attempt))

    def _write(self, name: str, owner: Owner, *, new: bool = False) -> None:
        self._store.put(f"{self._prefix}{name}.json", msgspec.json.encode(owner), new=new)

    def _read(self, key: str) -> Owner:
        try:
            return msgspec.json.decode(self._store.get(key)[0], type=Owner)
        except ObjectNotFoundError as error:  # S3 can reject both of two concurrent conditional writes.
            raise StoreUnreachableError(f"{key} has not been written yet") from error
        except msgspec.DecodeError as error:
            raise StoreRejectedError(f"{key} cannot be read ({error}): correct or delete it") from error


def _may_follow(claims: Sequence[Claim], owner: Owner, claimant: Owner, take_over: str) -> bool:
    if owner.uid in (claimant.uid, take_over):
        return True
    # An earlier owner would resume from its own checkpoints, and discard the progress that was made since.
    return owner.is_released and all(claim.uid != claimant.uid for claim in claims)


def find_attempt_owner(claims: Sequence[Claim], attempt: int) -> str | None:
    """Return the UID of the job that an attempt number belongs to, or None if it precedes all claims.

    A job has all numbers from its first claim up to the first claim of its successor.
    """
    return next((claim.uid for claim in reversed(claims) if 0 < claim.attempt <= attempt), None)
