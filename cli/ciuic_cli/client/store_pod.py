"""Temporary pods that have a run's store. Volumes, private endpoints and workload identities are available only in the cluster.

A pod either serves the store to the plugin, or runs one command that reads a whole checkpoint, so that the data stays in the
cluster. The plugin shows that command's output and uses only its exit code.

The images are those that the operator publishes, so a pod needs no job. If the job exists, the pod gets its identity and placement.
"""

import itertools
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime

import msgspec

from ciuic_api import names
from ciuic_api.spec.pod.rdma import get_security_context
from ciuic_api.spec.pod.security import build_restricted_context
from ciuic_api.spec.pod.template import build_effective_template
from ciuic_api.spec.pod.validation import find_template_errors, find_trainer_container
from ciuic_api.wire.agent_config import SESSION_TOKEN, STORE_KEYS
from ciuic_cli.common.console import print_hint, print_warning
from ciuic_cli.common.errors import ApiRejectedError, ApiUnreachableError, CliError, NotFoundError
from ciuic_store.backends.base import StoreUnreachableError

from .kube import EXEC_TIMEOUT_SECONDS, Cluster, ExecStream, Json
from .liveness import LEASE_PATH
from .location import RunLocation

POLL_SECONDS = 0.5
START_POLL_SECONDS = 0.1
START_TIMEOUT_SECONDS = 900
NOTICE_SECONDS = 15
POD_FIELDS = (
    *("serviceAccountName", "automountServiceAccountToken", "imagePullSecrets", "securityContext"),
    *("nodeSelector", "tolerations", "hostNetwork", "hostAliases", "dnsPolicy", "dnsConfig"),
)
CONFIGURATION_VOLUMES = frozenset({"configMap", "secret", "projected"})
"""These volumes may hold credentials or certificates, and can be mounted on any node."""
LABEL_STORE_POD = "ciuic.io/store-pod"
SERVER_ROLE, COMMAND_ROLE = "server", "command"
SERVER_COMMAND = (names.AGENT_PYTHON, "-m", "ciuic_store.backends.remote")
LIFETIME_SECONDS = 24 * 3600
"""A server ends at this age. The pod of a finished command is retained until then, because its client may still read it."""
SERVER_RESPONSE_SECONDS = 120.0
SERVER_RESOURCES = {"requests": {"cpu": "10m", "memory": "128Mi"}, "limits": {"cpu": "2", "memory": "1Gi"}}
COMMAND_REQUESTS = {"cpu": "100m", "memory": "256Mi"}


def run_in_pod(
    cluster: Cluster,
    location: RunLocation,
    program: Sequence[str],
    arguments: Sequence[str],
    print_line: Callable[[str], None],
    *,
    trainer_image: str | None = None,
    claims: Mapping[str, str] | None = None,
) -> int:
    """Run a program on a run, print its output and return its exit code. Raises CliError if it cannot run.

    The program gets the options of `ciuic_store.run_options` before `arguments`. It runs in the agent image, or else in
    `trainer_image` with the job's data volumes. `claims` maps further mount paths to claims.
    """
    config, user = location.config, None
    command = [*program, location.uri, *arguments]
    command += [f"--{option}={location.s3[option]}" for option in ("endpoint", "region") if location.s3.get(option)]
    if config.path_style is not None:
        command.append("--path-style" if config.path_style else "--no-path-style")
    if config.directory is not None:
        server = StoreServer(cluster, location)
        try:
            user = server.find_owner()
        finally:
            server.delete()
    image = trainer_image or find_image(cluster, names.ANNOTATION_AGENT_IMAGE)
    manifest = build_pod(location, image, command, user=user, claims=claims, mount_data=trainer_image is not None)
    name = _create_pod(cluster, manifest, COMMAND_ROLE)
    try:
        _wait_until_started(cluster, name)
        return _follow_output(cluster, name, print_line)
    finally:
        _delete_pod(cluster, name)


def build_pod(
    location: RunLocation,
    image: str,
    command: Sequence[str],
    *,
    user: Json | None = None,
    claims: Mapping[str, str] | None = None,
    mount_data: bool = False,
) -> Json:
    """Build a restricted pod without accelerators. The location's job may be a manifest that has not been created yet.

    `user` replaces the job's `runAsUser` and `runAsGroup`. `claims` maps further mount paths to claims, and `mount_data` adds
    the job's data volumes. Raises CliError for an invalid pod template.
    """
    job, config = location.job, location.config
    template = build_effective_template(job["spec"]) if job else {}
    if error := next(iter(find_template_errors(template)), None):
        raise CliError(error)
    spec, trainer = template.get("spec", {}), find_trainer_container(template)
    claims = dict(claims or {})
    if config.directory is not None:
        claims[config.directory] = config.bucket
    volumes, mounts = _build_volumes(spec, trainer, claims, mount_data)
    user = user or _pick(get_security_context(template), ("runAsUser", "runAsGroup"))
    limits = _pick(trainer.get("resources", {}).get("limits", {}), COMMAND_REQUESTS)
    container = {
        "name": names.CONTAINER,
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": list(command),
        "env": _build_environment(location.secret_name, trainer),
        "envFrom": trainer.get("envFrom", []),
        "volumeMounts": mounts,
        # Small requests let the pod fit next to the job. A quota may require the limits.
        "resources": {"requests": COMMAND_REQUESTS, "limits": limits},
        "securityContext": build_restricted_context() | user | {"runAsNonRoot": user.get("runAsUser") != 0},
    }
    affinity = {"nodeAffinity": spec.get("affinity", {}).get("nodeAffinity", {})}
    if (
        job and "uid" in job["metadata"]
    ):  # The job's nodes have the image, and only they can mount a ReadWriteOnce volume.
        term = {
            "labelSelector": {"matchLabels": {names.LABEL_JOB_UID: job["metadata"]["uid"]}},
            "topologyKey": "kubernetes.io/hostname",
        }
        affinity["podAffinity"] = {
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term}]
        }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "generateName": "deepseek-store-",
            "labels": dict(template.get("metadata", {}).get("labels", {})),
            "annotations": {"sidecar.istio.io/inject": "false"},
        },
        "spec": {
            "restartPolicy": "Never",
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "terminationGracePeriodSeconds": 1,
            "dnsPolicy": "ClusterFirstWithHostNet",
            "affinity": affinity,
            "containers": [container],
            "volumes": volumes,
            **_pick(spec, POD_FIELDS),
        },
    }


def _pick(source: Json, fields: Iterable[str]) -> Json:
    return {field: source[field] for field in fields if field in source}


def _build_environment(secret: str | None, trainer: Json) -> list[Json]:
    """Return the trainer's variables. As for the agent, `checkpoint.secretName` takes precedence over a script's own keys."""
    own = [entry for entry in trainer.get("env", ()) if not secret or entry["name"] not in STORE_KEYS]
    credentials = [
        {"name": key, "valueFrom": {"secretKeyRef": {"name": secret, "key": key, "optional": key == SESSION_TOKEN}}}
        for key in STORE_KEYS
        if secret
    ]
    return [*credentials, *own]


def _build_volumes(
    spec: Json, trainer: Json, claims: dict[str, str], mount_data: bool
) -> tuple[list[Json], list[Json]]:
    available = {
        volume["name"]: volume
        for volume in spec.get("volumes", ())
        if mount_data or CONFIGURATION_VOLUMES & set(volume)
    }
    mounts = {mount["mountPath"]: mount for mount in trainer.get("volumeMounts", ()) if mount["name"] in available}
    available["ciuic-scratch"] = {"name": "ciuic-scratch", "emptyDir": {}}
    mounts.setdefault("/tmp", {"name": "ciuic-scratch", "mountPath": "/tmp"})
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


class StoreServer:
    """A pod that serves a store. It is created at once and starts while the caller does other work.

    If the plugin is killed, the pod exits by itself.
    """

    def __init__(self, cluster: Cluster, location: RunLocation) -> None:
        self._cluster = cluster
        self._location = location
        self._config = msgspec.json.encode(location.config).decode()
        self._user: Json | None = None
        self._name = self._create_pod(None)

    def connect(self) -> ExecStream:
        """Wait for the pod and start a server in it. Raises CliError."""
        try:
            has_ended = self._cluster.get_pod(self._name)["status"]["phase"] in ("Succeeded", "Failed")
        except NotFoundError:
            has_ended = True
        if has_ended:  # It was evicted, or this machine was asleep.
            self._name = self._create_pod(self._user)
        if self._location.config.directory is not None and (owner := self.find_owner()):
            try:
                name = self._create_pod(owner)
            except CliError as error:
                print_warning(f"{self._location.uri} can only be read, because another user owns it: {error}")
            else:
                self.delete()
                self._name, self._user = name, owner
        _wait_until_started(self._cluster, self._name)
        command = (*SERVER_COMMAND, "serve", self._config)
        return self._cluster.open_stream(self._name, command, SERVER_RESPONSE_SECONDS, StoreUnreachableError)

    def find_owner(self) -> Json | None:
        """Return the user and group that own a run on a volume, unless this pod can already write to it. Raises CliError.

        Only the volume knows them if the job was deleted, or if its image has selected the user.
        """
        _wait_until_started(self._cluster, self._name)
        _, output = self._cluster.execute(self._name, (*SERVER_COMMAND, "owner", self._config), EXEC_TIMEOUT_SECONDS)
        if match := re.fullmatch(r"(\d+):(\d+)", output):
            return {"runAsUser": int(match[1]), "runAsGroup": int(match[2])}
        return None

    def delete(self) -> None:
        _delete_pod(self._cluster, self._name)

    def _create_pod(self, user: Json | None) -> str:
        image = find_image(self._cluster, names.ANNOTATION_AGENT_IMAGE)
        manifest = build_pod(self._location, image, (*SERVER_COMMAND, "wait"), user=user)
        manifest["spec"]["activeDeadlineSeconds"] = LIFETIME_SECONDS
        manifest["spec"]["containers"][0]["resources"] = SERVER_RESOURCES
        try:
            return _create_pod(self._cluster, manifest, SERVER_ROLE)
        except ApiRejectedError as error:
            raise CliError(
                f"the store cannot be used from this machine, and a temporary pod for it was refused: {error}"
            ) from error


def find_image(cluster: Cluster, annotation: str) -> str:
    """Return the image that the operator has published in an annotation of its Lease. Raises CliError."""
    with suppress(NotFoundError, ApiRejectedError):
        if image := cluster.get_object(LEASE_PATH)["metadata"].get("annotations", {}).get(annotation):
            return str(image)
    raise CliError(
        f"this command needs a temporary pod, but its image cannot be read from the annotation {annotation} of the operator's"
        " Lease; `kubectl deepseek doctor` checks the operator"
    )


def _create_pod(cluster: Cluster, manifest: Json, role: str) -> str:
    """Create a pod and return its name. First delete the finished pods that killed clients have left in the namespace."""
    for pod in cluster.list_objects(f"/api/v1/namespaces/{cluster.namespace}/pods", LABEL_STORE_POD):
        metadata = pod["metadata"]
        age_seconds = time.time() - datetime.fromisoformat(metadata["creationTimestamp"]).timestamp()
        may_be_read = metadata["labels"][LABEL_STORE_POD] == COMMAND_ROLE and age_seconds < LIFETIME_SECONDS
        if pod["status"].get("phase") in ("Succeeded", "Failed") and not may_be_read:
            _delete_pod(cluster, metadata["name"])
    manifest["metadata"]["labels"][LABEL_STORE_POD] = role
    return str(cluster.create_pod(manifest)["metadata"]["name"])


def _delete_pod(cluster: Cluster, name: str) -> None:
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
        time.sleep(START_POLL_SECONDS if seconds < NOTICE_SECONDS else POLL_SECONDS)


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
