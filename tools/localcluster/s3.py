"""Create the checkpoint bucket on the cluster's S3 server, using only the standard library."""

from __future__ import annotations

import hashlib
import hmac
import urllib.error
import urllib.request
from datetime import UTC, datetime

from tools.localcluster.layout import BRIDGE_IP, S3_ACCESS_KEY, S3_BUCKET, S3_PORT, S3_SECRET_KEY
from tools.localcluster.output import Failure

REGION = "us-east-1"
EMPTY_SHA256 = hashlib.sha256(b"").hexdigest()


def sign_request(method: str, path: str, host: str, now: datetime, access: str, secret: str) -> dict[str, str]:
    """Return the AWS Signature Version 4 headers for a request without a body or query string."""
    stamp = now.strftime("%Y%m%dT%H%M%SZ")
    day = now.strftime("%Y%m%d")
    headers = {"host": host, "x-amz-content-sha256": EMPTY_SHA256, "x-amz-date": stamp}
    names = ";".join(headers)
    lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
    canonical = f"{method}\n{path}\n\n{lines}\n{names}\n{EMPTY_SHA256}"
    scope = f"{day}/{REGION}/s3/aws4_request"
    to_sign = f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"
    key = f"AWS4{secret}".encode()
    for part in (*scope.split("/"), to_sign):
        key = hmac.digest(key, part.encode(), "sha256")
    credential = f"AWS4-HMAC-SHA256 Credential={access}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
    return headers | {"authorization": credential}


def ensure_bucket() -> None:
    """Create the checkpoint bucket if it does not exist."""
    host = f"{BRIDGE_IP}:{S3_PORT}"
    path = f"/{S3_BUCKET}"
    headers = sign_request("PUT", path, host, datetime.now(UTC), S3_ACCESS_KEY, S3_SECRET_KEY)
    request = urllib.request.Request(f"http://{host}{path}", method="PUT", headers=headers)
    try:
        urllib.request.urlopen(request, timeout=10).close()
    except urllib.error.HTTPError as error:
        body = error.read().decode(errors="replace")
        if "BucketAlready" not in body:  # The error code is BucketAlreadyOwnedByYou or BucketAlreadyExists.
            raise Failure(f"Cannot create S3 bucket {S3_BUCKET}: HTTP {error.code} {body[:300]}") from error
    except OSError as error:
        raise Failure(f"The S3 server at {host} is not responding ({error}). Run `start s3`.") from error
