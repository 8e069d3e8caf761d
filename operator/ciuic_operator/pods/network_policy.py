"""Builds the NetworkPolicy that isolates a job's pods, whose rendezvous store and collectives have no authentication."""

from typing import Any

from ciuic_api import API_VERSION, KIND, names
from ciuic_operator.core.model import Job


def build_network_policy(job: Job) -> dict[str, Any]:
    """Allow ingress only from the job's own pods, on all ports, because collective libraries choose ports at random."""
    own_pods = {"matchLabels": {names.LABEL_JOB_UID: job.uid}}
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {
            # The policy of a deleted job with the same name may still exist.
            "name": f"{job.name}-{job.uid[:8]}",
            "labels": {names.LABEL_JOB: job.name},
            "ownerReferences": [
                {"apiVersion": API_VERSION, "kind": KIND, "name": job.name, "uid": job.uid, "controller": True}
            ],
        },
        "spec": {
            "podSelector": own_pods,
            "policyTypes": ["Ingress"],
            "ingress": [{"from": [{"podSelector": own_pods}]}],
        },
    }
