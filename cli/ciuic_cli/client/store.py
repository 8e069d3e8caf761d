"""Reads a job's store with the code that the agent uses: directly for a bucket, or with `python -m ciuic_store` in a pod."""

import base64
import json
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path

from rich.progress import track

from ciuic_api.names import AGENT_PYTHON, ANNOTATION_CHECKPOINT_PATH
from ciuic_api.spec.checkpoint import PVC_SCHEME
from ciuic_api.wire.agent_config import STORE_VOLUME_PATH, StoreConfig
from ciuic_cli.common.console import create_console, print_hint
from ciuic_cli.common.errors import CliError

from .kube import Cluster, Json
from .store_pod import build_store_pod, inherit_user, run_pod


def run_store_command(
    cluster: Cluster,
    job: Json,
    action: str,
    uri: str,
    arguments: Sequence[str],
    print_line: Callable[[str], None],
    claims: dict[str, str] | None = None,
) -> int:
    """Run an action of the store command on `uri` in a temporary pod, and return its exit code. Raises CliError.

    `claims` maps further mount paths to claims.
    """
    claims = dict(claims or {})
    if uri.startswith(PVC_SCHEME):
        claims[STORE_VOLUME_PATH] = uri.removeprefix(PVC_SCHEME).partition("/")[0]
    converts_model = action == "export" and "training" in job["spec"]  # This needs PyTorch and the tokenizer.
    command = ["python" if converts_model else AGENT_PYTHON, "-u", "-m", "ciuic_store", action, uri, *arguments]
    s3 = (job["spec"].get("checkpoint") or {}).get("s3") or {}
    command += [f"--{option}={s3[option]}" for option in ("endpoint", "region") if s3.get(option)]
    if "pathStyle" in s3:
        command.append("--path-style" if s3["pathStyle"] else "--no-path-style")
    pod = build_store_pod(job, command, claims, mount_data=converts_model)
    if claims:
        inherit_user(pod, cluster.list_pods(job))
    return run_pod(cluster, pod, print_line)


def query_store(cluster: Cluster, job: Json, action: str, uri: str, arguments: Sequence[str], kind: str) -> list[Json]:
    """Run an action of the store command and return the records of one kind. Its other output is shown. Raises CliError."""
    records: list[Json] = []

    def sort_line(line: str) -> None:
        try:
            record = json.loads(line)
        except ValueError:
            record = None
        if isinstance(record, dict) and record.pop("kind", None) == kind:
            records.append(record)
        else:
            print_hint(line)

    if run_store_command(cluster, job, action, uri, arguments, sort_line):
        raise CliError(f"{uri} cannot be read")
    return records


def read_diagnostics(cluster: Cluster, job: Json, directory: str) -> dict[str, bytes]:
    """Return the files in a directory of the job's store, by file name. Raises CliError."""
    if not directory.startswith(PVC_SCHEME):
        return _download_directory(cluster, job, directory)
    claim = directory.removeprefix(PVC_SCHEME).partition("/")[0]
    annotations = job["metadata"].get("annotations") or {}
    path = (job["spec"].get("checkpoint") or {}).get("path") or annotations.get(ANNOTATION_CHECKPOINT_PATH)
    if not f"{path}/".startswith(f"{PVC_SCHEME}{claim}/"):  # The URI comes from a pod, which must not choose the claim.
        raise CliError(f"{directory} is not on the job's checkpoint volume")
    files = query_store(cluster, job, "diagnostics", directory, [], "File")
    try:
        return {Path(file["name"]).name: zlib.decompress(base64.b64decode(file["data"])) for file in files}
    except (KeyError, TypeError, ValueError, zlib.error) as error:
        raise CliError(f"{directory} cannot be read: {error}") from error


def _download_directory(cluster: Cluster, job: Json, directory: str) -> dict[str, bytes]:
    """Read a bucket from this machine, which is faster than starting a pod and also works if the cluster is full."""
    # Importing boto3 is slow, and no other subcommand needs it.
    from ciuic_store.backends.base import StoreError
    from ciuic_store.backends.s3 import S3Store

    checkpoint = job["spec"].get("checkpoint") or {}
    s3, secret = checkpoint.get("s3") or {}, checkpoint.get("secretName")
    bucket, _, prefix = directory.removeprefix("s3://").partition("/")
    config = StoreConfig(
        bucket=bucket,
        prefix=prefix,
        endpoint=s3.get("endpoint"),
        region=s3.get("region"),
        path_style=s3.get("pathStyle"),
    )
    try:
        store = S3Store(config, keys=cluster.read_secret(secret) if secret else None)
        keys = store.list_files(f"{prefix}/")
        contents = track(
            store.get_all(keys), "Downloading", len(keys), console=create_console(stderr=True), transient=True
        )
        return {Path(key).name: content for key, content in zip(keys, contents, strict=True)}
    except StoreError as error:
        raise CliError(f"{directory} cannot be read from this machine: {error}") from error
