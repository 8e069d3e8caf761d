"""Finds out whether a store wants the bucket in the path or in the host name, unless the user has chosen a style.

botocore sends path-style requests to a custom endpoint, which need no DNS record for each bucket. A store that refuses
them says so with an error code, and has then changed nothing. That request is repeated with a virtual host, which all
later requests use too.
"""

from collections.abc import Callable
from typing import Any

from botocore.exceptions import ClientError

from ciuic_store.backends.transfers import RequestBody

VIRTUAL_HOST_CODES = frozenset(
    {"SecondLevelDomainForbidden", "PathStyleDomainForbidden", "VirtualHostDomainRequired", "InvalidPathAccess"}
)


class Addressing:
    """The addressing style that all botocore clients of one bucket share."""

    def __init__(self, bucket: str) -> None:
        self._bucket = bucket
        self._is_chosen = False
        self._needs_virtual_host = False

    def attach(self, client: Any) -> None:
        """Make a client follow the store's answer. Its configuration includes the user's AWS file."""
        self._is_chosen = client.meta.config.s3.get("addressing_style") in ("path", "virtual")
        client.meta.events.register_first("before-endpoint-resolution.s3", self._apply_style)

    def send(self, operation: Callable[..., Any], **arguments: Any) -> Any:
        """Call a method of an attached client for the bucket. Raises the errors of botocore."""
        is_settled = self._is_chosen or self._needs_virtual_host  # Another thread may change this during the request.
        try:
            return operation(Bucket=self._bucket, **arguments)
        except ClientError as error:
            if is_settled or error.response.get("Error", {}).get("Code") not in VIRTUAL_HOST_CODES:
                raise
        self._needs_virtual_host = True
        if isinstance(body := arguments.get("Body"), RequestBody):
            body.seek(0)
        return operation(Bucket=self._bucket, **arguments)

    def _apply_style(self, builtins: dict[str, object], **_: object) -> None:
        if self._needs_virtual_host:
            builtins["AWS::S3::ForcePathStyle"] = False
