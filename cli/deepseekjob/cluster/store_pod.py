"""Reaches a run's store from inside the cluster, where volumes, private endpoints and workload identities are
available.

A temporary pod either serves the store to the plugin, or runs one command that reads a whole checkpoint, so that the
data stays in the cluster. The plugin shows that command's output and uses only its exit code. `store_pod_spec.py` says
what such a pod may have.

A running pod of the job can serve the store too, but only on request. The server needs about 100 MiB, and with cgroup
v2 the kernel kills all processes of a container that runs out of memory.
"""

import itertools
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from datetime import datetime

import msgspec

from ciuic_api import names
from ciuic_api.names import QUOTA_EXCEEDED_TEXT
from ciuic_store.backends.base import StoreUnreachableError
from deepseekjob.errors import ApiRejectedError, ApiUnreachableError, ClientError, NotFoundError
from deepseekjob.notices import report_hint, report_warning

from .job_summary import get_annotations, get_container_status
from .kube import EXEC_TIMEOUT_SECONDS, Cluster, ExecStream, Json
from .liveness import LEASE_PATH
from .location import RunLocation
from .machine import Machine
from .quota import list_limit_rules, read_free_quota
from .store_pod_spec import LIMITS, build_pod, fit_resources, may_run_as_root

POLL_SECONDS = 0.5
START_POLL_SECONDS = 0.1
START_TIMEOUT_SECONDS = 900
NOTICE_SECONDS = 15
LABEL_STORE_POD = "ciuic.io/store-pod"
SERVER_ROLE = "server"
COMMAND_ROLE = "command"
SERVER_COMMAND = (names.AGENT_PYTHON, "-m", "ciuic_store.backends.remote")
STORE_COMMAND = (names.AGENT_PYTHON, "-u", "-m", "ciuic_store")
LIFETIME_SECONDS = 24 * 3600
"""A server ends at this age. The pod of a finished command is retained until then, because its client may still read
it."""
SERVER_RESPONSE_SECONDS = 120.0
COMMAND_LIMITS = {"cpu": "2", "memory": "4Gi"}
"""A copy holds many parts of a download and of an upload at the same time."""
USE_JOB_POD_ENV = "CIUIC_USE_JOB_POD"
JOB_POD_HINT = (
    f"While the job runs, {USE_JOB_POD_ENV}=1 reaches the store through one of its pods, and takes about 100 MiB there"
)
QUOTA_REMEDY = "stop a job, or ask an administrator for more quota; `kubectl describe quota` shows what is left"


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
    """Run a program on a run, print its output and return its exit code. Raises ClientError if it cannot run.

    The program gets the options of `ciuic_store.run_options` before `arguments`. It runs in the agent image, or else in
    `trainer_image` with the job's data volumes. `claims` maps further mount paths to claims.
    """
    config = location.config
    user = None
    command = [*program, location.uri, *arguments]
    command += [f"--{option}={location.s3[option]}" for option in ("endpoint", "region") if location.s3.get(option)]
    if config.path_style is not None:
        command.append("--path-style" if config.path_style else "--no-path-style")
    if isinstance(cluster, Machine):
        return subprocess.call([sys.executable, "-P", *command[1:]], env=cluster.add_trainer_variables(os.environ))
    location.check()
    if config.directory is not None:
        with closing(StoreServer(cluster, location, may_use_job=False)) as server:
            user = server.find_owner()
            if server.limitation:
                report_warning(server.limitation)
    image = trainer_image or read_published(cluster, names.ANNOTATION_AGENT_IMAGE)
    manifest = build_pod(location, image, command, user=user, claims=claims, converts_model=trainer_image is not None)
    if trainer_image is None:
        manifest["spec"]["containers"][0]["resources"]["limits"] = dict(COMMAND_LIMITS)
    name = _create_pod(cluster, location, manifest, COMMAND_ROLE, may_shrink=trainer_image is None)
    try:
        _wait_until_started(cluster, name)
        return _follow_output(cluster, name, print_line)
    finally:
        _delete_pod(cluster, name)


class StoreServer:
    """Serves a store from a pod. A temporary one is created at once, and starts while the caller does other work.

    If the plugin is killed, that pod exits by itself.
    """

    def __init__(self, cluster: Cluster, location: RunLocation, *, may_use_job: bool = True) -> None:
        self._cluster = cluster
        self._location = location
        self._may_use_job = may_use_job and os.environ.get(USE_JOB_POD_ENV) == "1"
        self._config = msgspec.json.encode(location.config).decode()
        self._user: Json | None = None
        self._name: str | None = None
        """The temporary pod, or None while the job's pods serve the store."""
        self.limitation: str | None = None
        """The reason why the temporary pod cannot write to the run."""
        if self._find_job_pod() is None:
            self._name = self._create_pod(None)

    def connect(self) -> ExecStream:
        """Wait for a pod and start a server in it. Raises ClientError."""
        command = (*SERVER_COMMAND, "serve", self._config)
        return self._cluster.open_stream(self._select_pod(), command, SERVER_RESPONSE_SECONDS, StoreUnreachableError)

    def _select_pod(self) -> str:
        """Return a started pod. A temporary one takes over when the job's own have ended."""
        if self._name is None and (job_pod := self._find_job_pod()):
            return job_pod
        if self._name is None or self._has_ended(self._name):  # It was evicted, or this machine was asleep.
            self._name = self._create_pod(self._user)
        _wait_until_started(self._cluster, self._name)
        if self._location.config.directory is not None:
            self._switch_to_owner()
        return self._name

    def _switch_to_owner(self) -> None:
        """Replace the temporary pod with one that runs as the owner of the run on a volume, if it needs that user."""
        owner = self.find_owner()
        if owner is None:
            return
        try:
            name = self._create_pod(owner)
        except ClientError as error:
            self.limitation = f"{self._location.uri} can only be read, because another user owns it and {error}"
            return
        self.close()
        self._name = name
        self._user = owner
        _wait_until_started(self._cluster, name)

    def find_owner(self) -> Json | None:
        """Return the user and group that own a run on a volume, if a pod needs them and may have them.

        Raises ClientError. Only the volume knows them if the job was deleted, or if its image has selected the user.
        """
        assert self._name is not None
        _wait_until_started(self._cluster, self._name)
        _, output = self._cluster.execute(self._name, (*SERVER_COMMAND, "owner", self._config), EXEC_TIMEOUT_SECONDS)
        match = re.fullmatch(r"([0-9]{1,10}):([0-9]{1,10})", output)
        if match is None:
            return None
        if int(match[1]) == 0 and not may_run_as_root(self._location):
            self.limitation = (
                f"{self._location.uri} can only be read, because root owns it. To let a temporary pod run as root, set"
                f" {self._location.trust_setting}"
            )
            return None
        return {"runAsUser": int(match[1]), "runAsGroup": int(match[2])}

    def close(self) -> None:
        if self._name is not None:
            _delete_pod(self._cluster, self._name)

    def _has_ended(self, name: str) -> bool:
        try:
            return self._cluster.get_pod(name)["status"]["phase"] in ("Succeeded", "Failed")
        except NotFoundError:
            return True

    def _find_job_pod(self) -> str | None:
        """Return the running pod of the job that has the least to do: a spare, or else the one in the last slot."""
        if not self._may_use_job:
            return None
        pods = index_by_slot(list_running_pods(self._cluster, self._location))
        return pods.get(names.SPARE) or pods.get(max(pods, default=0))

    def _create_pod(self, user: Json | None) -> str:
        image = read_published(self._cluster, names.ANNOTATION_AGENT_IMAGE)
        manifest = build_pod(self._location, image, (*SERVER_COMMAND, "wait"), user=user)
        manifest["spec"]["activeDeadlineSeconds"] = LIFETIME_SECONDS
        return _create_pod(self._cluster, self._location, manifest, SERVER_ROLE)


def list_running_pods(cluster: Cluster, location: RunLocation) -> list[Json]:
    def is_running(pod: Json) -> bool:
        return "running" in get_container_status(pod).get("state", {}) and "deletionTimestamp" not in pod["metadata"]

    if location.job is None or "uid" not in location.job["metadata"]:
        return []
    return list(filter(is_running, cluster.list_pods(location.job)))


def index_by_slot(pods: Sequence[Json]) -> dict[int, str]:
    """Return the name of each pod by its slot."""
    return {
        names.parse_slot_label(pod["metadata"]["labels"].get(names.LABEL_SLOT)): pod["metadata"]["name"] for pod in pods
    }


def read_published(cluster: Cluster, annotation: str) -> str:
    """Return a value that the operator has published in an annotation of its Lease. Raises ClientError."""
    with suppress(NotFoundError, ApiRejectedError):
        published = get_annotations(cluster.get_object(LEASE_PATH))
        if value := published.get(annotation):
            return value
        if annotation == names.ANNOTATION_TRAINER_IMAGE and names.ANNOTATION_AGENT_IMAGE in published:
            raise ClientError("the operator was installed without a trainer image; name one with --image")
    raise ClientError(
        f"this command needs the annotation {annotation} of the operator's Lease, which cannot be read;"
        " `kubectl deepseek doctor` checks the operator"
    )


def _create_pod(cluster: Cluster, location: RunLocation, manifest: Json, role: str, *, may_shrink: bool = True) -> str:
    """Create a pod and return its name.

    First delete the finished pods that killed clients have left in the namespace.
    """
    namespace = f"/api/v1/namespaces/{cluster.namespace}"
    spec = manifest["spec"]
    manifest["metadata"]["labels"][LABEL_STORE_POD] = role
    room = {}
    for name in LIMITS:
        if may_shrink and (free := read_free_quota(cluster, f"limits.{name}")):
            room[name] = free / 2 if role == SERVER_ROLE else free  # A second pod may start before a server is gone.
    fit_resources(spec["containers"][0]["resources"], list_limit_rules(cluster), room)
    try:
        for pod in cluster.list_objects(f"{namespace}/pods", LABEL_STORE_POD):
            if _is_abandoned(pod):
                _delete_pod(cluster, pod["metadata"]["name"])
        # A running pod has passed admission as the job's own, unlike the job's template.
        for pod in list_running_pods(cluster, location)[:1]:
            spec["tolerations"] = pod["spec"].get("tolerations", [])
        return str(cluster.create_pod(manifest)["metadata"]["name"])
    except ApiRejectedError as error:
        message = f"a temporary pod for the store was refused: {error}"
        if QUOTA_EXCEEDED_TEXT in str(error):
            message += f"; {QUOTA_REMEDY}"
        raise ClientError(message) from error


def _is_abandoned(pod: Json) -> bool:
    if pod["status"].get("phase") not in ("Succeeded", "Failed"):
        return False
    metadata = pod["metadata"]
    age_seconds = time.time() - datetime.fromisoformat(metadata["creationTimestamp"]).timestamp()
    return bool(metadata["labels"][LABEL_STORE_POD] != COMMAND_ROLE or age_seconds >= LIFETIME_SECONDS)


def _delete_pod(cluster: Cluster, name: str) -> None:
    try:
        with suppress(NotFoundError):
            cluster.delete_pod(name, evict=False)
    except ClientError as error:
        report_warning(f"the temporary pod {name} was not deleted: {error}")


def _wait_until_started(cluster: Cluster, name: str) -> None:
    started_at = time.monotonic()
    reported = ""
    while (status := cluster.get_pod(name)["status"])["phase"] == "Pending":
        cause = _describe_wait(status)
        seconds = time.monotonic() - started_at
        if seconds > START_TIMEOUT_SECONDS:
            raise ClientError(f"pod {name} did not start within {START_TIMEOUT_SECONDS // 60} minutes: {cause}")
        if seconds > NOTICE_SECONDS and cause != reported:
            report_hint(f"Waiting for pod {name}: {cause}")
            reported = cause
        time.sleep(START_POLL_SECONDS if seconds < NOTICE_SECONDS else POLL_SECONDS)


def _describe_wait(status: Json) -> str:
    containers = [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]
    states = [
        status,
        *(container["state"].get("waiting", {}) for container in containers),
        *status.get("conditions", ()),
    ]
    for state in states:
        if state.get("message"):
            return str(state["message"])
    return "see `kubectl get events`"


def _follow_output(cluster: Cluster, name: str, print_line: Callable[[str], None]) -> int:
    """Print the log of a pod until its command has exited, and return the exit code."""
    printed = 0
    while True:
        with suppress(ApiUnreachableError):  # A proxy may close the connection during a long copy.
            pod = cluster.get_pod(name)
            status = pod["status"]
            result = get_container_status(pod).get("state", {}).get("terminated")
            if result is None and status["phase"] == "Failed":
                raise ClientError(f"pod {name} failed: {_describe_wait(status)}")
            for line in itertools.islice(cluster.log_lines(name, follow=result is None), printed, None):
                print_line(line)
                printed += 1
            if result is not None and result["exitCode"] >= 128:
                cause = status.get("message") or result.get("message") or result.get("reason")
                if result.get("reason") == "OOMKilled":
                    cause = f"{cause}. If a quota has lowered its memory limit, {QUOTA_REMEDY}"
                raise ClientError(f"pod {name} exited with code {result['exitCode']}: {cause}")
            if result is not None:
                return int(result["exitCode"])
        time.sleep(POLL_SECONDS)
