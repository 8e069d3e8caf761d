"""Finds out whether the ranks of a job have been idle for unusually long."""

from ciuic_api.records import RankTable

from .job_summary import JobSummary

MIN_IDLE_SECONDS = 10
MIN_IDLE_STEPS = 3


def find_unusual_idle_seconds(job: JobSummary, table: RankTable | None) -> int | None:
    """Return the time for which no rank has made progress, or None if it is ordinary or unknown.

    The agents measure this time, so a status that is written late cannot make a healthy job look idle.
    """
    if table is None or table.attempt != job.attempt or not all(pod.ranks for pod in table.pods):
        return None
    ranks = [rank for pod in table.pods for rank in pod.ranks if rank.exit_code is None]
    if not ranks or job.step > max(rank.step for rank in ranks):  # The table is older than the status.
        return None
    step_seconds = (job.eta_seconds or 0) / max((job.total_steps or 0) - job.step, 1)
    idle_seconds = min(rank.stalled_seconds for rank in ranks)
    if idle_seconds < max(MIN_IDLE_SECONDS, MIN_IDLE_STEPS * step_seconds):
        return None
    return idle_seconds
