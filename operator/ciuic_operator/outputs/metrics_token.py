"""The bearer token of /metrics, which keeps a tenant's pods from reading about the jobs of other tenants.

The token is in a Secret, which the PodMonitor also names. Every replica is scraped, so each one polls the Secret and
creates it if it is missing. That needs no leadership, because the API server lets only one creation succeed.
"""

import asyncio
import base64
import hmac
import logging
import secrets

from ciuic_api.aio.logs import OnceLogger
from ciuic_operator.connections.errors import OperatorError
from ciuic_operator.connections.kube.client import Kube

log = logging.getLogger(__name__)

KEY = "token"
POLL_SECONDS = 15.0


class MetricsToken:
    """Accepts no request until `synchronize` has read the token."""

    def __init__(self, namespace: str, name: str) -> None:
        self._namespace = namespace
        self._name = name
        self._token = b""
        self._errors = OnceLogger(log)

    def accepts(self, authorization: str) -> bool:
        """Return whether the value of a request's Authorization header has the token."""
        scheme, _, token = authorization.encode(errors="replace").partition(b" ")
        return bool(self._token) and scheme.lower() == b"bearer" and hmac.compare_digest(token.strip(), self._token)

    def describe_remedy(self) -> str:
        return (
            f"/metrics needs the header `Authorization: Bearer TOKEN`, with the key `{KEY}` of the Secret"
            f" {self._namespace}/{self._name}. The chart's PodMonitor sends it. To let every pod read the metrics of"
            " all jobs, set the chart value metrics.requireToken to false.\n"
        )

    async def run(self, kube: Kube) -> None:
        """Follow changes of the Secret until canceled."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            await self.synchronize(kube)

    async def synchronize(self, kube: Kube) -> None:
        """Read or create the token. After an error, the previous one stays valid."""
        try:
            self._token = await self._obtain(kube)
            self._errors.reset()
        except OperatorError as error:
            self._errors.log(f"cannot get the token of /metrics from the Secret {self._name}, retrying: {error}")

    async def _obtain(self, kube: Kube) -> bytes:
        metadata = {"name": self._name, "labels": {"app.kubernetes.io/name": "deepseekjob"}}
        secret = await kube.get_secret(self._namespace, self._name)
        secret = secret or {"apiVersion": "v1", "kind": "Secret", "metadata": metadata}
        token = base64.b64decode((secret.get("data") or {}).get(KEY) or "").strip()
        if not token:
            token = secrets.token_hex(32).encode()
            await kube.write_secret(self._namespace, secret | {"stringData": {KEY: token.decode()}})
        return token
