"""Collects the evidence from which the operator decides whether a script has resumed. See `ResumeEvidence`.

The startup hook reports the first step, errors while loading, and how the training state compares with that at the save. It
sees only Python, and most files are opened by C++ or Rust, so inotify tells whether the restored files have been read.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from inotify_simple import INotify, flags

from ciuic.ipc.checkpoint_directory import MAX_DIGEST_CHARACTERS, MAX_DIGESTS, Comparison, Digest, Observations
from ciuic.ipc.progress import Progress, Source
from ciuic_agent.directories.names import is_pointer, is_within
from ciuic_agent.directories.processes import ProcessObserver
from ciuic_agent.directories.restore_plan import RestorePlan
from ciuic_agent.ranks.hidden_failures import MAX_ERROR_CHARACTERS
from ciuic_agent.ranks.tracebacks import join_message, shorten
from ciuic_api.wire.messages import LoadFailure, ResumeEvidence, StateVerdict
from ciuic_store.archive import read_version
from ciuic_store.redaction import redact

MIN_TRAINING_SECONDS = 3.0
"""Before this time, a load and the next save can follow each other so closely that they look like a backup."""
ERROR_CHARACTERS = 300


def limit_digests(digests: Iterable[Digest]) -> tuple[Digest, ...]:
    by_rank = {digest.rank: digest for digest in digests if len(digest.text) <= MAX_DIGEST_CHARACTERS}
    return tuple(by_rank.values())[:MAX_DIGESTS]


def find_worst_comparison(observations: Sequence[Observations]) -> Comparison | None:
    """Return the worst verdict of all ranks. A process that found nothing to compare gives way to the rank's next one."""
    by_rank: dict[int, Comparison] = {}
    for record in observations:
        if record.comparison is None:
            continue
        rank = record.local_rank or 0
        earlier = by_rank.get(rank)
        if earlier is None or earlier.verdict is StateVerdict.UNKNOWN:
            by_rank[rank] = record.comparison
        else:
            by_rank[rank] = max(earlier, record.comparison, key=_get_severity)
    return max(by_rank.values(), key=_get_severity, default=None)


def _get_severity(comparison: Comparison) -> tuple[bool, StateVerdict]:
    return comparison.is_fatal, comparison.verdict


def find_load_failure(observations: Iterable[Observations]) -> LoadFailure | None:
    """Judge a pod's load by its first error, which may have caused the others. The observations are oldest first."""
    first = next((record.load_error for record in observations if record.load_error is not None), None)
    if first is None or first.is_external:
        return None
    message = join_message(redact(first.message[:MAX_ERROR_CHARACTERS]).splitlines())
    return LoadFailure(error=shorten(message, ERROR_CHARACTERS), is_injected=first.is_injected)


class ReadMonitor:
    """Records which restored files any process on this node reads before they are modified.

    The watches are on the files' directories, so the agent's own reads through staged hard links do not count.
    """

    _EVENTS = (
        flags.OPEN
        | flags.ACCESS
        | flags.CLOSE_NOWRITE
        | flags.CLOSE_WRITE
        | flags.MODIFY
        | flags.MOVED_FROM
        | flags.MOVED_TO
    )

    def __init__(self, paths: Iterable[str]) -> None:
        self._unmodified = set(paths)
        self._open: Counter[str] = Counter()
        self._directories: dict[int, str] = {}
        self._inotify: INotify | None = None
        self.read: set[str] = set()
        self.is_exhaustive = True
        """Whether a file that is not in `read` has certainly not been read."""
        try:
            self._inotify = INotify()
            for directory in {path.rpartition("/")[0] for path in self._unmodified}:
                self._directories[self._inotify.add_watch(directory, self._EVENTS)] = directory
        except OSError:
            self.is_exhaustive = False

    def poll(self) -> None:
        if self._inotify is None:
            return
        # A mapped file causes no event until it is unmapped, and a writer would have modified it by now.
        was_open = {path for path, count in self._open.items() if count > 0}
        for event in self._inotify.read(timeout=0):
            path = f"{self._directories.get(event.wd)}/{event.name}"
            if event.mask & flags.Q_OVERFLOW or (event.mask & flags.MOVED_FROM and path in self._unmodified):
                self.is_exhaustive = False
            elif path not in self._unmodified:
                continue
            elif event.mask & (flags.MODIFY | flags.CLOSE_WRITE | flags.MOVED_TO):
                self._unmodified.discard(path)
            elif event.mask & flags.OPEN:
                self._open[path] += 1
            else:
                self.read.add(path)
        self.read |= was_open & self._unmodified

    def is_modified(self, path: str) -> bool:
        return path not in self._unmodified

    def close(self) -> None:
        inotify, self._inotify = self._inotify, None
        if inotify is not None:
            inotify.close()


class ResumeObserver:
    """Watches one attempt that has restored a checkpoint. Create it before the ranks start."""

    def __init__(self, plan: RestorePlan, first_rank: int) -> None:
        self._plan = plan
        self._first_rank = first_rank
        needed = {path: file for path, file in plan.files.items() if file.is_needed}
        state = {path: file for path, file in needed.items() if not file.version.link and not is_pointer(path)}
        self._saved = {path for path, file in state.items() if not file.is_carried}
        self.digests = limit_digests(digest for part in plan.parts for digest in part.digests)
        for path in self._saved:
            if (present := read_version(path)) and present.modified_ns > state[path].version.modified_ns:
                self.digests = ()  # A later save has replaced the file, and was left in place.
        self._reads = ReadMonitor(state)
        self._identity = next((stage.identity for stage in plan.stages if stage.checkpoint == plan.name), "")
        """The stage that has saved the checkpoint. It is empty if no adapter has reported the save."""
        self._explicit_steps: dict[int, int] = {}
        self._had_stepped = self._was_loaded = False

    def close(self) -> None:
        self._reads.close()

    def poll_reads(self, *, has_stepped: bool, running_seconds: float) -> None:
        """Note whether this pod has loaded any part of the checkpoint. Determine `has_stepped` before the call.

        A script may also read its checkpoint to back it up before a save. That is no load.
        """
        earlier = set(self._reads.read)
        self._reads.poll()
        for path in (self._reads.read - earlier) & self._saved:
            is_replaced_at_once = self._reads.is_modified(path) and running_seconds > MIN_TRAINING_SECONDS
            self._was_loaded |= not (self._had_stepped or is_replaced_at_once)
        self._had_stepped = has_stepped
        if self._was_loaded:
            self._reads.close()

    def describe(self, processes: ProcessObserver, *, has_saved: bool, has_succeeded: bool = False) -> ResumeEvidence:
        """Return the evidence so far. `has_saved` tells whether the attempt has completed a save."""
        plan, has_stepped = self._plan, bool(processes.list_stepped())
        begun = [stage.identity for stage in processes.list_stages()]
        is_other_stage = plan.is_reported and bool(begun) and self._identity not in begun
        # A restarted script first passes through the stages that it had finished.
        is_catching_up = is_other_stage and any(stage.identity == begun[-1] for stage in plan.stages)
        has_continued = has_stepped or has_saved or (has_succeeded and self._was_loaded)

        first_steps = self._read_first_steps(processes.observations)
        is_stage_known = plan.is_reported or not first_steps
        if not first_steps and not plan.is_reported:
            first_steps = self._read_explicit_steps(processes.progress)

        worst = find_worst_comparison(processes.observations)
        load_failure = find_load_failure(processes.observations)
        if worst is not None and worst.is_fatal:
            load_failure = LoadFailure(error=worst.cause, is_injected=True)
        return ResumeEvidence(
            checkpoint=plan.part.checkpoint,
            is_confirmed=plan.part.is_confirmed,
            was_read=self._judge_reads(worst),
            unloaded_ranks=self._list_unloaded_ranks(processes),
            saved_step=plan.part.saved_step,
            first_steps=first_steps,
            is_stage_known=is_stage_known,
            has_continued=has_continued and not is_catching_up,
            is_other_stage=is_other_stage,
            load_failure=load_failure,
            state=worst.verdict if worst else None,
            state_cause=worst.cause if worst else "",
        )

    def _judge_reads(self, worst: Comparison | None) -> bool | None:
        """Return whether the checkpoint was loaded, or None if a read may have gone unnoticed."""
        # The steps of an earlier process, such as a smoke test, make a load look like a backup. An equal state proves it.
        if self._was_loaded or (worst is not None and worst.verdict is StateVerdict.MATCH):
            return True
        return False if self._reads.is_exhaustive else None

    def _read_first_steps(self, observations: Sequence[Observations]) -> dict[int, int]:
        """Return the step at which each rank's framework began to train. Of a rank's processes, the earliest counts."""
        steps = {}
        for record in reversed(observations):
            step, local_rank = record.first_steps.get(self._identity, -1), record.local_rank or 0
            if 0 <= step < 2**62 and 0 <= local_rank < 1024:  # The script can write anything into its record.
                steps[self._first_rank + local_rank] = step
        return steps

    def _read_explicit_steps(self, records: Sequence[Progress | None]) -> dict[int, int]:
        """Return the first steps of a script that uses the progress API, which need not report that it has resumed."""
        for local_rank, progress in enumerate(records):
            if progress is None or progress.source is not Source.EXPLICIT:
                continue
            if progress.first_step:
                self._explicit_steps.setdefault(self._first_rank + local_rank, progress.first_step)
            elif not self._reads.read and 0 < progress.step < (self._plan.part.saved_step or 0):
                self._explicit_steps.setdefault(self._first_rank + local_rank, 0)
        return dict(self._explicit_steps)

    def _list_unloaded_ranks(self, processes: ProcessObserver) -> tuple[int, ...]:
        """Return the ranks that train without having loaded the checkpoint, if other ranks were seen to load it."""
        if not processes.list_stepped():
            return ()
        loaded = set()
        for record in processes.observations:
            if any(map(self._is_part_of_save, record.loaded)):
                loaded.add(record.local_rank)
        if not loaded or None in loaded:
            return ()
        return tuple(self._first_rank + rank for rank in range(len(processes.progress)) if rank not in loaded)

    def _is_part_of_save(self, path: str) -> bool:
        return path in self._saved or is_within(path, self._plan.name) or is_within(self._plan.name, path)
