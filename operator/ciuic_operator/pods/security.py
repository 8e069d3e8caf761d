"""The security settings of a job's pods: a usable read-only root file system, network isolation, and privilege hints.

The NetworkPolicy is needed because the rendezvous store and the collectives have no authentication.
"""

from pathlib import PurePosixPath
from typing import Any

from ciuic_api import API_VERSION, KIND, names
from ciuic_api.spec.pod.rdma import selects_non_root_user
from ciuic_api.spec.pod.settings import CacheMedium, RdmaMode
from ciuic_api.wire.agent_config import READ_ONLY_ROOT_VARIABLES, TMP_PATH
from ciuic_operator.model.world import Job

SCRATCH_VOLUME = "ciuic-scratch"
OUTPUT_VOLUME = "ciuic-output"


def add_scratch_volume(pod_spec: dict[str, Any], trainer: dict[str, Any], redirect_caches: bool) -> None:
    """Give a trainer with a read-only root file system a writable /tmp, unless the pod template mounts one."""
    if not trainer.get("securityContext", {}).get("readOnlyRootFilesystem"):
        return
    if all(mount["mountPath"].rstrip("/") != TMP_PATH for mount in trainer["volumeMounts"]):
        trainer["volumeMounts"].append({"name": SCRATCH_VOLUME, "mountPath": TMP_PATH})
        if all(volume["name"] != SCRATCH_VOLUME for volume in pod_spec["volumes"]):
            pod_spec["volumes"].append({"name": SCRATCH_VOLUME, "emptyDir": {}})
    defined = {entry["name"] for entry in trainer["env"]}
    if redirect_caches and "HOME" not in defined:
        trainer["env"] += [
            {"name": name, "value": path} for name, path in READ_ONLY_ROOT_VARIABLES.items() if name not in defined
        ]


def add_output_volume(pod_spec: dict[str, Any], trainer: dict[str, Any], directory: str | None) -> None:
    """Mount a volume at `checkpoint.directory` if it would otherwise be on a read-only root file system."""
    if directory is None or not trainer.get("securityContext", {}).get("readOnlyRootFilesystem"):
        return
    if any(PurePosixPath(directory).is_relative_to(mount["mountPath"]) for mount in trainer["volumeMounts"]):
        return
    trainer["volumeMounts"].append({"name": OUTPUT_VOLUME, "mountPath": directory})
    if all(volume["name"] != OUTPUT_VOLUME for volume in pod_spec["volumes"]):
        pod_spec["volumes"].append({"name": OUTPUT_VOLUME, "emptyDir": {}})


def explain_privileges(job: Job) -> str:
    """Say which settings keep a job from meeting the `restricted` standard, and how to avoid each of them."""
    rdma = job.spec.network.rdma
    cache = job.spec.cache
    hints = []
    if rdma.mode is RdmaMode.HOST_NETWORK:
        hints.append("network.rdma.mode HostNetwork needs the node's network; other modes do not.")
    if rdma.is_requested and rdma.run_as_root is not False:
        hints.append(
            "RDMA needs root and IPC_LOCK to lock memory. If the nodes allow unlimited locked memory, set"
            " network.rdma.runAsRoot to false."
        )
    if cache is not None and cache.medium is CacheMedium.HOST_PATH:
        hints.append("cache.medium HostPath needs a hostPath volume; EmptyDir does not.")
    if not job.is_trainer_repository and not selects_non_root_user(job.spec.effective_template):
        hints.append(
            "To run your image without root, set podTemplate.spec.securityContext.runAsUser, for example to 1000."
        )
    return " ".join(hints)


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
