"""Informers keep local caches of the cluster's pods and nodes up to date with list and watch.

An ObjectCache holds the latest version of each object, from the watch or from the response to a write, so the operator
always sees its own writes. Each Watch updates one cache, either for the whole cluster or for one namespace.

Tenants choose the size and the number of their objects. A list is therefore cached page by page, as compact records,
and a cache can limit how many objects that belong to no job it keeps for each namespace.
"""

import asyncio
import contextlib
import logging
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Hashable, Iterator, Mapping
from typing import Generic, Protocol, TypeVar

import msgspec

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.backoff import backoff_seconds
from ciuic_operator.connections.errors import Forbidden, Gone, KubeError, Unavailable, WatchTimeout

from .client import ALL_NAMESPACES, Page

log = logging.getLogger(__name__)

IDLE_TIMEOUT_SECONDS = 70.0
"""A watch that receives nothing for this long is checked with a new list, because an idle cluster may send no
bookmarks."""
BACKOFF_SECONDS = (1.0, 30.0)
MAX_UNOWNED_PER_NAMESPACE = 512


class Record(Protocol):
    @property
    def uid(self) -> str: ...
    @property
    def version(self) -> int: ...
    @property
    def namespace(self) -> str: ...


R = TypeVar("R", bound=Record)
ChangeHandler = Callable[[R | None, R | None], None]


class ObjectCache(Generic[R]):
    """This cache indexes objects of one kind by UID and secondary keys, and calls `on_change(before, after)` for each
    change."""

    def __init__(
        self,
        keys: Mapping[str, Callable[[R], Hashable]],
        on_change: ChangeHandler[R],
        is_owned: Callable[[R], bool] = lambda record: True,
        merge: Callable[[R | None, R], R] = lambda before, record: record,
    ) -> None:
        self._merge = merge
        """This callback completes a new version of an object with what is remembered from the cached one."""
        self._is_owned = is_owned
        """Objects that fail this test are left out once their namespace has MAX_UNOWNED_PER_NAMESPACE of them."""
        self._unowned: set[str] = set()
        self._unowned_counts: Counter[str] = Counter()
        self._overflows = OnceLogger(log)
        self._keys = keys
        self._on_change = on_change
        self._by_uid: dict[str, R] = {}
        self._by_key: dict[str, dict[Hashable, dict[str, R]]] = {name: defaultdict(dict) for name in keys}
        self._versions: dict[str, int] = {}
        """The resourceVersion up to which each watch has delivered all changes, by its namespace or ALL_NAMESPACES."""

    def get_version(self, namespace: str = ALL_NAMESPACES) -> int:
        """Return the resourceVersion up to which the cache has all changes in a namespace."""
        return self._versions.get(namespace) or self._versions.get(ALL_NAMESPACES, 0)

    def get(self, uid: str) -> R | None:
        return self._by_uid.get(uid)

    def by_index(self, key: str, value: Hashable) -> Collection[R]:
        return tuple(self._by_key[key].get(value, {}).values())

    def __iter__(self) -> Iterator[R]:
        return iter(tuple(self._by_uid.values()))

    def __len__(self) -> int:
        return len(self._by_uid)

    def update_from_watch(self, record: R, namespace: str = ALL_NAMESPACES) -> None:
        """Cache an object from a watch event and advance the cache's resourceVersion."""
        self.advance(record.version, namespace)
        self.put(record)

    def update_from_response(self, record: R) -> None:
        """Cache an object from an API response, unless the watch has already reported its deletion."""
        if record.uid in self._by_uid or record.version > self.get_version(record.namespace):
            self.put(record)

    def remove(self, uid: str, version: int = 0, namespace: str = ALL_NAMESPACES) -> None:
        """Remove a deleted object from the cache."""
        self.advance(version, namespace)
        before = self._by_uid.pop(uid, None)
        if before is not None:
            self._unlink(before)
            if uid in self._unowned:
                self._unowned.remove(uid)
                self._unowned_counts -= Counter([before.namespace])
            self._notify(before, None)

    def retain(self, listed: Collection[str], version: int, namespace: str = ALL_NAMESPACES) -> int:
        """Remove the objects whose UIDs a complete list lacks, unless they are newer than it. Return their number."""
        in_scope = (r for r in self._by_uid.values() if namespace in (ALL_NAMESPACES, r.namespace))
        deleted = [r for r in in_scope if r.uid not in listed and r.version <= version]
        for old in deleted:
            self.remove(old.uid)
        self.advance(version, namespace)
        return len(deleted)

    def advance(self, version: int, namespace: str = ALL_NAMESPACES) -> None:
        self._versions[namespace] = max(self._versions.get(namespace, 0), version)

    def put(self, record: R) -> bool:
        """Cache an object if it is newer than the cached version, and return whether it was."""
        before = self._by_uid.get(record.uid)
        if before is not None and before.version >= record.version:
            return False
        if before is not None:
            self._unlink(before)
        elif not self._admit(record):
            return False
        record = self._by_uid[record.uid] = self._merge(before, record)
        for name, key in self._keys.items():
            self._by_key[name][key(record)][record.uid] = record
        self._notify(before, record)
        return True

    def _admit(self, record: R) -> bool:
        """Return whether there is room for a new object, and count it if it belongs to no job."""
        if self._is_owned(record):
            return True
        if self._unowned_counts[record.namespace] >= MAX_UNOWNED_PER_NAMESPACE:
            self._overflows.log(
                f"namespace {record.namespace} has more than {MAX_UNOWNED_PER_NAMESPACE} objects that have a job's"
                " label but belong to no job; the others are ignored"
            )
            return False
        self._unowned.add(record.uid)
        self._unowned_counts[record.namespace] += 1
        return True

    def _notify(self, before: R | None, after: R | None) -> None:
        try:
            self._on_change(before, after)
        except Exception:  # One object must not stop the watch that all jobs depend on.
            log.exception("cannot handle a change of %.300r", after or before)

    def _unlink(self, record: R) -> None:
        for name, key in self._keys.items():
            bucket = self._by_key[name][key(record)]
            bucket.pop(record.uid, None)
            if not bucket:
                del self._by_key[name][key(record)]


class _Event(msgspec.Struct, frozen=True):
    type: str
    object: msgspec.Raw


class _BookmarkMeta(msgspec.Struct, frozen=True, rename="camel"):
    resource_version: str
    uid: str = ""


class _Bookmark(msgspec.Struct, frozen=True):
    metadata: _BookmarkMeta


class _Error(msgspec.Struct, frozen=True):
    code: int = 0
    message: str = ""


_decode_event = msgspec.json.Decoder(_Event).decode
_decode_bookmark = msgspec.json.Decoder(_Bookmark).decode
_decode_error = msgspec.json.Decoder(_Error).decode


class Watch(Generic[R]):
    def __init__(
        self,
        name: str,
        store: ObjectCache[R],
        parse: Callable[[bytes | msgspec.Raw], R],
        pages: Callable[[], AsyncIterator[Page]],
        stream: Callable[[str, float], AsyncGenerator[bytes]],
        *,
        namespace: str = ALL_NAMESPACES,
        backoff_seconds: tuple[float, float] = BACKOFF_SECONDS,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.name = name
        self.synced = asyncio.Event()
        """This event is set after the first list. Until then, an object that is missing from the cache may still
        exist."""
        self.settled = asyncio.Event()
        """This event is set after the first list, or once access to the watch's namespace has been denied."""
        self._namespace = namespace
        self._store = store
        self._parse = parse
        self._pages = pages
        self._stream = stream
        self._backoff_seconds = backoff_seconds
        self._clock = clock
        self._progress_at = self._failed_at = clock()
        self._failures = 0
        """This counts the consecutive failures since the last watch event."""
        self._interruptions = OnceLogger(log)
        self._parse_errors = OnceLogger(log)

    def age(self) -> float:
        """Return the seconds since an event, a bookmark or a list last confirmed that the watch is up to date.

        An idle connection does not count, and neither does a list that reveals changes the watch has missed.
        """
        return self._clock() - self._progress_at

    def stuck_seconds(self) -> float:
        """Return the seconds without progress or an API error.

        A restart would not help a watch that keeps getting errors.
        """
        return min(self.age(), self._clock() - self._failed_at)

    async def run(self) -> None:
        """Keep the cache up to date with list and watch requests until canceled."""
        version: str | None = None
        timed_out = False
        while True:
            try:
                if version is None:
                    version = await self._list(timed_out)
                    timed_out = False
                version = await self._follow(version)
                self._failures = 0
            except WatchTimeout:
                version = None
                timed_out = True
            except Gone as error:
                version = None
                self._failures += 1
                if self._failures > 1:
                    await asyncio.sleep(self._retry_delay_seconds(error))
            except (KubeError, msgspec.DecodeError) as error:
                if version is not None:  # Resume from the last event that reached the cache.
                    version = str(max(int(version), self._store.get_version(self._namespace)))
                if isinstance(error, Forbidden) and self._namespace != ALL_NAMESPACES:
                    # Deleting a namespace also deletes the operator's RoleBinding. Other namespaces must not be
                    # affected.
                    self._progress_at = self._clock()
                    self.settled.set()
                self._failures += 1
                self._failed_at = self._clock()
                self._interruptions.log(f"watch of {self.name} was interrupted: {error}", key="interrupted")
                await asyncio.sleep(self._retry_delay_seconds(error))

    def _retry_delay_seconds(self, error: Exception) -> float:
        after = error.retry_after if isinstance(error, Unavailable) else 0.0
        return max(after, random.uniform(0.5, 1.0) * backoff_seconds(self._failures, *self._backoff_seconds))

    async def _list(self, after_timeout: bool) -> str:
        listed: set[str] = set()
        version = ""
        changes = 0
        async for page in self._pages():
            for record in filter(None, map(self._try_parse, page.items or ())):
                changes += self._store.put(record)
                if self._store.get(record.uid) is not None:
                    listed.add(record.uid)
            version = page.metadata.resource_version
        changes += self._store.retain(listed, int(version), self._namespace)
        if after_timeout and changes:
            log.warning(f"watch of {self.name} missed {changes} changes; the cache was refreshed with a list")
        else:
            self._record_progress()
        self.synced.set()
        self.settled.set()
        return version

    async def _follow(self, version: str) -> str:
        """Process one watch request until the server closes it, and return the resourceVersion to resume from."""
        async with contextlib.aclosing(self._stream(version, IDLE_TIMEOUT_SECONDS)) as lines:
            async for line in lines:
                event = _decode_event(line)
                if event.type == "ERROR":
                    error = _decode_error(event.object)
                    if error.code == 410:
                        raise Gone(error.message)
                    raise Unavailable(f"the watch returned error {error.code}: {error.message}")
                meta = _decode_bookmark(event.object).metadata
                if event.type == "BOOKMARK":
                    self._store.advance(int(meta.resource_version), self._namespace)
                elif event.type == "DELETED":
                    self._store.remove(meta.uid, int(meta.resource_version), self._namespace)
                elif (record := self._try_parse(event.object)) is not None:
                    self._store.update_from_watch(record, self._namespace)
                version = meta.resource_version
                self._failures = 0
                self._record_progress()
        return version

    def _try_parse(self, raw: msgspec.Raw) -> R | None:
        try:
            return self._parse(raw)
        except Exception as error:  # noqa: BLE001 - one object must not stop the watch
            self._parse_errors.log(f"watch of {self.name}: skipping an object that cannot be parsed: {error}")
            return None

    def _record_progress(self) -> None:
        self._progress_at = self._clock()
        self._interruptions.reset(f"watch of {self.name} resumed")
