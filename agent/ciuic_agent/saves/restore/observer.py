"""Collects the evidence from which the operator decides whether a script has resumed. See `ResumeEvidence`.

The startup hook reports the first step, the loads that it sees, their errors, and how the training state compares with
that at the save. It also reports the first batch, which is compared here with the one that followed the save. Whether a
program without PyTorch has loaded its files is unknown.
"""

from collections.abc import Iterable, Sequence

from ciuic.ipc.checkpoint_directory import (
    MAX_DIGEST_CHARACTERS,
    MAX_DIGESTS,
    BatchDigest,
    Comparison,
    Digest,
    Observations,
    find_loaded_steps,
)
from ciuic.ipc.progress import Progress, Source
from ciuic.protocol.records import Finding, StateVerdict
from ciuic_agent.ranks.hidden_failures import MAX_ERROR_CHARACTERS
from ciuic_agent.ranks.tracebacks import join_message, shorten
from ciuic_agent.saves.processes import ProcessObserver
from ciuic_agent.saves.restore.plan import RestorePlan
from ciuic_api.wire.messages import LoadFailure, ResumeEvidence
from ciuic_store.parts import NO_STEP, read_version
from ciuic_store.redaction import redact

MAX_SAVED_STEPS = 4096
ERROR_CHARACTERS = 300


def limit_digests(digests: Iterable[Digest]) -> tuple[Digest, ...]:
    by_rank = {(digest.step, digest.rank): digest for digest in digests if len(digest.text) <= MAX_DIGEST_CHARACTERS}
    return tuple(by_rank[key] for key in sorted(by_rank, reverse=True))[: 2 * MAX_DIGESTS]


def compare_batches(saved: Iterable[BatchDigest], current: Iterable[BatchDigest]) -> bool | None:
    """Return whether each rank has resumed with the batch that followed the save, or None if none can be compared."""
    checksums = {(batch.rank, batch.world_size): batch.checksum for batch in saved}
    results = []
    for batch in current:
        expected = checksums.pop((batch.rank, batch.world_size), None) if batch.follows_resume else None
        if expected is not None:
            results.append(batch.checksum == expected)
    return all(results) if results else None


def find_worst_comparison(observations: Sequence[Observations]) -> Comparison | None:
    """Return the worst verdict of all ranks.

    A process that found nothing to compare gives way to the rank's next one.
    """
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


class ResumeObserver:
    """Watches one attempt that has restored a checkpoint. Create it before the ranks start."""

    def __init__(self, plan: RestorePlan, first_rank: int) -> None:
        self._plan = plan
        self._first_rank = first_rank
        self.digests = limit_digests(digest for part in plan.parts.values() for digest in part.digests)
        self.saved_steps: dict[str, int] = {}
        """See `Briefing.saved_steps`. A file that a later save has replaced is not among them."""
        saved = [(file.entry.step, path) for path, file in plan.files.items() if file.entry.step != NO_STEP]
        for step, path in [] if plan.is_reported else sorted(saved)[-MAX_SAVED_STEPS:]:
            if read_version(path) in (None, plan.files[path].entry.version):
                self.saved_steps[path] = step
        self._identity = next((stage.identity for stage in plan.stages if stage.checkpoint == plan.name), "")
        """The stage that has saved the checkpoint. It is empty if no adapter has reported the save."""
        self._explicit_steps: dict[int, int] = {}
        self.next_batches: tuple[BatchDigest, ...] = ()
        """The batches that followed the save in this slot, once they are known."""

    def count_repeated_steps(self, processes: ProcessObserver) -> int:
        """Return by how many steps the save that the script has loaded precedes the restored checkpoint."""
        loaded = [path for record in processes.observations for path in record.loaded]
        step = self._plan.part.checkpoint.step
        return step - max(find_loaded_steps(dict.fromkeys(loaded), self.saved_steps), default=step)

    def describe(self, processes: ProcessObserver, *, has_saved: bool, has_succeeded: bool = False) -> ResumeEvidence:
        """Return the evidence so far. `has_saved` tells whether the attempt has completed a save."""
        plan = self._plan
        has_stepped = bool(processes.list_stepped())
        has_loaded = any(record.loaded for record in processes.observations)
        begun = processes.list_stages()
        is_other_stage = plan.is_reported and bool(begun) and all(stage.identity != self._identity for stage in begun)
        # A restarted script first passes through the stages that it had finished.
        is_catching_up = is_other_stage and any(stage.identity == begun[-1].identity for stage in plan.stages)
        is_repeating = is_other_stage and any(stage.checksum == begun[-1].checksum for stage in plan.stages)
        is_stage_skipped = is_other_stage and f"finished/{self._identity}" in plan.marks and not is_repeating
        has_continued = has_stepped or has_saved or (has_succeeded and has_loaded)

        first_steps = self._read_first_steps(processes.observations)
        is_stage_known = plan.is_reported or not first_steps
        if not first_steps and not plan.is_reported:
            first_steps = self._read_explicit_steps(processes.progress, has_loaded=has_loaded)

        batches = [batch for record in processes.observations for batch in record.batches]
        if plan.is_reported:  # Other stages resume from their own checkpoints.
            batches = [batch for batch in batches if batch.step == plan.part.saved_step]
        worst = find_worst_comparison(processes.observations)
        load_failure = find_load_failure(processes.observations)
        if worst is not None and worst.is_fatal:
            load_failure = LoadFailure(error=worst.cause, is_injected=True)
        return ResumeEvidence(
            checkpoint=plan.part.checkpoint,
            is_confirmed=plan.part.is_confirmed,
            may_be_torn=plan.part.may_be_torn,
            was_read=_judge_reads(worst, has_loaded=has_loaded),
            unloaded_ranks=self._list_unloaded_ranks(processes),
            saved_step=plan.part.saved_step,
            first_steps=first_steps,
            is_stage_known=is_stage_known,
            has_continued=has_continued and not is_catching_up,
            is_other_stage=is_other_stage and not is_stage_skipped,
            is_stage_skipped=is_stage_skipped,
            load_failure=load_failure,
            state=worst.verdict if worst else None,
            state_cause=worst.cause if worst else "",
            defect=self._find_defect(processes.observations),
            is_batch_equal=compare_batches(self.next_batches, batches),
        )

    def _find_defect(self, observations: Sequence[Observations]) -> Finding | None:
        """Return the defect of a checkpoint from which a stage has continued, whoever has asked for that.

        Without one, return the defect that the hook has found in a resume.
        """
        for stage in self._plan.stages:
            has_resumed = any(record.first_steps.get(stage.identity) == stage.step for record in observations)
            if has_resumed and stage.defect is not None:
                return stage.defect
        return next(filter(None, (record.resume_defect for record in observations)), None)

    def _read_first_steps(self, observations: Sequence[Observations]) -> dict[int, int]:
        """Return the step at which each rank's framework began to train. Of a rank's processes, the earliest counts."""
        steps = {}
        for record in reversed(observations):
            step = record.first_steps.get(self._identity, -1)
            local_rank = record.local_rank or 0
            if 0 <= step < 2**62 and 0 <= local_rank < 1024:  # The script can write anything into its record.
                steps[self._first_rank + local_rank] = step
        return steps

    def _read_explicit_steps(self, records: Sequence[Progress | None], *, has_loaded: bool) -> dict[int, int]:
        """Return the first steps of a script that uses the progress API, which need not report that it has resumed."""
        for local_rank, progress in enumerate(records):
            if progress is None or progress.source is not Source.EXPLICIT:
                continue
            if progress.first_step:
                self._explicit_steps.setdefault(self._first_rank + local_rank, progress.first_step)
            elif not has_loaded and 0 < progress.step < (self._plan.part.saved_step or 0):
                self._explicit_steps.setdefault(self._first_rank + local_rank, 0)
        return dict(self._explicit_steps)

    def _list_unloaded_ranks(self, processes: ProcessObserver) -> tuple[int, ...]:
        """Return the ranks that train without having loaded the checkpoint, if other ranks were seen to load it."""
        if not processes.list_stepped():
            return ()
        loaded = {record.local_rank for record in processes.observations if record.loaded}
        if not loaded or None in loaded:
            return ()
        return tuple(self._first_rank + rank for rank in range(len(processes.progress)) if rank not in loaded)


def _judge_reads(worst: Comparison | None, *, has_loaded: bool) -> bool | None:
    """Return whether the checkpoint was loaded.

    Only a comparison of the state shows that no load has gone unnoticed.
    """
    if has_loaded:
        return True
    return None if worst is None else worst.verdict is StateVerdict.MATCH
