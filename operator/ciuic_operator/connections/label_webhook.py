"""A mutating admission webhook moves the label `ciuic.io/checkpoint-path` into `spec.checkpoint.path`.

An S3 URL is not a valid label value, but the API server calls mutating webhooks before it validates labels.
See docs/design/control-loop.md.
"""

import asyncio
import base64
import logging
import ssl
from collections.abc import Callable

import msgspec
from aiohttp import web

from ciuic_api.aio.listener import Limits, QueueingListener
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH as LABEL
from ciuic_operator.connections.errors import OperatorError
from ciuic_operator.connections.kube.client import LABEL_WEBHOOK_NAME, JsonObject, Kube, format_label_pointer

log = logging.getLogger(__name__)

PATH = "/checkpoint-label"
CA_SYNC_INTERVAL_SECONDS = 10.0
LIMITS = Limits(connections=128, connections_per_source=64, request_bytes=7 * 2**20, rate_per_source=100)
"""An AdmissionReview holds the old and the new object, and the API server limits each to 3 MiB. At this rate, even a
full queue is served within the webhook's timeout of 30 s."""


class _Checkpoint(msgspec.Struct):
    path: str | None = None


class _Spec(msgspec.Struct):
    checkpoint: _Checkpoint | None = None


class _Labels(msgspec.Struct):
    checkpoint_path: str = msgspec.field(name=LABEL)


class _Metadata(msgspec.Struct):
    labels: _Labels


class _LabeledJob(msgspec.Struct):
    metadata: _Metadata
    spec: _Spec


class _StoredJob(msgspec.Struct):
    spec: _Spec


class _Request(msgspec.Struct, rename="camel"):
    uid: str
    object: msgspec.Raw
    old_object: _StoredJob | None = None


class _Review(msgspec.Struct):
    request: _Request


def admit_job(job_json: bytes, stored: _StoredJob | None = None) -> JsonObject:
    """Return the AdmissionResponse, without its UID, for a job that has not been validated yet."""
    try:
        job = msgspec.json.decode(job_json, type=_LabeledJob)
    except msgspec.ValidationError:
        # Either the update removes the label, or the job is malformed and schema validation will name the field.
        return {"allowed": True}
    path = job.metadata.labels.checkpoint_path
    checkpoint = job.spec.checkpoint
    patch: list[JsonObject] = [{"op": "remove", "path": format_label_pointer(LABEL)}]
    if checkpoint is None:
        patch.append({"op": "add", "path": "/spec/checkpoint", "value": {"path": path}})
    elif checkpoint.path is None or (stored is not None and stored.spec.checkpoint == checkpoint):
        # An update still has the path from the earlier label. The CRD decides whether that may change.
        patch.append({"op": "add", "path": "/spec/checkpoint/path", "value": path})
    elif checkpoint.path != path:
        message = (
            f'label {LABEL} is "{path}" but spec.checkpoint.path is "{checkpoint.path}"; make them equal or remove'
            " the label"
        )
        return {"allowed": False, "status": {"code": 400, "message": message}}
    return {"allowed": True, "patchType": "JSONPatch", "patch": base64.b64encode(msgspec.json.encode(patch)).decode()}


async def serve_webhook(
    kube: Kube,
    port: int,
    tls: ssl.SSLContext,
    get_ca_pem: Callable[[], str],
    on_drop: Callable[[str], None] = lambda limit: None,
) -> None:
    """Serve the webhook and keep its CA bundle up to date until canceled. Raises OSError if the port is in use."""
    listener = QueueingListener({("POST", PATH): _handle_review}, LIMITS, on_drop)
    listener.start(port, tls=tls)
    try:
        await _sync_ca_bundle(kube, get_ca_pem)
    finally:
        await listener.stop()


async def _handle_review(request: web.BaseRequest) -> web.Response:
    try:
        review = msgspec.json.decode(await request.content.read(), type=_Review).request
        response = {"uid": review.uid, **admit_job(bytes(review.object), review.old_object)}
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return web.Response(status=400, text="The request body must be an AdmissionReview.")
    return web.json_response({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})


async def _sync_ca_bundle(kube: Kube, get_ca_pem: Callable[[], str]) -> None:
    """Check the CA bundle periodically, because the configuration can be created late or replaced at any time."""
    errors = OnceLogger(log)
    while True:
        try:
            await kube.ensure_webhook_ca_bundle(base64.b64encode(get_ca_pem().encode()).decode())
            errors.reset()
        except OperatorError as error:
            errors.log(
                f"Cannot set the CA bundle of webhook {LABEL_WEBHOOK_NAME}, so jobs with the label {LABEL} may be"
                f" rejected. Retrying: {error}",
                key="sync",
            )
        await asyncio.sleep(CA_SYNC_INTERVAL_SECONDS)
