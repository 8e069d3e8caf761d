"""Collects the evidence from which the operator decides whether a script has resumed. See `ResumeEvidence`."""

from collections.abc import Iterable, Sequence

from ciuic.ipc.checkpoint_directory import MAX_DIGEST_CHARACTERS, MAX_DIGESTS, Comparison, Digest, Observations
from ciuic.ipc.progress import Progress, Source
from ciuic_agent.directories.load_errors import find_load_failure
from ciuic_agent.directories.names import is_pointer, is_within
from ciuic_agent.directories.processes import ProcessObserver, ReadMonitor
from ciuic_agent.directories.restore import RestorePlan
from ciuic_api.wire.messages import LoadFailure, ResumeEvidence, StateVerdict
from ciuic_store.archive import read_version

MIN_TRAINING_SECONDS = 3.0
"""Before this time, a load and the next save can follow each other so closely that they look like a backup."""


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


class ResumeObserver:
    """Watches one attempt that has restored a checkpoint. Create it before the ranks start."""

    def __init__(self, plan: RestorePlan, first_rank: int) -> None:
        self._plan = plan
        self._first_rank = first_rank
        state = {
            path: file
            for path, file in plan.files.items()
            if file.is_needed and not file.version.link and not is_pointer(path)
        }
        self._saved = {path for path, file in state.items() if not file.is_carried}
        self.digests = limit_digests(digest for part in plan.parts for digest in part.digests)
        for path in self._saved:
            if (present := read_version(path)) and present.modified_ns > state[path].version.modified_ns:
                self.digests = ()  # A later save has replaced the file, and was left in place.
        self._reads = ReadMonitor(state)
        self._stage = next((stage for stage in plan.stages if stage.checkpoint == plan.name), None)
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
        part, stages = self._plan.part, processes.list_stages()
        has_stepped = bool(processes.list_stepped())
        is_elsewhere = self._stage is not None and bool(stages)
        is_elsewhere = is_elsewhere and all(stage.identity != self._get_identity() for stage in stages)
        # A restarted script first passes through the stages that it had finished.
        is_catching_up = is_elsewhere and stages[-1].identity in {stage.identity for stage in self._plan.stages}
        has_continued = has_stepped or has_saved or (has_succeeded and self._was_loaded)
        first_steps = self._read_first_steps(processes.observations)
        is_stage_known = self._stage is not None or not first_steps
        if not first_steps and self._stage is None:
            first_steps = self._read_explicit_steps(processes.progress, was_read=bool(self._reads.read))
        worst = find_worst_comparison(processes.observations)
        load_failure = find_load_failure(record.load_error for record in processes.observations)
        if worst is not None and worst.is_fatal:
            load_failure = LoadFailure(error=worst.cause, fingerprint="wrong weights")
        # The steps of an earlier process, such as a smoke test, make a load look like a backup. An equal state proves it.
        was_loaded = self._was_loaded or (worst is not None and worst.verdict is StateVerdict.MATCH)
        return ResumeEvidence(
            checkpoint=part.checkpoint,
            is_confirmed=part.is_confirmed,
            was_read=was_loaded if was_loaded or self._reads.is_exhaustive else None,
            unloaded_ranks=self._list_unloaded_ranks(processes) if has_stepped else (),
            saved_step=part.saved_step,
            first_steps=first_steps,
            is_stage_known=is_stage_known,
            has_continued=has_continued and not is_catching_up,
            is_other_stage=is_elsewhere,
            load_failure=load_failure,
            state=worst.verdict if worst else None,
            state_cause=worst.cause if worst else "",
        )

    def _get_identity(self) -> str:
        return self._stage.identity if self._stage else ""

    def _read_first_steps(self, observations: Sequence[Observations]) -> dict[int, int]:
        identity = self._get_identity()
        return {
            self._first_rank + (record.local_rank or 0): record.first_steps[identity]
            for record in reversed(observations)
            if 0 <= record.first_steps.get(identity, -1) < 2**62 and 0 <= (record.local_rank or 0) < 1024
        }

    def _read_explicit_steps(self, records: Sequence[Progress | None], *, was_read: bool) -> dict[int, int]:
        """Return the first steps of a script that uses the progress API, which need not report that it has resumed."""
        for local_rank, progress in enumerate(records):
            if progress is None or progress.source is not Source.EXPLICIT:
                continue
            if progress.first_step:
                self._explicit_steps.setdefault(self._first_rank + local_rank, progress.first_step)
            elif not was_read and 0 < progress.step < (self._plan.part.saved_step or 0):
                self._explicit_steps.setdefault(self._first_rank + local_rank, 0)
        return dict(self._explicit_steps)

    def _list_unloaded_ranks(self, processes: ProcessObserver) -> tuple[int, ...]:
        loaded = {
            record.local_rank
            for record in processes.observations
            for path in record.loaded
            if path in self._saved or is_within(path, self._plan.name) or is_within(self._plan.name, path)
        }
        if not loaded or None in loaded:
            return ()
        return tuple(self._first_rank + rank for rank in range(len(processes.progress)) if rank not in loaded)
