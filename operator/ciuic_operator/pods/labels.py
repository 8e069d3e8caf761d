"""Selects the labels of a job that its pods inherit."""

from collections.abc import Mapping

from ciuic_api.schedulers import LABEL_DOMAINS

EXCLUDED_DOMAINS = (
    "ciuic.io",
    # These schedulers would treat each pod as a workload of its own.
    *(*LABEL_DOMAINS, "scheduling.x-k8s.io"),
    # These tools find the objects that they have deployed by label, and may delete those that they do not know.
    *("argocd.argoproj.io", "toolkit.fluxcd.io", "applyset.kubernetes.io", "kapp.k14s.io"),
)
EXCLUDED_KEYS = ("app.kubernetes.io/instance", "app.kubernetes.io/managed-by")


def select_pod_labels(job_labels: Mapping[str, str]) -> dict[str, str]:
    """Return the job's labels, except those that would make another controller manage the pod."""
    return {key: value for key, value in job_labels.items() if not _is_excluded(key)}


def _is_excluded(key: str) -> bool:
    domain = f".{key.rpartition('/')[0]}"
    return key in EXCLUDED_KEYS or any(domain.endswith(f".{excluded}") for excluded in EXCLUDED_DOMAINS)
