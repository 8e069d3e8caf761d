"""Runs a command in a temporary pod that has a job's image, identity and checkpoint store.

Volumes, private endpoints and workload identities are available only inside the cluster.
"""

import copy
import itertools
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from ciuic_api import API_VERSION, KIND, names
from ciuic_api.schema import without_nulls
from ciuic_api.spec.pod.security import build_restricted_context, build_security_defaults
from ciuic_api.spec.pod.validation import find_template_errors, find_trainer_container
from ciuic_api.wire.agent_config import SESSION_TOKEN, STORE_KEYS
from ciuic_cli.common.console import print_hint, print_warning
from ciuic_cli.common.errors import ApiUnreachableError, CliError, NotFoundError

from .kube import Cluster, Json

POLL_SECONDS = 0.5
START_TIMEOUT_SECONDS = 900
NOTICE_SECONDS = 15
POD_FIELDS = (
    *("serviceAccountName", "automountServiceAccountToken", "imagePullSecrets", "securityContext"),
    *("nodeSelector", "tolerations", "hostNetwork", "hostAliases", "dnsPolicy", "dnsConfig"),
)
CONTAINER_FIELDS = ("imagePullPolicy", "envFrom")
CONFIGURATION_VOLUMES = frozenset({"configMap", "secret", "projected"})
"""These volumes may hold credentials or certificates, and can be mounted on any node."""


def build_store_pod(job: Json, command: Sequence[str], claims: dict[str, str], *, mount_data: bool) -> Json:
    """Build a pod without accelerators. `claims` maps mount paths to claims. `mount_data` adds the job's data volumes."""
    metadata, status = job["metadata"], job.get("status") or {}
    template = copy.deepcopy(without_nulls(job["spec"].get("podTemplate") or {}))
    if error := next(iter(find_template_errors(template)), None):
        raise CliError(error)
    if not status.get("image") or not status.get("agentImage"):
        raise CliError(f"job {metadata['name']} has not created its pods yet; try again after it has started")
    spec, trainer = template.get("spec", {}), find_trainer_container(template)
    volumes, mounts = _build_volumes(spec, trainer, claims, mount_data)
    defaults = build_security_defaults(
        template, is_trainer_image=not (job["spec"].get("image") or trainer.get("image"))
    )
    container = {
        "name": names.CONTAINER,
        "image": status["image"],
        "imagePullPolicy": "IfNotPresent",
        "command": list(command),
        "env": _build_environment(job, trainer),
        "volumeMounts": mounts,
        "resources": _build_resources(trainer),
        "securityContext": defaults | trainer.get("securityContext", {}),
        **{field: trainer[field] for field in CONTAINER_FIELDS if field in trainer},
    }
    init_container = {
        "name": names.AGENT_INIT_CONTAINER,
        "image": status["agentImage"],
        "imagePullPolicy": "IfNotPresent",
        "args": ["/target"],
        "volumeMounts": [{"name": names.AGENT_INIT_CONTAINER, "mountPath": "/target"}],
        "resources": container["resources"],
        "securityContext": build_restricted_context()
        | {"runAsNonRoot": spec.get("securityContext", {}).get("runAsUser") != 0},
    }
    # The job's nodes already have the image, and a ReadWriteOnce volume is available only there.
    job_nodes = {
        "labelSelector": {"matchLabels": {names.LABEL_JOB_UID: metadata["uid"]}},
        "topologyKey": "kubernetes.io/hostname",
    }
    preference = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": job_nodes}]}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "generateName": f"{metadata['name']}-checkpoints-",
            "labels": template.get("metadata", {}).get("labels", {}),
            "annotations": {"sidecar.istio.io/inject": "false"},
            "ownerReferences": [
                {"apiVersion": API_VERSION, "kind": KIND, "name": metadata["name"], "uid": metadata["uid"]}
            ],
        },
        "spec": {
            "restartPolicy": "Never",
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "terminationGracePeriodSeconds": 1,
            "dnsPolicy": "ClusterFirstWithHostNet",
            "affinity": {"nodeAffinity": spec.get("affinity", {}).get("nodeAffinity", {}), "podAffinity": preference},
            "initContainers": [init_container],
            "containers": [container],
            "volumes": volumes,
            **{field: spec[field] for field in POD_FIELDS if field in spec},
        },
    }


def inherit_user(manifest: Json, job_pods: Sequence[Json]) -> None:
    """Use the security settings of the job's pods. The operator may have selected root, for example for RDMA."""
    context = find_trainer_container(job_pods[0]).get("securityContext", {}) if job_pods else {}
    if context:
        manifest["spec"]["containers"][0]["securityContext"] = context


def _build_environment(job: Json, trainer: Json) -> list[Json]:
    """Return the trainer's variables. As for the agent, `checkpoint.secretName` takes precedence over a script's own keys."""
    secret = (job["spec"].get("checkpoint") or {}).get("secretName")
    own = [entry for entry in trainer.get("env", ()) if not secret or entry["name"] not in STORE_KEYS]
    credentials = [
        {"name": key, "valueFrom": {"secretKeyRef": {"name": secret, "key": key, "optional": key == SESSION_TOKEN}}}
        for key in STORE_KEYS
        if secret
    ]
    return [*credentials, *own]


def _build_resources(trainer: Json) -> Json:
    """Request little, so that the pod fits next to the job. Its limits are kept, because a quota may require them."""
    limits = trainer.get("resources", {}).get("limits", {})
    requests = {"cpu": "100m", "memory": "256Mi"}
    return {"requests": requests, "limits": {name: limits[name] for name in requests if name in limits}}


def _build_volumes(
    spec: Json, trainer: Json, claims: dict[str, str], mount_data: bool
) -> tuple[list[Json], list[Json]]:
    available = {
        volume["name"]: volume
        for volume in spec.get("volumes", ())
        if mount_data or CONFIGURATION_VOLUMES & set(volume)
    }
    mounts = {mount["mountPath"]: mount for mount in trainer.get("volumeMounts", ()) if mount["name"] in available}
    for name, path in ((names.AGENT_INIT_CONTAINER, names.AGENT_PATH), ("ciuic-scratch", "/tmp")):
        available[name] = {"name": name, "emptyDir": {}}
        mounts.setdefault(path, {"name": name, "mountPath": path})
    for index, (path, claim) in enumerate(claims.items()):
        # A pod that lists a claim twice may never start.
        existing = {
            volume.get("persistentVolumeClaim", {}).get("claimName"): name for name, volume in available.items()
        }
        name = existing.get(claim, f"ciuic-claim-{index}")
        available[name] = {"name": name, "persistentVolumeClaim": {"claimName": claim}}
        mounts[path] = {"name": name, "mountPath": path}
    used = {mount["name"] for mount in mounts.values()}
    return [volume for name, volume in available.items() if name in used], list(mounts.values())


def run_pod(cluster: Cluster, manifest: Json, print_line: Callable[[str], None]) -> int:
    """Create a pod, print its output, delete it and return its exit code. Raises CliError if it cannot run."""
    name = cluster.create_pod(manifest)["metadata"]["name"]
    try:
        _wait_until_started(cluster, name)
        return _follow_output(cluster, name, print_line)
    finally:
        try:
            with suppress(NotFoundError):
                cluster.delete_pod(name, evict=False)
        except CliError as error:
            print_warning(f"the temporary pod {name} was not deleted: {error}")


def _wait_until_started(cluster: Cluster, name: str) -> None:
    started_at, reported = time.monotonic(), ""
    while (status := cluster.get_pod(name)["status"])["phase"] == "Pending":
        cause, seconds = _describe_wait(status), time.monotonic() - started_at
        if seconds > START_TIMEOUT_SECONDS:
            raise CliError(f"pod {name} did not start within {START_TIMEOUT_SECONDS // 60} minutes: {cause}")
        if seconds > NOTICE_SECONDS and cause != reported:
            print_hint(f"Waiting for pod {name}: {cause}")
            reported = cause
        time.sleep(POLL_SECONDS)


def _describe_wait(status: Json) -> str:
    containers = [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]
    states = [
        status,
        *(container["state"].get("waiting", {}) for container in containers),
        *status.get("conditions", ()),
    ]
    return next((state["message"] for state in states if state.get("message")), "see `kubectl get events`")


def _follow_output(cluster: Cluster, name: str, print_line: Callable[[str], None]) -> int:
    printed = 0
    while True:
        with suppress(ApiUnreachableError):  # A proxy may close the connection during a long copy.
            status = cluster.get_pod(name)["status"]
            states = {entry["name"]: entry["state"] for entry in status.get("containerStatuses", ())}
            result = states.get(names.CONTAINER, {}).get("terminated")
            if result is None and status["phase"] == "Failed":
                raise CliError(f"pod {name} failed: {_describe_wait(status)}")
            for line in itertools.islice(cluster.log_lines(name, follow=result is None), printed, None):
                print_line(line)
                printed += 1
            if result is not None and result["exitCode"] >= 128:
                cause = status.get("message") or result.get("message") or result.get("reason")
                raise CliError(f"pod {name} exited with code {result['exitCode']}: {cause}")
            if result is not None:
                return int(result["exitCode"])
        time.sleep(POLL_SECONDS)
