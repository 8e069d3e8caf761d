"""Commits, reads and deletes the checkpoints of one run in a store. All calls block. `layout.py` lists the objects.

A store offers no transactions or locks, only objects that appear atomically, and any writer can die between two
requests. The order of the requests therefore carries all guarantees:

- A checkpoint exists if and only if its manifest does. `writer.py` writes the manifest last and `retention.py` deletes
  it first, so an interruption leaves only shards that no reader uses and that retention collects.
- Whoever finds a manifest can also trace its lineage, because the attempt records are written before it.
- The key of a shard or chunk always gets the same content, so every write can be repeated after a lost response.
- No job can overwrite another's data, and `listing.py` hides the objects of a job that did not own the run.
- A checkpoint is never deleted after it has been pinned; see `retention.py`.
"""

from ciuic_store.backends.base import Store
from ciuic_store.claims import ClaimLog
from ciuic_store.pins import PinSet
from ciuic_store.repository.access import StoreAccess
from ciuic_store.repository.attempts import AttemptLog
from ciuic_store.repository.catalog import CheckpointCatalog
from ciuic_store.repository.chunks import ChunkStore
from ciuic_store.repository.code import CodeStore
from ciuic_store.repository.files import RunFiles
from ciuic_store.repository.layout import RunLayout
from ciuic_store.repository.leftovers import LeftoverCleaner
from ciuic_store.repository.listing import OwnedListing
from ciuic_store.repository.reader import CheckpointReader
from ciuic_store.repository.retention import RetentionExecutor
from ciuic_store.repository.updates import UpdateStore
from ciuic_store.repository.writer import CheckpointWriter
from ciuic_store.run_archive import RunArchive


class CheckpointRepository:
    """Connects the parts that make up one job's view of a run.

    It can be shared between threads, because its parts only cache what never changes.
    """

    def __init__(self, store: Store, prefix: str, *, compatibility_key: str, job_uid: str = "") -> None:
        """Open a run without a request. Without `job_uid`, it can be read and pinned, but gets no new checkpoint."""
        layout = RunLayout(prefix, job_uid)
        self.store = store
        self.access = StoreAccess(store, layout)
        self.claims = ClaimLog(store, prefix)
        self.pins = PinSet(store, prefix)
        self.archive = RunArchive(store, prefix)
        self.code = CodeStore(store, layout, self.access)
        self.chunks = ChunkStore(store, layout)
        self.files = RunFiles(store, layout)

        listing = OwnedListing(store, layout, self.claims)
        self.attempts = AttemptLog(store, layout, listing)
        self.catalog = CheckpointCatalog(store, layout, listing)
        self.updates = UpdateStore(store, layout, listing, self.chunks)
        self.writer = CheckpointWriter(store, layout, self.chunks, self.catalog, self.attempts, compatibility_key)
        self.reader = CheckpointReader(store, layout, self.chunks, self.catalog, compatibility_key)
        self.retention = RetentionExecutor(
            store, layout, self.chunks, self.catalog, self.attempts, self.pins, self.archive
        )
        self.leftovers = LeftoverCleaner(store, layout, self.claims, listing, self.pins)
