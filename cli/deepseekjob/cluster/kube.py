"""The CLI's client for the Kubernetes API server.

Functions import the Kubernetes library when they need it, because that would delay the start of each local run.
"""

import base64
import json
import os
import re
import ssl
import urllib.parse
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import urllib3
import websocket
import yaml

from ciuic_api import GROUP, KIND, PLURAL, VERSION
from ciuic_api.names import (
    ANNOTATION_AVOID,
    ANNOTATION_OWNER,
    ANNOTATION_RESTART,
    ANNOTATION_RESTART_OPTIONS,
    ANNOTATION_SAVE,
    CONTAINER,
    LABEL_INCARNATION,
    LABEL_JOB,
    LABEL_JOB_UID,
    OBJECT_NAME,
)
from ciuic_api.restart_request import RestartOptions
from ciuic_api.spec.job_class import CLASSES, ClassError, JobClass, apply_class, awaits_class, pin_class, select_class
from ciuic_api.status.job import flatten_fields
from deepseekjob.errors import ApiRejectedError, ApiUnreachableError, ClientError, NotFoundError
from deepseekjob.notices import report_warning

from .field_managers import FIELD_MANAGER, take_over_fields, update_last_applied
from .job_summary import get_annotations

Json = dict[str, Any]
RESUME_MANAGER = f"{FIELD_MANAGER}-resume"
TAKE_OVER_ATTEMPTS = 5
CALL_SECONDS = 10.0
EXEC_TIMEOUT_SECONDS = 60.0
"""The overall timeout for running a command in the pods of a job."""
JOBS = f"/apis/{GROUP}/{VERSION}"
PATHS = {
    (f"{GROUP}/{VERSION}", KIND): (JOBS, PLURAL),
    ("v1", "ConfigMap"): ("/api/v1", "configmaps"),
    ("v1", "Secret"): ("/api/v1", "secrets"),
}
"""Maps each kind that `run -f` can apply to its API root and resource name."""
TYPED_PATCH = "failed to create typed patch object"
STDIN_CHANNEL = b"\0"
STDOUT_CHANNEL = b"\1"
STDERR_CHANNEL = b"\2"
FRAME_BYTES = 32 * 1024


class ExecStream:
    """The standard input and output of a process in a pod. Failures raise the exception that `create_error` returns."""

    def __init__(
        self, channel: Any, pod: str, timeout_seconds: float, create_error: Callable[[str], Exception]
    ) -> None:
        self._socket = channel.sock  # The client's own buffering copies all received data for each frame.
        self._socket.settimeout(timeout_seconds)
        self._pod = pod
        self._create_error = create_error
        self._output = bytearray()
        self._errors = b""

    def read(self, size_bytes: int) -> bytes:
        while len(self._output) < size_bytes:
            try:
                opcode, frame = self._socket.recv_data()
            except (OSError, websocket.WebSocketException) as error:
                raise self._explain(str(error)) from error
            if opcode == websocket.ABNF.OPCODE_CLOSE:
                raise self._explain("the process ended")
            if frame[:1] == STDOUT_CHANNEL:
                self._output += frame[1:]
            elif frame[:1] == STDERR_CHANNEL:
                self._errors = (self._errors + frame[1:])[-1000:]
        data = bytes(self._output[:size_bytes])
        del self._output[:size_bytes]
        return data

    def write(self, data: bytes) -> None:
        try:
            for start in range(0, len(data), FRAME_BYTES):
                self._socket.send_binary(STDIN_CHANNEL + data[start : start + FRAME_BYTES])
        except (OSError, websocket.WebSocketException) as error:
            raise self._explain(str(error)) from error

    def close(self) -> None:
        self._socket.shutdown()

    def _explain(self, fallback: str) -> Exception:
        last_line = self._errors.decode(errors="replace").strip().rpartition("\n")[2]
        return self._create_error(f"the connection to pod {self._pod} was lost: {last_line or fallback}")


class Cluster:
    """Sends requests for one namespace. Each method raises a subclass of ClientError if its request fails."""

    is_local = False
    """Whether the jobs run on this machine, without an operator. See `machine.py`."""

    def __init__(self, api: Any, namespace: str, options: str = "") -> None:
        self._api = api
        self.namespace = namespace
        self.options = options
        """The options that selected this cluster, such as ` --context prod`, to be repeated in suggested commands."""

    def with_namespace(self, namespace: str) -> "Cluster":
        return Cluster(self._api, namespace, self.options)

    def get_job(self, name: str) -> Json:
        """Return a job with the settings of its class. Raises NotFoundError."""
        try:
            job = self.get_object(f"{JOBS}/namespaces/{self.namespace}/{PLURAL}/{name}")
        except NotFoundError as error:
            self._require_crd()
            raise NotFoundError(
                f"there is no DeepSeekJob {name} in namespace {self.namespace};"
                " `kubectl deepseek list -A` lists the jobs of all namespaces"
            ) from error
        if awaits_class(job):
            with suppress(ClientError):  # The job's status will have the error.
                job = pin_class(job, self.find_class(job["spec"].get("className")))
        return apply_class(job)

    def find_job(self, name: str) -> Json | None:
        """Return a job like `get_job`, or None if it does not exist."""
        with suppress(NotFoundError):
            return self.get_job(name)
        return None

    def find_class(self, requested: str | None = None) -> JobClass:
        """Return the class that the operator would give a new job with this `className`. Raises ClientError."""
        try:
            classes = self.list_objects(CLASSES.path())
        except NotFoundError:
            classes = []
        except ApiRejectedError as error:
            if error.code != 403:
                raise
            report_warning(
                "you may not list the job classes, so their settings are unknown here; see rbac.readerGroups"
            )
            return JobClass()
        try:
            return select_class(classes, self.namespace, requested)
        except ClassError as error:
            raise ClientError(str(error)) from error

    def list_jobs(self, all_namespaces: bool = False, selector: str = "") -> list[Json]:
        """Return the jobs in the cluster's namespace, or in all namespaces, that match a label selector."""
        scope = "" if all_namespaces else f"/namespaces/{self.namespace}"
        try:
            return [apply_class(job) for job in self.list_objects(f"{JOBS}{scope}/{PLURAL}", selector)]
        except NotFoundError:
            self._require_crd()
            raise

    def list_pods(self, job: Json) -> list[Json]:
        """Return the job's pods, without those of an earlier job of that name or with an unissued incarnation."""
        labeled = self.list_objects(
            f"/api/v1/namespaces/{self.namespace}/pods", f"{LABEL_JOB}={job['metadata']['name']}"
        )
        return [pod for pod in labeled if _belongs_to(pod, job)]

    def get_object(self, path: str, query: dict[str, str] | None = None) -> Json:
        return self._decode(self._call("GET", path, query=query))

    def get_object_and_time(self, path: str) -> tuple[Json, datetime | None]:
        """Return an object and the API server's current time, which is None if the response has no valid Date
        header."""
        response = self._call("GET", path)
        body = self._decode(response)
        try:
            return body, parsedate_to_datetime(response.headers.get("Date", "")).astimezone()
        except ValueError:
            return body, None

    def replace_object(self, path: str, body: Json) -> None:
        """Replace an object. Raises ApiRejectedError with code 409 if it no longer has the body's resourceVersion."""
        self._call("PUT", path, body, query={"fieldManager": FIELD_MANAGER}).drain_conn()

    def list_objects(self, path: str, selector: str = "") -> list[Json]:
        """Return the objects at an API path that match a label selector."""
        return list(self.get_object(path, {"labelSelector": selector})["items"])

    def read_secret(self, name: str) -> dict[str, str]:
        """Return the Base64-decoded data of a Secret."""
        if not OBJECT_NAME.fullmatch(name):  # A job could reach another namespace with `../`.
            raise ClientError(f"{name!r} is not the name of a Secret; correct checkpoint.secretName or --store-secret")
        body = self.get_object(f"/api/v1/namespaces/{self.namespace}/secrets/{name}")
        return {
            key: base64.b64decode(value).decode(errors="replace") for key, value in (body.get("data") or {}).items()
        }

    def delete_secret(self, name: str) -> None:
        self._call("DELETE", f"/api/v1/namespaces/{self.namespace}/secrets/{name}").drain_conn()

    def log_lines(
        self, pod: str, follow: bool = False, previous: bool = False, tail: int | None = None, timestamps: bool = False
    ) -> Iterator[str]:
        """Yield the trainer container's log lines without newlines.

        With `follow`, continue until the container exits.
        """
        query = {"container": CONTAINER, "follow": str(follow).lower(), "previous": str(previous).lower()}
        if timestamps:
            query["timestamps"] = "true"
        if tail is not None:
            query["tailLines"] = str(tail)
        path = f"/api/v1/namespaces/{self.namespace}/pods/{pod}/log"
        response = self._call("GET", path, query=query, read_timeout=not follow)
        pending = b""
        try:
            for chunk in response.stream(16384):
                *lines, pending = (pending + chunk).split(b"\n")
                for line in lines:
                    yield line.decode(errors="replace")
        except urllib3.exceptions.HTTPError as error:
            raise ApiUnreachableError(f"the log of pod {pod} was interrupted: {error}") from error
        finally:
            response.release_conn()
        if pending:
            yield pending.decode(errors="replace")

    def lacks_node(self, name: str) -> bool:
        """Return True if the node does not exist, and False if it exists or the user is not allowed to read nodes."""
        return self._lacks_object(f"/api/v1/nodes/{urllib.parse.quote(name)}")

    def lacks_namespace(self) -> bool:
        """Return True if the namespace does not exist, and False if it exists or the user is not allowed to read it."""
        return self._lacks_object(f"/api/v1/namespaces/{urllib.parse.quote(self.namespace)}")

    def _lacks_object(self, path: str) -> bool:
        try:
            self._call("GET", path).drain_conn()
        except NotFoundError:
            return True
        except ApiRejectedError:
            pass
        return False

    def apply(self, document: Json, force: bool = False) -> tuple[bool, tuple[str, ...]]:
        """Apply an object with server-side apply, which removes what only an earlier file has set.

        Returns whether it was created, and the server's warnings.
        """
        root, plural = PATHS[document["apiVersion"], document["kind"]]
        name = urllib.parse.quote(document["metadata"]["name"])
        path = f"{root}/namespaces/{self.namespace}/{plural}/{name}"
        query = {"fieldManager": FIELD_MANAGER, "fieldValidation": "Strict", "force": str(force).lower()}
        existing = None
        with suppress(NotFoundError, ApiRejectedError):  # A user may be allowed to write a Secret, but not to read it.
            existing = self.get_object(path)
        if existing is not None:
            document = update_last_applied(self._take_over(path, existing, document), existing)
        if plural == PLURAL:
            document = self._add_owner(document, existing)
        try:
            response = self._call("PATCH", path, document, query=query, content_type="application/apply-patch+yaml")
        except NotFoundError as error:
            if plural == PLURAL:
                self._require_crd()
            raise NotFoundError(
                f"there is no namespace {self.namespace}; `kubectl create namespace {self.namespace}` creates it"
            ) from error
        warnings = response.headers.getlist("Warning")
        response.drain_conn()
        # A warning header is `299 - "text"`.
        return response.status == 201, tuple(warning.split('"', 1)[-1].rstrip('"') for warning in warnings)

    def _take_over(self, path: str, existing: Json, document: Json) -> Json:
        """Become the manager of what kubectl has set from a file, and return the document to apply then."""
        for _ in range(TAKE_OVER_ATTEMPTS):
            if (entries := take_over_fields(existing)) is None:
                return document
            version = existing["metadata"]["resourceVersion"]
            patch = {"metadata": {"managedFields": entries, "resourceVersion": version}}
            try:
                changed = self._decode(self._call("PATCH", path, patch, content_type="application/merge-patch+json"))
            except ApiRejectedError as error:
                if error.code != 409:
                    raise
                existing = self.get_object(path)  # The operator may have written the status in the meantime.
                continue
            metadata = document["metadata"]
            if metadata.get("resourceVersion") == version:  # Our patch must not outdate a file from `kubectl get`.
                metadata = metadata | {"resourceVersion": changed["metadata"]["resourceVersion"]}
            return document | {"metadata": metadata}
        raise ClientError(f"another client keeps changing {document['metadata']['name']}; run the command again")

    def keep_run(self, job: Json) -> None:
        """Give an applied job's `spec.checkpoint.run` a second manager, so that a file without it keeps it."""
        name = job["metadata"]["name"]
        spec = {"checkpoint": {"run": job["spec"]["checkpoint"]["run"]}}
        body = {"apiVersion": job["apiVersion"], "kind": KIND, "metadata": {"name": name}, "spec": spec}
        path = f"{JOBS}/namespaces/{self.namespace}/{PLURAL}/{name}"
        query = {"fieldManager": RESUME_MANAGER}
        self._call("PATCH", path, body, query=query, content_type="application/apply-patch+yaml").drain_conn()

    def create_job(self, job: Json) -> None:
        """Create a job. Raises ApiRejectedError with code 409 if its name is taken."""
        query = {"fieldManager": FIELD_MANAGER, "fieldValidation": "Strict"}
        try:
            self._call(
                "POST", f"{JOBS}/namespaces/{self.namespace}/{PLURAL}", self._add_owner(job), query=query
            ).drain_conn()
        except NotFoundError:
            self._require_crd()
            raise

    def delete_job(self, name: str, uid: str | None = None) -> None:
        """Delete a job. With `uid`, raises ApiRejectedError if it has been replaced by another of that name."""
        options = {"preconditions": {"uid": uid}} if uid else None
        self._call("DELETE", f"{JOBS}/namespaces/{self.namespace}/{PLURAL}/{name}", options).drain_conn()

    def suspend(self, job: Json, suspended: bool) -> None:
        """Set the job's `spec.runPolicy.suspend` field."""
        self._patch_job(job, {"spec": {"runPolicy": {"suspend": suspended}}})

    def restart(self, job: Json, options: RestartOptions | None = None) -> None:
        """Request a restart."""
        self._send_request(job, ANNOTATION_RESTART, options)

    def request_save(self, job: Json) -> str:
        """Request a checkpoint, and return the ID that the status will show."""
        return self._send_request(job, ANNOTATION_SAVE)

    def _send_request(self, job: Json, annotation: str, options: RestartOptions | None = None) -> str:
        """Set an annotation of the job to the current time, and return that value.

        The operator acts on each new one.
        """
        request_id = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
        annotations = {annotation: request_id}
        if options is not None and options != RestartOptions():
            annotations[ANNOTATION_RESTART_OPTIONS] = options.format(request_id)
        self._patch_job(job, {"metadata": {"annotations": annotations}})
        return request_id

    def set_run(self, job: Json, run: str) -> None:
        """Set the job's `spec.checkpoint.run` field, which is allowed only while the job waits for that choice."""
        self._patch_job(job, {"spec": {"checkpoint": {"run": run}}})

    def set_excluded_nodes(self, job: Json, nodes: Sequence[str]) -> None:
        """Set the job's annotation that lists excluded nodes, or remove it if the list is empty."""
        self._patch_job(job, {"metadata": {"annotations": {ANNOTATION_AVOID: ",".join(nodes) or None}}})

    def execute(self, pod: str, command: Sequence[str], seconds: float) -> tuple[int, str]:
        """Run a command in the trainer container and return its exit code and output.

        Raises ApiUnreachableError on timeout, and ApiRejectedError if the command cannot run.
        """
        channel = self._start_command(pod, command)
        channel.run_forever(timeout=seconds)
        try:
            exit_code = channel.returncode
        except (KeyError, TypeError, ValueError) as error:  # The client expects an exit code in every status.
            raise ApiRejectedError(
                f"pod {pod} returned no exit code, so its container may have ended; check the job's status"
            ) from error
        if exit_code is None:
            raise ApiUnreachableError(f"pod {pod} did not respond within {seconds:.0f} s")
        return exit_code, channel.read_all().strip()

    def open_stream(
        self, pod: str, command: Sequence[str], timeout_seconds: float, create_error: Callable[[str], Exception]
    ) -> ExecStream:
        """Start a command in the trainer container, and connect to its standard input and output."""
        channel = self._start_command(pod, command, stdin=True, binary=True)
        return ExecStream(channel, pod, timeout_seconds, create_error)

    def _start_command(self, pod: str, command: Sequence[str], **options: bool) -> Any:
        from kubernetes import client, stream

        api = client.CoreV1Api(client.ApiClient(self._api.configuration))  # stream() modifies the client that it uses.
        try:
            return stream.stream(
                api.connect_get_namespaced_pod_exec,
                pod,
                self.namespace,
                container=CONTAINER,
                command=list(command),
                stdout=True,
                stderr=True,
                _preload_content=False,
                **options,
            )
        except client.ApiException as error:
            raise ApiRejectedError(
                f"the API server refused to run a command in pod {pod}: {_extract_exec_error(error)}"
            ) from error

    def create_pod(self, manifest: Json) -> Json:
        return self._decode(self._call("POST", f"/api/v1/namespaces/{self.namespace}/pods", manifest))

    def get_pod(self, pod: str) -> Json:
        return self.get_object(f"/api/v1/namespaces/{self.namespace}/pods/{pod}")

    def delete_pod(self, pod: str, evict: bool) -> None:
        path = f"/api/v1/namespaces/{self.namespace}/pods/{pod}"
        if evict:
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
            self._call("POST", f"{path}/eviction", eviction).drain_conn()
        else:
            self._call("DELETE", path).drain_conn()

    def _add_owner(self, job: Json, existing: Json | None = None) -> Json:
        """Return the job with the annotation that names its owner, unless it has one or the owner is unknown."""
        annotations = get_annotations(job)
        if ANNOTATION_OWNER not in annotations and (owner := self._find_owner(existing)):
            return job | {"metadata": job["metadata"] | {"annotations": annotations | {ANNOTATION_OWNER: owner}}}
        return job

    def _find_owner(self, existing: Json | None) -> str | None:
        """Return the owner of an existing job, which server-side apply would otherwise remove, or else the user."""
        return self.find_user_name() if existing is None else get_annotations(existing).get(ANNOTATION_OWNER)

    def find_user_name(self) -> str | None:
        """Return the name under which the API server knows the user, or None if it does not say."""
        review = {"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}
        try:
            answer = self._decode(self._call("POST", f"/apis/{review['apiVersion']}/selfsubjectreviews", review))
        except (NotFoundError, ApiRejectedError):
            return None
        name: str | None = answer.get("status", {}).get("userInfo", {}).get("username")
        return name

    def _patch_job(self, job: Json, body: Json) -> None:
        """Merge-patch a job. Including its UID makes the patch fail if the job has been deleted and recreated."""
        path = f"{JOBS}/namespaces/{self.namespace}/{PLURAL}/{job['metadata']['name']}"
        body = {**body, "metadata": {**body.get("metadata", {}), "uid": job["metadata"]["uid"]}}
        query = {"fieldManager": FIELD_MANAGER}
        self._call("PATCH", path, body, query=query, content_type="application/merge-patch+json").drain_conn()

    def _require_crd(self) -> None:
        try:
            self.get_object(JOBS)
        except NotFoundError as error:
            raise NotFoundError(
                "the DeepSeekJob CRD is not installed in this cluster; install the chart first:"
                " helm install deepseekjob charts/deepseekjob -n deepseekjob-system --create-namespace"
            ) from error

    def _decode(self, response: urllib3.BaseHTTPResponse) -> Json:
        try:
            return dict(json.loads(response.data))
        except urllib3.exceptions.HTTPError as error:
            raise ApiUnreachableError(f"the API server's response was interrupted: {_root_cause(error)}") from error
        except ValueError as error:
            host = self._api.configuration.host
            raise ClientError(
                f"the server at {host} is not a Kubernetes API server or requires a login: log in, or check --context"
            ) from error
        finally:
            response.release_conn()

    def _call(
        self,
        method: str,
        path: str,
        body: Json | None = None,
        *,
        query: dict[str, str] | None = None,
        content_type: str = "application/json",
        read_timeout: bool = True,
    ) -> urllib3.BaseHTTPResponse:
        """Send an API request and return the response with its body unread. Raises ClientError for an error status."""
        # The client's own methods for a request differ between its versions, but its connections and login do not.
        configuration = self._api.configuration
        headers = self._api.default_headers | {"Accept": "application/json", "Content-Type": content_type}
        if login := configuration.auth_settings().get("BearerToken"):
            headers[login["key"]] = login["value"]
        url = configuration.host + path + (f"?{urlencode(query)}" if query else "")
        try:
            response: urllib3.BaseHTTPResponse = self._api.rest_client.pool_manager.request(
                method,
                url,
                body=None if body is None else json.dumps(self._api.sanitize_for_serialization(body)),
                headers=headers,
                timeout=urllib3.Timeout(connect=CALL_SECONDS, read=CALL_SECONDS if read_timeout else None),
                preload_content=False,
            )
        except (urllib3.exceptions.HTTPError, OSError) as error:
            cause = _root_cause(error)
            raise ApiUnreachableError(f"the API server at {configuration.host} is unreachable ({cause})") from error
        if response.status >= 400:
            raise _translate_error(response.status, response.data)
        return response


def merge_class(job: Json, job_class: JobClass) -> Json:
    """Return a job that has not been created yet as the operator will see it, with the settings of its class."""
    return apply_class(pin_class(job, job_class))


def connect(kubeconfig: Path | None, context: str | None, namespace: str | None) -> Cluster:
    """Connect to a cluster using --kubeconfig, KUBECONFIG, ~/.kube/config or the pod's service account, in that
    order."""
    from kubernetes import client, config

    configuration = client.Configuration()
    configuration.retries = False
    paths = _get_kubeconfig_paths(kubeconfig)
    explicit = kubeconfig is not None or context is not None
    try:
        chosen, default_namespace = _resolve_context(paths, context)
        if chosen is None and not explicit:
            return _connect_in_cluster(configuration, namespace)
        config.load_kube_config(paths, context=chosen, client_configuration=configuration)
    except (config.ConfigException, yaml.YAMLError, OSError) as error:
        detail = str(error).rstrip(".")
        raise ClientError(f"the kubeconfig cannot be used: {detail}; check --kubeconfig and --context") from error
    options = ""
    if context:
        options += f" --context {context}"
    if kubeconfig:
        options += f" --kubeconfig {kubeconfig}"
    return Cluster(_create_api_client(configuration), namespace or default_namespace or "default", options)


def _create_api_client(configuration: Any) -> Any:
    """Verify the server as kubectl does.

    From Python 3.13 on, strict X.509 checks would refuse the CA of many clusters.
    """
    from kubernetes import client

    api = client.ApiClient(configuration)
    if not configuration.verify_ssl:  # The kubeconfig asks for this, and urllib3 would warn about each request.
        host = re.escape(urllib3.util.parse_url(configuration.host).host or "")
        warnings.filterwarnings("ignore", f".*'{host}'", urllib3.exceptions.InsecureRequestWarning)
    elif configuration.ssl_ca_cert:
        try:
            context = ssl.create_default_context(cafile=configuration.ssl_ca_cert)
            if configuration.cert_file:
                context.load_cert_chain(configuration.cert_file, configuration.key_file)
        except OSError as error:
            raise ClientError(f"the cluster's certificates cannot be loaded: {error}; check the kubeconfig") from error
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        # Threads share the context, so no connection may load the files into it again.
        options = api.rest_client.pool_manager.connection_pool_kw
        options.update(ssl_context=context, ca_certs=None, cert_file=None, key_file=None)
    return api


def list_contexts(kubeconfig: Path | None) -> list[str]:
    """Return the names of the kubeconfig's contexts. Raises ClientError."""
    from kubernetes import config

    try:
        return [entry["name"] for entry in config.list_kube_config_contexts(_get_kubeconfig_paths(kubeconfig))[0]]
    except (config.ConfigException, yaml.YAMLError, OSError) as error:
        raise ClientError(f"the kubeconfig cannot be used: {error}") from error


def _get_kubeconfig_paths(kubeconfig: Path | None) -> str:
    return str(kubeconfig or os.environ.get("KUBECONFIG") or "~/.kube/config")


def _resolve_context(paths: str, requested: str | None) -> tuple[str | None, str | None]:
    """Return the selected kubeconfig context and its namespace.

    As in kubectl, the first file that sets a value wins. The Python client would use the last one.
    """
    current = None
    namespaces = dict[str, str | None]()
    for path in (Path(entry).expanduser() for entry in paths.split(os.pathsep) if entry):
        if not path.exists():
            continue
        content = yaml.safe_load(path.read_text()) or {}
        current = current or content.get("current-context") or None
        for entry in content.get("contexts") or ():
            namespaces.setdefault(entry["name"], (entry.get("context") or {}).get("namespace"))
    chosen = requested or current
    return chosen, namespaces.get(chosen or "")


def _connect_in_cluster(configuration: Any, namespace: str | None) -> Cluster:
    from kubernetes import config

    try:
        config.load_incluster_config(client_configuration=configuration)
        default_namespace = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace").read_text().strip()
    except (config.ConfigException, OSError) as error:
        raise ClientError(
            "there is no kubeconfig; set KUBECONFIG or pass --kubeconfig, or write `deepseekjob` to use this machine"
        ) from error
    return Cluster(_create_api_client(configuration), namespace or default_namespace)


def _translate_error(status: int, body: bytes) -> ClientError:
    try:
        parsed = json.loads(body)
    except ValueError:
        parsed = {}
    message = str(parsed.get("message") or body.decode(errors="replace") or f"HTTP {status}")
    if status == 404:
        return NotFoundError(message)
    if message.startswith(TYPED_PATCH):  # The API server reports this user error with status 500.
        field, _, problem = message.rpartition(": ")
        return ApiRejectedError(f"{field.rpartition(': ')[2].lstrip('.')}: {problem}; correct or remove it", code=422)
    if status >= 500 or status == 429:
        return ApiUnreachableError(f"the API server failed: {message}")
    if status == 401:
        return ApiRejectedError("the API server does not accept your credentials; log in again", code=status)
    causes = tuple(
        (str(cause.get("field", "")), str(cause.get("message", "")))
        for cause in (parsed.get("details") or {}).get("causes") or ()
    )
    return ApiRejectedError(message, causes, status)


def _root_cause(error: BaseException) -> str:
    reason = getattr(error, "reason", None)
    if isinstance(reason, BaseException):
        error = reason
    return str(error).rpartition(": ")[2].strip() or str(error)


def _extract_exec_error(error: Any) -> str:
    """Extract the server's message from a failed exec handshake, whose error text also contains the HTTP headers."""
    parts = str(error.reason).split(" -+-+- ")
    try:
        return str(json.loads(parts[-1])["message"])
    except (ValueError, KeyError, TypeError):
        return parts[0]


def _belongs_to(pod: Json, job: Json) -> bool:
    labels = pod["metadata"]["labels"]
    incarnation = labels.get(LABEL_INCARNATION, "")
    next_incarnation = flatten_fields(job.get("status") or {}).get("nextIncarnation", 0)
    issued = incarnation.isdecimal() and int(incarnation) < next_incarnation
    return bool(issued and labels.get(LABEL_JOB_UID) == job["metadata"]["uid"])
