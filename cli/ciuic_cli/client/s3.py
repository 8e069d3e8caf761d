"""Downloads diagnostics from a job's S3 bucket, using the credentials in the job's Secret."""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from rich.progress import track

from ciuic_api.wire.agent_config import ADDRESSING
from ciuic_cli.common.console import create_console
from ciuic_cli.common.errors import CliError

Json = dict[str, Any]

TIMEOUT_SECONDS = 10
MAX_CONCURRENCY = 10
"""The number of concurrent downloads matches the size of boto3's connection pool."""


def download_siblings(uri: str, checkpoint: Json, keys: Mapping[str, str]) -> dict[str, bytes]:
    """Download all objects in the same directory as an S3 URI, and return them by file name. Raises CliError.

    `checkpoint` is the job's `spec.checkpoint`. `keys` holds the AWS credentials; if empty, boto3's defaults are used.
    """
    import boto3  # This import is slow, and no other subcommand needs it.
    from botocore.config import Config
    from botocore.exceptions import BotoCoreError, ClientError

    s3 = checkpoint.get("s3") or {}
    bucket, _, key = uri.removeprefix("s3://").partition("/")
    prefix = key.rpartition("/")[0] + "/"
    try:
        client = boto3.client(
            "s3",
            endpoint_url=s3.get("endpoint"),
            region_name=s3.get("region") or "us-east-1",
            aws_access_key_id=keys.get("AWS_ACCESS_KEY_ID"),
            aws_secret_access_key=keys.get("AWS_SECRET_ACCESS_KEY"),
            aws_session_token=keys.get("AWS_SESSION_TOKEN"),
            config=Config(
                connect_timeout=TIMEOUT_SECONDS,
                read_timeout=TIMEOUT_SECONDS,
                retries={"total_max_attempts": 2},
                s3={"addressing_style": ADDRESSING[s3.get("pathStyle")]},
            ),
        )
        pages = client.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=prefix)
        names = [entry["Key"].removeprefix(prefix) for page in pages for entry in page.get("Contents", ())]
        files = [name for name in names if "/" not in name]

        def read(name: str) -> bytes:
            return bytes(client.get_object(Bucket=bucket, Key=prefix + name)["Body"].read())

        with ThreadPoolExecutor(MAX_CONCURRENCY) as threads:
            contents = track(
                threads.map(read, files), "Downloading", len(files), console=create_console(stderr=True), transient=True
            )
            return dict(zip(files, contents, strict=True))
    except (BotoCoreError, ClientError, ValueError) as error:
        raise CliError(f"s3://{bucket}/{prefix} cannot be read from this machine: {error}") from error
